"""After a restore, an object is as its own `load_state_dict(state_dict())` would have left it."""

import argparse
import collections
import copy
import dataclasses
import random
from typing import Any, NamedTuple

import numpy
import pytest
import torch
import torch.distributed as dist
from same import same
from torch import nn
from torch.distributed.fsdp import fully_shard
from torchdata.stateful_dataloader import StatefulDataLoader

import tierkeep
from tierkeep.torch import training_state


def resumed(run, saved, live, train=lambda: None, **options):
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(saved)
        train()
        ckpt.save(1, saved)
    with tierkeep.Checkpointer(run) as ckpt:
        return ckpt.restore(live, **options).state


def step(optimizer):
    for group in optimizer.param_groups:
        for param in group["params"]:
            param.grad = torch.randn_like(param)
    optimizer.step()


def layers():
    return nn.Sequential(nn.Linear(2, 2, bias=False), nn.Linear(2, 2, bias=False))


@dataclasses.dataclass
class Fields:
    model: Any
    optimizer: Any


class Pair(NamedTuple):
    model: Any
    optimizer: Any


CONTAINERS = {
    "dataclass": Fields,
    "named tuple": Pair,
    "list": lambda *both: list(both),
    "tuple": lambda *both: both,
    "ordered": lambda *both: collections.OrderedDict(enumerate(both)),
    "inner dataclass": lambda *both: {"t": Fields(*both)},
    "inner deque": lambda *both: {"t": collections.deque(both)},
}


@pytest.mark.slow
@pytest.mark.parametrize("container", CONTAINERS.values(), ids=CONTAINERS)
def test_optimizer_moments_follow_reordered_parameters_in_every_container(run, container):
    old, new = layers(), layers()
    before = torch.optim.Adam(old.parameters())
    after = torch.optim.Adam(reversed([*new.parameters()]))
    live = container(new, after)
    assert resumed(run, container(old, before), live, lambda: step(before)) is live
    for one, other in zip(old.parameters(), new.parameters(), strict=True):
        assert torch.equal(before.state[one]["exp_avg"], after.state[other]["exp_avg"])
    loaded = tierkeep.load(run)
    assert type(loaded) is type(live)
    assert dataclasses.is_dataclass(live) or len(loaded) == len(live)


class Preconditioned(torch.optim.SGD):
    factors = ()

    def state_dict(self):
        return {**super().state_dict(), "factors": self.factors}

    def load_state_dict(self, saved):
        self.factors = saved.pop("factors")
        super().load_state_dict(saved)


def test_custom_optimizer_state_is_restored_but_refused_if_parameters_were_reordered(run):
    old, new = layers(), layers()
    before, after = Preconditioned(old.parameters()), Preconditioned(new.parameters())
    before.factors, before.state["k"] = [torch.ones(()), torch.zeros(())], 7
    resumed(run, training_state(old, before), training_state(new, after))
    assert (after.factors, after.state["k"]) == (before.factors, 7)
    reordered = training_state(new, Preconditioned(reversed([*new.parameters()])))
    with pytest.raises(tierkeep.MismatchError, match="'factors' cannot be matched by name"):
        tierkeep.Checkpointer(run).restore(reordered, read_only=True)


def test_changes_of_an_optimizer_load_hook_are_kept(run):
    model = layers()
    before, after = (torch.optim.SGD(model.parameters()) for _ in range(2))
    before.state[model[0].weight].update(restarts=0, momentum_buffer=None)
    after.register_load_state_dict_post_hook(lambda o: o.state[model[0].weight].update(restarts=1))
    resumed(run, {"o": before}, {"o": after})
    assert after.state[model[0].weight]["restarts"] == 1


def test_scheduler_follows_reordered_parameter_groups(run):
    def state(order):
        model = layers()
        optimizer = torch.optim.SGD([{"params": model[i].weight, "lr": i + 1.0} for i in order])
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5**step)
        step(optimizer)
        return training_state(model, optimizer, scheduler=scheduler)

    old = state([0, 1])
    scheduler = resumed(run, old, state([1, 0]), old["scheduler"].step)["scheduler"]
    scheduler.step()
    assert scheduler.get_last_lr() == [0.5, 0.25]


def test_moments_get_the_memory_format_of_their_parameter(run):
    model = nn.Conv2d(3, 4, 2, bias=False).to(memory_format=torch.channels_last)
    before, after = (torch.optim.Adam(model.parameters(), fused=True) for _ in range(2))
    resumed(run, {"o": before}, {"o": after}, lambda: step(before))
    old, new = (one.state[model.weight]["exp_avg"] for one in (before, after))
    assert torch.equal(old, new) and old.stride() == new.stride()


