"""A restore keeps the tensors that a CUDA graph may refer to, and returns those that training has
created to their device. The tests use a GPU if there is one, else a simulated device.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
import types
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from fake_cuda import simulated
from torch.optim import lr_scheduler

import tierkeep
from tierkeep.errors import MismatchError
from tierkeep.torch import training_state

HAS_GPU = torch.cuda.is_available()
State = dict[str, Any]


@pytest.fixture
def gpu() -> Iterator[str]:
    with contextlib.nullcontext() if HAS_GPU else simulated():
        yield "cuda"


@pytest.fixture(params=["cpu", pytest.param("cuda", marks=pytest.mark.slow)])
def device(request: pytest.FixtureRequest) -> str:
    return "cpu" if request.param == "cpu" else request.getfixturevalue("gpu")


def save(run: Path, state: State, train: Callable[[State], Any]) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        train(state)
        ckpt.save(1, state)


def restore(run: Path, state: State, **options: Any) -> State:
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore(state, **options)
    return state


# -- tensors that exist ----------------------------------------------------------------------


class Copying(torch.optim.AdamW):
    def load_state_dict(self, state: State) -> None:
        super().load_state_dict(copy.deepcopy(state))


class Holder:
    """Keeps its own reference to the rate."""

    def __init__(self, optimizer: Any, scheduler: Any) -> None:
        self.optimizer, self.scheduler = optimizer, scheduler
        self.rate = optimizer.param_groups[0]["lr"]

    def state_dict(self) -> State:
        return {name: getattr(self, name).state_dict() for name in ("optimizer", "scheduler")}

    def load_state_dict(self, state: State) -> None:
        self.optimizer.load_state_dict(state["optimizer"])
        self.scheduler.load_state_dict(state["scheduler"])
        self.rate = self.optimizer.param_groups[0]["lr"]


class Nested:
    """Has the optimizer inside a plain object."""

    def __init__(self, optimizer: Any, scheduler: Any) -> None:
        self.parts = types.SimpleNamespace(holder=Holder(optimizer, scheduler))

    def state_dict(self) -> State:
        return self.parts.holder.state_dict()

    def load_state_dict(self, state: State) -> None:
        self.parts.holder.load_state_dict(state)


OPTIMIZERS = {
    "AdamW": torch.optim.AdamW,
    "Adamax": torch.optim.Adamax,
    "NAdam": torch.optim.NAdam,
    "RMSprop": torch.optim.RMSprop,
    "SGD": lambda groups, lr: torch.optim.SGD(groups, lr, momentum=0.9),
    "betas": lambda groups, lr: torch.optim.Adam(groups, lr, (lr * 0 + 0.9, lr * 0 + 0.99)),
    "own loader": Copying,
}
SCHEDULERS = {
    "lambda": lambda one: lr_scheduler.LambdaLR(one, lambda step: 0.8**step),
    "cosine": lambda one: lr_scheduler.CosineAnnealingLR(one, 10),
    "sequential": lambda one: lr_scheduler.SequentialLR(
        one, [lr_scheduler.LinearLR(one, 0.5), lr_scheduler.ExponentialLR(one, 0.9)], [4]
    ),
}
FORMS = {
    "dict": lambda job: {"model": job.model, "optimizer": job.optimizer, "sched": job.scheduler},
    "named": lambda job: training_state(job.model, job.optimizer, scheduler=job.scheduler),
    "holder": lambda job: {"model": job.model, "holder": Holder(job.optimizer, job.scheduler)},
    "nested": lambda job: {"model": job.model, "outer": Nested(job.optimizer, job.scheduler)},
}


class Job:
    """It has taken one step, as a script does before it captures a graph."""

    def __init__(
        self,
        device: str,
        optimizer: str = "AdamW",
        scheduler: str = "lambda",
        form: str = "dict",
        rates: tuple[float, ...] = (0.5,),
    ) -> None:
        torch.manual_seed(0)
        self.model = torch.nn.Linear(2, 2).to(device)
        self.rates = [torch.tensor(rate, device=device) for rate in rates]
        pairs = zip(self.model.parameters(), itertools.cycle(self.rates))
        groups = [{"params": [param], "lr": rate} for param, rate in pairs]
        self.optimizer = OPTIMIZERS[optimizer](groups, self.rates[0])
        for group in self.optimizer.param_groups:
            group["foreach"] = False  # On a GPU, the default refuses a rate that is a tensor.
        self.scheduler = SCHEDULERS[scheduler](self.optimizer)
        self.update()
        # An older torch shares this tensor, and its loader separates the two.
        self.shares_base = (
            self.optimizer.param_groups[0]["initial_lr"]
            is getattr(self.scheduler, "base_lrs", [None])[0]
        )
        self.state = FORMS[form](self)

    def update(self) -> None:
        for param in self.model.parameters():
            param.grad = param.detach().cos()
        self.optimizer.step()

    def train(self, _: Any = None) -> None:
        for _ in range(3):
            self.update()
            self.scheduler.step()

    def tensors(self) -> list[torch.Tensor]:
        schedulers = getattr(self.scheduler, "_schedulers", [self.scheduler])
        dicts = [*self.optimizer.state.values(), *self.optimizer.param_groups]
        tree = [[one[name] for name in sorted(one)] for one in dicts]
        bases = [] if self.shares_base else [one.base_lrs for one in schedulers]
        leaves = torch.utils._pytree.tree_leaves([tree, bases])
        return list(filter(torch.is_tensor, leaves))

    def addresses(self) -> list[tuple[int, int]]:
        self.alive = [getattr(self, "alive", None), self.tensors()]
        return [(id(one), one.data_ptr()) for one in self.tensors()]

    def values(self) -> list[Any]:
        return [one.tolist() for one in (*self.tensors(), *self.scheduler.get_last_lr())]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("optimizer", "scheduler", "rates"),
    list(zip(OPTIMIZERS, itertools.cycle(SCHEDULERS), itertools.cycle([(0.5, 0.25), (0.5,)]))),
    ids=str,
)
def test_tensors_keep_their_addresses_and_training_continues_exactly(
    run: Path, device: str, optimizer: str, scheduler: str, form: str, rates: tuple[float, ...]
) -> None:
    first, second = (Job(device, optimizer, scheduler, form, rates) for _ in range(2))
    if (group := first.optimizer.param_groups[0])["lr"] is group["initial_lr"]:
        pytest.skip("this torch's SequentialLR overwrites its initial rate if that is a tensor")
    save(run, first.state, first.train)
    before = second.addresses()
    restore(run, second.state)
    assert second.addresses() == before
    assert form != "holder" or second.state["holder"].rate is second.rates[0]
    assert second.values() == first.values()
    first.train()
    second.train()
    assert second.values() == first.values()


class Refusing:
    def __init__(self) -> None:
        self.count = torch.zeros(1)

    def state_dict(self) -> State:
        return {"count": self.count}

    def load_state_dict(self, state: State) -> None:
        if state["count"].item():
            raise ValueError("no")


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("optimizer", ["AdamW", "own loader"])
def test_failed_restore_leaves_values_and_addresses(
    run: Path, device: str, optimizer: str, form: str
) -> None:
    first, second = (Job(device, optimizer, form=form) for _ in range(2))
    first.state["last"], second.state["last"] = Refusing(), Refusing()
    save(run, first.state, lambda state: (first.train(), state["last"].count.add_(1)))
    before = second.addresses(), second.values()
    with pytest.raises(MismatchError, match="The state is unchanged"):
        restore(run, second.state)
    assert (second.addresses(), second.values()) == before


@pytest.mark.parametrize("optimizer", ["AdamW", "own loader"])
@pytest.mark.parametrize("kind", [float, torch.clone])
def test_rate_that_training_replaces_is_not_overwritten(
    run: Path, optimizer: str, kind: Any
) -> None:
    def train(_: State) -> None:
        for group, factor in zip(first.optimizer.param_groups, (0.5, 0.25), strict=True):
            group["lr"] = kind(first.rates[0] * factor)

    first, second = Job("cpu", optimizer), Job("cpu", optimizer)
    save(run, first.state, train)
    restore(run, second.state)
    assert [float(group["lr"]) for group in second.optimizer.param_groups] == [0.25, 0.125]
    assert second.rates[0] == 0.5


def test_rate_that_was_saved_as_a_number_fills_the_tensor(run: Path) -> None:
    first, second = Job("cpu"), Job("cpu")
    for group in first.optimizer.param_groups:
        group["lr"] = 0.5
    first.scheduler.base_lrs = [0.5, 0.5]
    save(run, first.state, first.train)
    restore(run, second.state)
    assert all(group["lr"] is second.rates[0] for group in second.optimizer.param_groups)
    assert second.rates[0].item() == pytest.approx(0.5 * 0.8**3)


def test_rate_that_is_also_in_the_state_stays_one_tensor(run: Path, device: str) -> None:
    first, second = Job(device), Job(device)
    save(run, first.state | {"rate": first.rates[0]}, first.train)
    before = second.addresses()
    restore(run, second.state | {"rate": second.rates[0]})
    assert (second.addresses(), second.values()) == (before, first.values())


def test_state_that_began_as_a_view_of_the_weights_does_not_overwrite_them(run: Path) -> None:
    first, second = Job("cpu", "own loader"), Job("cpu", "own loader")
    second.optimizer.state[second.model.weight]["exp_avg"] = second.model.weight.detach()
    save(run, first.state, first.train)
    restore(run, second.state)
    assert second.values() == first.values()


def test_scheduler_that_shares_the_rate_does_not_change_an_excluded_optimizer(run: Path) -> None:
    first, second = Job("cpu"), Job("cpu")
    second.scheduler.base_lrs = [second.rates[0]] * 2
    save(run, first.state, lambda _: first.scheduler.base_lrs[0].fill_(7))
    restore(run, second.state, include=["sched"])
    assert (second.rates[0], second.scheduler.base_lrs[0]) == (0.5, 7)


@pytest.mark.parametrize("scheduler", ["lambda", "cosine"])
@pytest.mark.parametrize(
    ("rates", "options"),
    [((0.25,), {}), ((0.25, 0.125), {}), ((0.25,), {"exclude": ["optimizer/param_groups/*/lr"]})],
    ids=["edited", "separated", "excluded"],
)
def test_new_rate_goes_into_the_scripts_tensor(
    run: Path, device: str, scheduler: str, rates: tuple[float, ...], options: State
) -> None:
    first = Job(device, scheduler=scheduler)
    second, expected = (Job(device, scheduler=scheduler, rates=rates) for _ in range(2))
    save(run, first.state, first.train)
    before = second.addresses()
    restore(run, second.state, **options)
    assert second.addresses() == before
    expected.train()
    for _ in range(2):
        assert list(map(float, second.rates)) == pytest.approx(list(map(float, expected.rates)))
        second.train()
        expected.train()


def test_scaler_keeps_its_tensors(run: Path) -> None:
    first, second = (torch.amp.GradScaler("cpu", init_scale=scale) for scale in (4.0, 8.0))
    second.scale(torch.ones(1))
    scale, tracker = second._scale, second._growth_tracker
    save(run, {"scaler": first}, lambda _: None)
    restore(run, {"scaler": second})
    assert second._scale is scale
    assert second._growth_tracker is tracker
    assert scale == 4


@pytest.mark.slow
@pytest.mark.skipif(not HAS_GPU, reason="the simulated device cannot capture a CUDA graph")
def test_captured_graph_follows_its_scheduler_after_a_restore(run: Path) -> None:
    def captured() -> tuple[State, Callable[[State], None]]:
        torch.manual_seed(0)
        model, batch = torch.nn.Linear(4, 1).cuda(), torch.randn(16, 4, device="cuda")
        rate = torch.tensor(0.05, device="cuda")
        optimizer = torch.optim.AdamW(model.parameters(), rate, capturable=True)
        scheduler = SCHEDULERS["lambda"](optimizer)

        def step() -> None:
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()

        def train(_: State) -> None:
            assert batch.is_cuda  # This reference keeps the graph's input alive.
            for _ in range(5):
                graph.replay()
                scheduler.step()

        graph, side = torch.cuda.CUDAGraph(), torch.cuda.Stream()
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            for _ in range(3):
                step()
        torch.cuda.current_stream().wait_stream(side)
        optimizer.zero_grad()
        with torch.cuda.graph(graph):
            step()
        return {"model": model, "optimizer": optimizer, "scheduler": scheduler}, train

    (first, train_first), (second, train_second) = captured(), captured()
    save(run, first, train_first)
    restore(run, second)
    train_first(first)
    train_second(second)
    assert torch.equal(second["model"].weight, first["model"].weight)


# -- tensors that training creates -----------------------------------------------------------


class Average:
    def __init__(self) -> None:
        self.values: Any = None

    def state_dict(self) -> State:
        return {"values": self.values}

    def load_state_dict(self, state: State) -> None:
        self.values = state["values"]


def fresh(device: str) -> State:
    model = torch.nn.Linear(2, 2, device=device)
    optimizer = torch.optim.Optimizer(model.parameters(), {})
    return {"model": model, "optimizer": optimizer, "average": Average(), "queue": [], "best": None}


def create(state: State) -> None:
    """Adds a tensor on the model's device and one on the CPU to each kind of place."""
    weight = state["model"].weight

    def pair() -> State:
        return {"near": torch.full((2,), 3.0, device=weight.device), "host": torch.full((2,), 4.0)}

    state["optimizer"].param_groups[0].update(pair())
    state["optimizer"].state[weight].update(pair())
    state["average"].values, state["best"] = pair(), pair()
    state["queue"].append(pair())


