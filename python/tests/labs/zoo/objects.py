"""The objects, named GROUP/OBJECT. Classes are enumerated from their libraries, so a new release
adds its own. A library is imported only if a pattern can match its group.
"""

from __future__ import annotations

import dataclasses
import inspect
import runpy
import sys
from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from functools import partial
from importlib.metadata import distribution
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer, lr_scheduler, swa_utils

from zoo.job import INPUTS, Job, network

Objects = Iterator[tuple[str, Callable[[], Job]]]

#: Low-bit optimizers quantize the state of tensors with at least 4,096 elements.
WIDE = 4096 // INPUTS

#: Values for required arguments of schedulers, by name. Each schedule changes after the save.
SCHEDULE = {
    "T_0": 3, "T_max": 20, "base_lr": 0.001, "decay_t": 3, "first_cycle_steps": 5, "gamma": 0.9,
    "lr_lambda": lambda step: 0.95**step, "max_lr": 0.05, "milestones": [3, 9], "step_size": 3,
    "t_initial": 12, "t_max": 20, "total_steps": 20, "num_epochs": 20, "num_warmup_steps": 3,
    "num_stable_steps": 6, "num_decay_steps": 6,
}  # fmt: skip


def classes(module: Any, base: type = object) -> list[tuple[str, Any]]:
    members = inspect.getmembers(module, inspect.isclass)
    return [(name, cls) for name, cls in members if issubclass(cls, base) and cls is not base]


def construct(cls: Any, known: dict[str, Any], **options: Any) -> Any:
    """Calls `cls` with `options`, and takes its other required arguments from `known`."""
    required = {
        name: known[name]
        for name, parameter in inspect.signature(cls).parameters.items()
        if parameter.default is parameter.empty and name in known
    }
    return cls(**(required | options))


def adam_job(model: nn.Module | None = None) -> Job:
    model = network() if model is None else model
    return Job(model, torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 0.01))


def optimizer_job(cls: Any, width: int = 8, bias: bool = True, **options: Any) -> Job:
    name = cls.__name__
    if name in ("DeMo", "DistributedMuon") or (cls.__module__ == "muon" and "Single" not in name):
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    model = network(width, bias)
    params = list(model.parameters())
    groups = [
        {"params": params[::2], "use_muon": True},
        {"params": params[1::2], "use_muon": False},
    ]
    inner = torch.optim.SGD(params, 0.01, momentum=0.9)
    has_groups = any(
        "use_muon" in inspect.getsource(base.__init__)
        for base in cls.__mro__[:-1]
        if inspect.isfunction(base.__init__)
    )
    known = {
        "params": groups if has_groups else params,
        "param_groups": groups, "model": model, "lr": 0.01, "num_iterations": 20, "num_data": 100,
        "optimizer": inner, "base": inner, "base_optimizer": torch.optim.AdamW,
    }  # fmt: skip
    job = Job(model, construct(cls, known, **options))
    job.needs_closure = name.endswith(("LBFGS", "Closure", "SAM", "AliG"))
    job.needs_graph = name in ("AdaHessian", "SophiaH")
    if name.endswith("LOMO"):
        job.update = lambda loss: job.optimizer.fused_backward(loss, 0.01)
    return job


def scheduler_job(
    cls: Any, advance: Callable[[Any, int], object] = lambda one, _: one.step(), **options: Any
) -> Job:
    job = adam_job()
    known = SCHEDULE | {"optimizer": job.optimizer}
    if "schedulers" in inspect.signature(cls).parameters:
        known["schedulers"] = [lr_scheduler.StepLR(job.optimizer, n, 0.8) for n in (1, 2, 3)]
    job.more["scheduler"] = scheduler = construct(cls, known, **options)
    job.after_step = partial(advance, scheduler)
    return job


def pickled_job(module: str, cls: Any, **options: Any) -> Job:
    """Follows the advice of a refusal: allows the classes of `module` to be pickled."""
    job = optimizer_job(cls, **options)
    allowed = classes(sys.modules[module])
    job.allow_pickle = tuple(
        f"{module}:{name}" for name, one in allowed if one.__module__ == module
    )
    return job