def test_exclude_pattern_may_use_the_name_optimizer_for_the_optim_key(run):
    model = layers()
    old, new = (torch.optim.SGD(model.parameters(), lr) for lr in (0.1, 0.5))
    states = training_state(model, old), training_state(model, new)
    resumed(run, *states, exclude=["optimizer/param_groups/*/lr"])
    assert new.param_groups[0]["lr"] == 0.5


class Points(nn.Module):
    def __init__(self, count, how="resize"):
        super().__init__()
        self.means, self.how = nn.Parameter(torch.randn(count, 3)), how

    def _load_from_state_dict(self, state, prefix, *rest):
        if self.how == "skip":
            return
        if self.how == "replace":
            self.means = nn.Parameter(self.means.data)
        self.means.data = torch.zeros_like(state[f"{prefix}means"])
        if f"{prefix}seen" in state:
            self.register_buffer("seen", torch.zeros(1))
        super()._load_from_state_dict(state, prefix, *rest)


def scene(*arguments):
    model = nn.Sequential(Points(*arguments))
    return {"optim": torch.optim.Adam(model.parameters()), "model": model}


def test_module_loader_may_resize_and_add_tensors(run):
    old = scene(25)
    old["model"][0].register_buffer("seen", torch.ones(1))
    new = resumed(run, old, scene(10), lambda: step(old["optim"]))
    torch.testing.assert_close(new["model"].state_dict(), old["model"].state_dict(), rtol=0, atol=0)
    assert new["optim"].state[new["model"][0].means]["exp_avg"].shape == (25, 3)


@pytest.mark.parametrize(
    ("how", "message"), [("skip", r"saved with shape \[25, 3\]"), ("replace", "would not train")]
)
def test_module_loader_that_loses_a_parameter_is_an_error(run, how, message):
    with pytest.raises(tierkeep.InvalidError, match=message):
        resumed(run, scene(25), scene(10, how))


class SavesCopies(nn.Linear):
    def _save_to_state_dict(self, state, prefix, keep_vars):
        state.update({prefix + name: p.detach().clone() for name, p in self.named_parameters()})


def test_layer_whose_state_dict_returns_copies_is_restored(run):
    old, new = (nn.Sequential(SavesCopies(2, 2)) for _ in range(2))
    resumed(run, {"model": old}, {"model": new})
    assert torch.equal(old[0].weight, new[0].weight)


class SavesMore(nn.Module):
    offset = 0.0

    def _save_to_state_dict(self, state, prefix, keep_vars):
        state[f"{prefix}offset"] = torch.tensor(self.offset)


def test_restore_fails_if_a_module_saved_a_value_that_it_has_no_code_to_load(run):
    old = SavesMore()
    old.offset = 1.0
    with pytest.raises(tierkeep.MismatchError, match=r"model/offset: .* no code that loads it"):
        resumed(run, {"model": old}, {"model": SavesMore()})


def test_restore_counts_as_a_write_for_autograd(run):
    model = layers()
    loss = model(torch.ones(2)).sum()
    resumed(run, {"model": layers()}, {"model": model})
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


class Holder:
    def __init__(self, **values):
        self.load_state_dict(values)

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def test_stateful_objects_nested_in_a_state_dict_are_restored_as_objects(run):
    old, new = (
        Holder(inner=Holder(n=n), model=layers(), alpha=torch.randn(1, requires_grad=True))
        for n in (5, 0)
    )
    resumed(run, {"h": old}, {"h": new})
    assert new.inner.n == 5
    assert torch.equal(new.model[0].weight, old.model[0].weight)
    assert new.alpha == old.alpha and new.alpha.requires_grad


COMPOSITES = {
    "coo": lambda dense: dense.to_sparse(),
    "csr": lambda dense: dense.to_sparse_csr(),
    "bsc": lambda dense: dense.to_sparse_bsc((2, 2)),
    "qint8": lambda dense: torch.quantize_per_tensor(dense, float(dense.max()), 1, torch.qint8),
}


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("convert", COMPOSITES.values(), ids=COMPOSITES)
def test_sparse_and_quantized_tensors_are_restored_in_place(run, convert):
    old, new = convert(torch.rand(4, 4).tril()), convert(torch.eye(4))
    resumed(run, {"t": old}, {"t": new})
    for tensor in (new, tierkeep.load(run)["t"]):
        torch.testing.assert_close(tensor, old, rtol=0, atol=0)


def test_generators_continue_their_sequence(run):
    def generators(seed):
        of_torch = torch.Generator().manual_seed(seed)
        return [of_torch, random.Random(seed), numpy.random.default_rng(seed)]

    def draws(of_torch, *others):
        return [torch.rand((), generator=of_torch), *(one.random() for one in others)]

    old, new = generators(1), generators(2)
    resumed(run, old, [*new], lambda: (draws(*old), old[2].spawn(2)))
    assert new[2].bit_generator.seed_seq.n_children_spawned == 2
    assert draws(*new) == draws(*old) == draws(*tierkeep.load(run))