def created(state: State) -> set[tuple[str, str]]:
    optimizer = state["optimizer"]
    pairs = [optimizer.param_groups[0], optimizer.state[state["model"].weight]]
    pairs += [state["average"].values, state["best"], *state["queue"]]
    assert [(one["near"].tolist(), one["host"].tolist()) for one in pairs] == [([3, 3], [4, 4])] * 5
    return {(str(one["near"].device), str(one["host"].device)) for one in pairs}


def test_created_tensors_return_to_their_devices(run: Path, gpu: str) -> None:
    save(run, fresh(gpu), create)
    assert created(restore(run, fresh(gpu))) == {("cuda:0", "cpu")}
    assert tierkeep.load(run)["best"]["near"].is_cpu


def test_created_tensors_follow_a_model_that_is_now_on_the_cpu(run: Path, gpu: str) -> None:
    save(run, fresh(gpu), create)
    assert created(restore(run, fresh("cpu"))) == {("cpu", "cpu")}


def test_created_tensor_keeps_its_ties_and_attributes(run: Path, gpu: str) -> None:
    tensor = torch.ones(2, 3, device=gpu).t().requires_grad_()
    save(run, {"late": None}, lambda state: state.update(late=[tensor, tensor]))
    one, other = restore(run, {"late": None})["late"]
    assert one is other
    assert (one.device, one.stride()) == (tensor.device, (1, 3))
    assert one.requires_grad
    assert one.is_leaf