def module_job(change: Callable[[Any], object], width: int = 8) -> Job:
    model = network(width)
    change(model)
    return adam_job(model)


def layer_job(make: Callable[[], nn.Module]) -> Job:
    return adam_job(nn.Sequential(make(), *network()))


def torch_optimizers() -> Objects:
    def sparse() -> Job:
        table = nn.EmbeddingBag(16, 4, sparse=True)
        table.register_forward_pre_hook(lambda _, args: (args[0].abs() * 5).long() % 16)
        return Job(table, torch.optim.SparseAdam(table.parameters()))

    def scaled() -> Job:
        job = adam_job()
        job.more["scaler"] = scaler = torch.amp.GradScaler("cpu", growth_interval=3)
        job.update = lambda loss: (scaler.scale(loss).backward(), scaler.step(job.optimizer))
        job.after_step = lambda _: scaler.update()
        return job

    options = {
        "SGD": {"momentum": 0.9},
        "Muon": {"bias": False},
        "LBFGS": {"max_iter": 2, "lr": 0.1},
    }
    for name, cls in classes(torch.optim, Optimizer):
        build = partial(optimizer_job, cls, **options.get(name, {}))
        yield name, sparse if name == "SparseAdam" else build
        for flag in ("amsgrad", "centered", "fused"):
            if flag in inspect.signature(cls).parameters:
                yield f"{name}-{flag}", partial(build, **{flag: True})
    yield "Adam-tensor-lr", lambda: optimizer_job(torch.optim.Adam, lr=torch.tensor(0.01))
    yield "GradScaler", scaled


def torch_schedulers() -> Objects:
    options = {
        "ConstantLR": {"total_iters": 10},
        "LinearLR": {"total_iters": 10},
        "PolynomialLR": {"total_iters": 20},
        "OneCycleLR": {"total_steps": 20},
        "ReduceLROnPlateau": {"patience": 3, "advance": lambda one, step: one.step(step)},
    }
    for name, cls in classes(lr_scheduler, lr_scheduler.LRScheduler):
        if not name.startswith("_"):
            yield name, partial(scheduler_job, cls, **options.get(name, {}))
    yield "SWALR", partial(scheduler_job, swa_utils.SWALR, swa_lr=0.001)


def torch_modules() -> Objects:
    from torch.nn.utils import parametrizations, parametrize, prune

    hooks = {
        "weight_norm": nn.utils.weight_norm,
        "spectral_norm": nn.utils.spectral_norm,
        "prune": lambda layer: prune.l1_unstructured(layer, "weight", 0.5),
        "parametrize": lambda one: parametrize.register_parametrization(one, "bias", nn.PReLU()),
        "sparse-buffer": lambda one: one.register_buffer(
            "graph", torch.randn(9).relu().to_sparse()
        ),
    }
    for name in parametrizations.__all__:
        hooks[f"parametrizations.{name}"] = getattr(parametrizations, name)
    for name, hook in hooks.items():
        yield name, partial(module_job, lambda model, hook=hook: hook(model[0]))
    yield "BatchNorm1d", partial(layer_job, partial(nn.BatchNorm1d, INPUTS, momentum=None))
    yield "LazyBatchNorm1d", partial(layer_job, nn.LazyBatchNorm1d)
    yield "LazyLinear", partial(layer_job, partial(nn.LazyLinear, INPUTS))
    yield "tied", partial(layer_job, lambda: nn.Sequential(*[nn.Linear(INPUTS, INPUTS)] * 2))