@pytest.mark.parametrize("rows", [100, 80])
def test_restoring_a_data_loader_warns_if_the_dataset_length_changed(run, caplog, rows):
    old, new = (StatefulDataLoader(range(count)) for count in (100, rows))
    resumed(run, {"loader": old}, {"loader": new}, lambda: next(iter(old)))
    assert ("saved in a dataset of 100 rows" in caplog.text) is (rows != 100)


def test_error_with_many_mismatches_fits_on_a_screen(run):
    with pytest.raises(tierkeep.MismatchError) as error:
        resumed(run, *([torch.ones(size) for _ in range(300)] for size in (1, 2)))
    assert len(error.value.differences) == 300
    assert str(error.value).count("\n") < 25


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        (tierkeep.Rng, r"Rng\(\)"),
        (torch.utils.data.DataLoader([1]), "StatefulDataLoader"),
        (nn.Linear(1, 1, device="meta"), "to_empty"),
    ],
)
def test_common_mistakes_get_their_own_advice(run, value, advice):
    with tierkeep.Checkpointer(run) as ckpt, pytest.raises(tierkeep.InvalidError, match=advice):
        ckpt.restore({"value": value})


@pytest.mark.parametrize("wrap", [lambda one: one, lambda one: [one], lambda one: Fields(one, 1)])
def test_tensors_of_an_object_keep_their_strides(run, wrap):
    old, new = Holder(q=torch.rand(3, 4).T, part=torch.rand(4, 4)[:, :2]), Holder()
    resumed(run, wrap(old), wrap(new))
    torch.testing.assert_close(vars(new), vars(old), rtol=0, atol=0, check_stride=True)


def test_type_missing_from_the_pickle_allowlist_warns_at_startup(run, caplog):
    allowed = ["argparse:Namespace"]
    with tierkeep.Checkpointer(run, allow_pickle=allowed) as ckpt:
        ckpt.restore([argparse.Namespace(inner=Holder())])
        assert 'add "test_own_loaders:Holder" to allow_pickle' in caplog.text
        ckpt.save(1, [argparse.Namespace(inner=torch.ones(2))])
    assert tierkeep.load(run, allow_pickle=allowed)[0].inner.tolist() == [1, 1]


def test_frozen_weights_modified_through_tensor_data_are_saved(run):
    old = layers().requires_grad_(False)
    new = copy.deepcopy(old)
    states = (training_state(model, trainable_only=True) for model in (old, new))
    resumed(run, *states, lambda: old[0].weight.data.mul_(0.9))
    assert torch.equal(new[0].weight, old[0].weight)
    assert list(tierkeep.load(run)["model"]) == ["0.weight"]


def test_aliased_dict_is_split_on_restore_if_its_saved_values_differ(run):
    first = {"loss": 9}
    saved = [{"loss": 1}, {"loss": 2}, {"loss": 1}]
    state = resumed(run, saved, [first] * 3)
    assert state == saved
    assert state[0] is state[2] is first


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        ({"sampler": torch.utils.data.RandomSampler(range(8))}, "RandomSampler has no state"),
        ({"shuffle": True, "generator": torch.Generator()}, "Add its generator"),
        ({"shuffle": True}, None),
        ({"generator": torch.Generator()}, None),
        ({"generator": torch.Generator(), "num_workers": 1}, "workers get other seeds"),
    ],
)
def test_data_loader_that_cannot_resume_exactly_warns_at_startup(run, caplog, options, warning):
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"loader": StatefulDataLoader(range(8), **options)})
    assert warning in caplog.text if warning else not caplog.text


def test_restore_warns_if_the_data_loader_iterator_was_created_before_it(run, caplog):
    old, new = (StatefulDataLoader(range(8)) for _ in range(2))
    iter(new)
    resumed(run, [old], [new])
    assert "Call iter() on the loader after restore" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("module", [random, numpy.random], ids=["python", "numpy"])
@pytest.mark.parametrize("seed", [0, 1])
def test_rank_that_does_not_save_keeps_a_separate_seed(run, module, seed):
    module.seed(0)
    resumed(run, {"rng": tierkeep.Rng()}, {"rng": tierkeep.Rng()}, module.random)
    of_rank_0 = module.random()
    module.seed(seed)
    other = tierkeep.Checkpointer(run, rank=1, world_size=2, ranks=[0])
    other.restore({"rng": tierkeep.Rng()}, read_only=True)
    assert (module.random() == of_rank_0) is (seed == 0)


def test_tensor_resized_in_training_is_restored_unless_it_is_an_alias(run):
    state, points = {"points": torch.zeros(2)}, torch.zeros(2)
    resumed(run, state, {"points": points}, lambda: state.update(points=torch.ones(5)))
    assert points.tolist() == [1] * 5
    owner = torch.zeros(2)
    with pytest.raises(tierkeep.MismatchError):
        tierkeep.Checkpointer(run).restore({"points": owner.detach()}, read_only=True)