@pytest.mark.skipif(HAS_GPU, reason="it needs four simulated devices, and then none")
def test_created_tensors_go_to_the_device_that_the_rank_has_now(run: Path) -> None:
    with simulated(4):
        save(run, fresh("cuda:0"), create)
    with simulated(4) as cuda:
        assert created(restore(run, fresh("cuda:3"))) == {("cuda:3", "cpu")}
        assert cuda.contexts == {3}
    assert created(restore(run, fresh("cpu"))) == {("cpu", "cpu")}


@pytest.mark.skipif(HAS_GPU, reason="it needs four simulated devices, and then none")
@pytest.mark.slow
def test_without_a_model_other_ranks_use_their_current_device(run: Path) -> None:
    with simulated(4):
        save(run, {"late": None}, lambda state: state.update(late=torch.ones(1, device="cuda:1")))
        with tierkeep.Checkpointer(run, rank=0, world_size=2, ranks=[0]) as first:
            assert str(first.restore({"late": None}).state["late"].device) == "cuda:1"
            torch.cuda.set_device(3)
            with tierkeep.Checkpointer(run, rank=1, world_size=2, ranks=[0]) as second:
                assert str(second.restore({"late": None}).state["late"].device) == "cuda:3"
    assert restore(run, {"late": None})["late"].is_cpu


def test_state_on_the_cpu_beside_a_parameter_on_the_gpu_keeps_its_address(
    run: Path, gpu: str
) -> None:
    first, second = fresh(gpu), fresh(gpu)
    save(run, first, create)
    create(second)
    host = second["optimizer"].state[second["model"].weight]["host"].zero_()
    restore(run, second)
    assert second["optimizer"].state[second["model"].weight]["host"] is host
    assert host.tolist() == [4, 4]


def test_endless_chain_of_objects_beside_an_optimizer_is_no_error(run: Path) -> None:
    first, second = Job("cpu"), Job("cpu")
    second.optimizer.reporter = mock.Mock()  # It has every attribute.
    for job in (first, second):
        del job.state["sched"]
    save(run, first.state, first.train)
    before = second.addresses()
    restore(run, second.state)
    assert second.addresses() == before