class Delegating(Optimizer):
    """Leaves its updates to an inner optimizer, and inherits torch's `state_dict`."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, {})
        self.inner = torch.optim.Adam(self.param_groups, 0.01)

    def step(self, closure: Any = None) -> None:
        self.inner.step()


def reached() -> Objects:
    """Jobs that `torch.load` cannot resume, so they must equal the uninterrupted one."""
    from torch.nn.utils import prune

    def masters(cls: Any) -> Job:
        model = network()
        pairs = [(param, param.detach().double()) for param in model.parameters()]
        job = Job(model, cls([master for _, master in pairs]))

        def update(loss: torch.Tensor) -> None:
            loss.backward()
            for param, master in pairs:
                master.grad = param.grad.double()
            job.optimizer.step()
            for param, master in pairs:
                param.data.copy_(master)

        job.update = update
        return job

    def changed(change: Callable[[Job], object], *steps: int) -> Job:
        model = network()
        model[0].requires_grad_(False)
        job = Job(model, torch.optim.AdamW([*model[2].parameters(), model[0].weight], 0.01))
        job.after_step = lambda step: step in steps and change(job)
        return job

    def add_group(job: Job) -> None:
        job.optimizer.add_param_group({"params": job.model[0].bias.requires_grad_(), "lr": 0.1})

    changes = {
        "unfrozen": (lambda job: job.model[0].weight.requires_grad_(), 3),
        "frozen": (lambda job: job.model[2].weight.requires_grad_(False), 3),
        "added-group": (add_group, 3),
        "pruned": (lambda job: prune.l1_unstructured(job.model[2], "weight", 0.2), 3, 9),
    }
    builds = {name: partial(changed, *how) for name, how in changes.items()} | {
        "masters": partial(masters, torch.optim.Adam),
        "inner": partial(optimizer_job, Delegating),
        "inner-masters": partial(masters, Delegating),
    }
    for name, build in builds.items():
        yield name, lambda build=build: dataclasses.replace(build(), fits_torch=False)


def torch_quantization() -> Objects:
    from torch.ao import quantization as ao

    def qat(version: int = 1) -> nn.Module:
        layer = ao.QuantWrapper(nn.Linear(INPUTS, INPUTS))
        layer.qconfig = ao.get_default_qat_qconfig(version=version)
        return ao.prepare_qat(layer)

    def static() -> nn.Module:
        layer = qat()
        layer(torch.randn(8, INPUTS))
        return ao.convert(layer.eval())

    yield "qat", partial(layer_job, partial(qat, 0))
    yield "qat-fused", partial(layer_job, qat)
    yield "static", partial(layer_job, static)
    yield "dynamic", partial(module_job, lambda one: ao.quantize_dynamic(one, {"0"}, inplace=True))


def ema_job(make: Callable[[Any], Any], update: Callable[[Any, Any], object] | None = None) -> Job:
    job = adam_job()
    job.more["ema"] = ema = make(job.model)
    job.after_step = lambda _: update(ema, job.model) if update else ema.update()
    return job


def ema_helpers() -> Objects:
    from ema_pytorch import EMA, KarrasEMA
    from torch_ema import ExponentialMovingAverage

    averaged = swa_utils.AveragedModel
    decaying = partial(averaged, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9))
    ema = partial(EMA, update_after_step=2, update_every=2)
    yield "AveragedModel", partial(ema_job, averaged, averaged.update_parameters)
    yield "AveragedModel-ema", partial(ema_job, decaying, averaged.update_parameters)
    yield "torch_ema", partial(ema_job, lambda one: ExponentialMovingAverage(one.parameters(), 0.9))
    yield "EMA", partial(ema_job, ema)
    yield "EMA-without-model", partial(ema_job, partial(ema, include_online_model=False))
    yield "KarrasEMA", partial(ema_job, partial(KarrasEMA, sigma_rel=0.1, update_every=2))


def timm_objects() -> Objects:
    from timm import optim, scheduler, utils

    def build(name: str, **options: Any) -> Job:
        model = network(WIDE if name.startswith("bnb") else 8)
        optimizer = optim.create_optimizer_v2(model, name, lr=0.01, weight_decay=0.01, **options)
        return Job(model, optimizer, needs_graph=getattr(optimizer, "is_second_order", False))

    for name in [*optim.list_optimizers(), "lookahead_adamw"]:
        yield name, partial(build, name)
    yield "kron-deterministic", partial(build, "kron", deterministic=True)
    options = {
        "MultiStepLRScheduler": {"decay_t": [3, 9], "decay_rate": 0.5},
        "StepLRScheduler": {"decay_rate": 0.5},
    }
    for name, cls in classes(scheduler):
        yield (
            name,
            partial(scheduler_job, cls, lambda one, n: one.step(n, n), **options.get(name, {})),
        )
    for cls in (utils.ModelEmaV2, utils.ModelEmaV3):
        yield cls.__name__, partial(ema_job, cls, cls.update)


def pytorch_optimizer_objects() -> Objects:
    import pytorch_optimizer as library

    options: dict[str, dict[str, Any]] = {
        "SaRA": {"threshold": 0.1, "lr": 0.01},
        "TRAC": {"s_prev": 0.01},
        "SpectralSphere": {"bias": False},
        "ScalableShampoo": {"start_preconditioning_step": 2, "preconditioning_compute_steps": 3},
        "LBFGS": {"max_iter": 2, "lr": 0.1},
    }

    def gsam() -> Job:
        job = adam_job()
        rho = mock.Mock(step=lambda: 0.05)
        optimizer = library.GSAM(job.model.parameters(), job.optimizer, job.model, rho)
        optimizer.set_closure(nn.MSELoss(), torch.ones(8, INPUTS), torch.ones(8, 4))
        return Job(job.model, optimizer)

    for name, cls in classes(library, Optimizer):
        yield name, gsam if name == "GSAM" else partial(optimizer_job, cls, **options.get(name, {}))
    for name, module in (("Conda", "utils.galore"), ("ScalableShampoo", "shampoo.utils")):
        build = partial(
            pickled_job, f"pytorch_optimizer.optimizer.{module}", getattr(library, name)
        )
        yield f"{name}-pickle", partial(build, **options.get(name, {}))

    def proportion(optimizer: Optimizer) -> Any:
        return library.ProportionScheduler(lr_scheduler.StepLR(optimizer, 3), max_lr=0.01)

    special = {
        "PolyScheduler": partial(library.PolyScheduler, t_max=20, max_lr=0.05),
        "ProportionScheduler": proportion,
    }
    for cls in map(library.load_lr_scheduler, library.get_supported_lr_schedulers()):
        if not cls.__module__.startswith("torch."):
            yield cls.__name__, partial(scheduler_job, special.get(cls.__name__, cls))


def schedule_free() -> Objects:
    import schedulefree

    for name, cls in classes(schedulefree):
        yield name, partial(optimizer_job, cls)


def muon_optimizers() -> Objects:
    import muon

    for name, cls in classes(muon, Optimizer):
        yield name, partial(optimizer_job, cls, bias="Aux" in name)


def shampoo() -> Objects:
    from sirfshampoo import SIRFShampoo

    yield "SIRFShampoo", partial(optimizer_job, SIRFShampoo, T=3)
    yield "SIRFShampoo-pickle", partial(pickled_job, "singd.structures.dense", SIRFShampoo, T=3)


def torchao_objects() -> Objects:
    from torchao import optim, quantization
    from torchao.core.config import AOBaseConfig
    from torchao.prototype.quantized_training import int8_weight_only_quantized_training
    from torchao.quantization import qat

    def frozen(config: Any) -> nn.Module:
        layer = nn.Linear(INPUTS, INPUTS).requires_grad_(False)
        quantization.quantize_(layer, config())
        if type(layer.weight) is nn.Parameter:
            raise ValueError("torchao did not quantize the layer")
        return layer

    def nf4(model: Any) -> None:
        model[0].weight = nn.Parameter(quantization.to_nf4(model[0].weight.data, 16, 4), False)

    def fake_quantized(model: Any) -> None:
        fake = qat.QATConfig(weight_config=qat.IntxFakeQuantizeConfig(torch.int8, group_size=8))
        quantization.quantize_(model, config=fake)

    def int8_training() -> Job:
        model = network()
        quantization.quantize_(model, int8_weight_only_quantized_training())
        return Job(model, optim._AdamW(model.parameters()))

    for name, cls in classes(optim, Optimizer):
        yield name, partial(optimizer_job, cls, WIDE)
    for name, cls in classes(quantization, AOBaseConfig):
        options: dict[str, Any] = {"group_size": INPUTS} if name.startswith("Int4") else {}
        if "Static" in name:
            options["act_quant_scale"] = torch.full((8 if "Int8" in name else 1, 1), 0.03)
        if "Weight" in name:
            yield name, partial(layer_job, partial(frozen, partial(cls, **options)))
    yield "qat", partial(module_job, fake_quantized)
    yield "nf4", partial(module_job, nf4)
    yield "int8-training", int8_training


def bitsandbytes_objects() -> Objects:
    import bitsandbytes as bnb

    for name, cls in classes(bnb.optim, Optimizer):
        options = {"momentum": 0.9} if name.startswith(("SGD", "LARS", "PytorchLARS")) else {}
        yield name, partial(optimizer_job, cls, WIDE, **options)
    layers = {
        "Linear8bitLt": partial(bnb.nn.Linear8bitLt, has_fp16_weights=False),
        "LinearNF4": bnb.nn.LinearNF4,
        "LinearFP4": bnb.nn.LinearFP4,
    }

    def base(cls: Any) -> nn.Module:
        with torch.random.fork_rng():  # As in QLoRA, each start loads the same frozen weights.
            torch.manual_seed(0)
            return cls(INPUTS, INPUTS).to("cpu")

    for name, cls in layers.items():  # `to` quantizes the weights.
        yield name, partial(layer_job, partial(base, cls))
        yield f"{name}-other-base", partial(layer_job, lambda c=cls: c(INPUTS, INPUTS).to("cpu"))


def megatron_schedulers() -> Objects:
    # The package needs `torch.jit.script`, which torch has removed. This file needs only a logger.
    source = distribution("megatron-core").locate_file("megatron/core/optimizer_param_scheduler.py")
    with mock.patch.dict(sys.modules, {"megatron.core.utils": mock.Mock()}):
        cls = runpy.run_path(str(source))["OptimizerParamScheduler"]

    build = partial(
        scheduler_job, cls, lambda one, _: one.step(1), init_lr=0.0, min_lr=0.0,
        lr_warmup_steps=3, lr_decay_steps=20, start_wd=0.0, end_wd=0.1, wd_incr_steps=20,
        wd_incr_style="linear", wsd_decay_steps=10, lr_wsd_decay_style="linear",
    )  # fmt: skip
    for style in ("constant", "linear", "cosine", "inverse-square-root", "WSD"):
        yield style, partial(build, lr_decay_style=style)


def faults() -> Objects:
    """Restores that are wrong on purpose, to show that the comparison detects them."""

    def refuse(_: Job) -> None:
        from tierkeep import InvalidError

        raise InvalidError("refused on purpose")

    def reload(job: Job) -> None:
        job.more["scheduler"].load_state_dict(job.more["scheduler"].state_dict())

    def copy_weight(job: Job) -> None:
        """The state looks right, but the optimizer updates a tensor that the model has dropped."""
        job.model[0].weight = nn.Parameter(job.model[0].weight.detach().clone())

    def flip_bit(job: Job) -> None:
        job.optimizer.state[job.model[0].bias]["exp_avg"].view(torch.int32)[0] ^= 1

    def build(fault: Callable[[Job], None]) -> Job:
        job = scheduler_job(lr_scheduler.StepLR)
        job.fault = partial(fault, job)
        return job

    for fault in (refuse, reload, copy_weight, flip_bit):
        yield fault.__name__, partial(build, fault)


GROUPS = {
    "optim": torch_optimizers,
    "scheduler": torch_schedulers,
    "module": torch_modules,
    "reached": reached,
    "quantization": torch_quantization,
    "ema": ema_helpers,
    "timm": timm_objects,
    "pytorch_optimizer": pytorch_optimizer_objects,
    "schedulefree": schedule_free,
    "muon": muon_optimizers,
    "shampoo": shampoo,
    "torchao": torchao_objects,
    "bitsandbytes": bitsandbytes_objects,
    "megatron": megatron_schedulers,
}


def select(patterns: list[str]) -> dict[str, Callable[[], Job]]:
    """A pattern is GROUP/OBJECT or OBJECT, and ignores case. Only `fault/...` selects faults."""
    selected = {}
    for pattern in patterns:
        groups, _, names = pattern.lower().rpartition("/")
        matches = {
            f"{group}/{name}": build
            for group, objects in ({"fault": faults} if groups == "fault" else GROUPS).items()
            if fnmatchcase(group, groups or "*")
            for name, build in objects()
            if fnmatchcase(name.lower(), names)
        }
        if not matches:
            raise SystemExit(f"no object matches {pattern!r}; the groups are {', '.join(GROUPS)}")
        selected.update(matches)
    return selected