def test_restoring_an_object_keeps_requires_grad_and_warns_of_views_and_missing_parts(run, caplog):
    def holder(**late):
        flat = torch.zeros(4)
        return Holder(flat=flat, view=flat[:2], **late)

    old, new = holder(alpha=torch.ones(1, requires_grad=True), ema=layers()), holder(ema=None)
    resumed(run, {"h": old}, {"h": new})
    assert new.alpha.requires_grad
    assert "h/flat, h/view shared memory before the restore" in caplog.text
    assert "the state lacks the saved objects h/ema" in caplog.text


class Compressing(torch.optim.SGD):
    def state_dict(self):
        saved = super().state_dict()
        saved["state"] = {n: {**one, "m": one["m"].bfloat16()} for n, one in saved["state"].items()}
        return saved


def test_optimizer_that_downcasts_in_state_dict_gets_its_original_dtypes_back(run):
    param = nn.Parameter(torch.ones(2))
    old, new = Compressing([param]), Compressing([param])
    old.state[param] = {"m": torch.ones(2), "v": torch.ones(2).bfloat16()}
    resumed(run, [old], [new])
    torch.testing.assert_close(new.state[param], old.state[param])


def test_renaming_weights_on_restore_also_remaps_their_optimizer_moments(run):
    old, new = layers(), layers()
    before, after = (torch.optim.Adam(model.parameters()) for model in (old, new))
    step(before)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"m": old, "o": before})
        swap = {"m/0.weight": "m/1.weight", "m/1.weight": "m/0.weight"}
        ckpt.restore({"m": new, "o": after}, rename=swap, read_only=True)
    torch.testing.assert_close(after.state[new[0].weight], before.state[old[1].weight])


class Trainer:
    def __init__(self, model):
        self.parts = [model, torch.optim.Adam(model.parameters())]

    def state_dict(self):
        return {"parts": [part.state_dict() for part in self.parts]}

    def load_state_dict(self, state):
        for part, saved in zip(self.parts, state["parts"], strict=True):
            part.load_state_dict(saved)


def test_sharded_optimizer_nested_in_a_custom_object_resumes_exactly(run):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        mesh = dist.device_mesh.init_device_mesh("cpu", (1,))
        old, new = (Trainer(fully_shard(layers(), mesh=mesh)) for _ in range(2))

        def train(trainer):
            model, optimizer = trainer.parts
            model(torch.ones(2)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            return model[0].weight.full_tensor()

        resumed(run, {"t": old}, {"t": new}, lambda: train(old))
        assert torch.equal(train(old), train(new))
    finally:
        dist.destroy_process_group()


def test_restore_fails_if_two_separately_saved_modules_are_now_the_same_object(run):
    old, new = layers(), layers()
    with pytest.raises(tierkeep.MismatchError, match="share one memory"):
        resumed(run, {"pool": old, "opponent": old[1]}, {"pool": new, "opponent": new[0]})


def test_placeholder_values_are_replaced_by_the_saved_values(run):
    old, new = ({"frames": [torch.zeros(())] * 3, "alpha": None} for _ in range(2))
    trained = {"frames": [*torch.rand(2), None], "alpha": torch.ones(1, requires_grad=True)}
    assert resumed(run, old, new, lambda: old.update(trained)) == trained
    assert new["alpha"].requires_grad


@pytest.mark.parametrize("zeros", [torch.zeros, numpy.zeros])
@pytest.mark.parametrize("appended", [1, 2, 4])
def test_deque_that_is_prefilled_with_one_dict_gets_the_saved_dicts(run, zeros, appended):
    def prefilled():
        return {"frames": collections.deque([{"image": zeros(2), "reward": 0}] * 4, 4)}

    old, new = prefilled(), prefilled()
    frames = [{"image": zeros(2) + n, "reward": n} for n in range(1, appended + 1)]
    resumed(run, old, new, lambda: old["frames"].extend(frames))
    assert same([*new["frames"]], [*old["frames"]])


def test_load_keeps_the_strides_of_an_optimizers_moments(run):
    model = torch.nn.Conv2d(4, 4, 3).to(memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.ones(1, 4, 3, 3)).sum().backward()
    optimizer.step()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"model": model, "optim": optimizer, "weight": model.weight.detach() + 1})
    loaded, moment = tierkeep.load(run), optimizer.state[model.weight]["exp_avg"]
    assert loaded["optim"]["state"][0]["exp_avg"].stride() == moment.stride()
    assert loaded["optim"]["state"][0]["exp_avg"].equal(moment)
    assert loaded["weight"].is_contiguous()
