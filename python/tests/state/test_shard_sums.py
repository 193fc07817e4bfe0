"""`trainable_only` on a sharded model: each rank reads only its own part of the base."""

import sys
from unittest import mock

import pytest
import torch
from hosts.rank_job import job
from torch import nn

import tierkeep
from tierkeep._state.torch import _shard_sums, _trained
from tierkeep._state.torch._base_hash import Method, identify
from tierkeep.torch import training_state


@pytest.mark.parametrize("dtype", [torch.int8, torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("method", [Method.SUMS, Method.WORDS])
def test_hash_depends_on_values_and_positions_but_not_on_sharding(monkeypatch, dtype, method):
    def total(tensor):
        return identify({"w": tensor}, method, {})

    tensor = (torch.arange(2 * 1100).view(2, 1100) % 97).to(dtype)
    totals = [total(one) for one in (tensor, -tensor, tensor.flip(0), tensor.roll(1, 1))]
    assert len(set(totals)) == 4
    monkeypatch.setattr(_shard_sums, "_BLOCK_ELEMENTS", 300)
    assert total(tensor.t().contiguous().t()) == totals[0]


def test_hash_of_frozen_weights_is_stable_and_both_hash_modes_take_the_same_samples():
    tensors = {"w": torch.arange(6000.0).view(3, 2000), "s": torch.tensor(2.0), "e": torch.ones(0)}
    of_sums, of_bytes = {}, {}
    assert identify(tensors, Method.SUMS, of_sums).sha256.startswith("1dddaf48680fc215")
    assert identify(tensors, Method.WORDS, of_bytes).sha256.startswith("ad03f037ef23a693")
    assert of_sums == of_bytes


def base(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(70, 51), nn.Linear(51, 1)).requires_grad_(False)


@pytest.mark.long
def test_ranks_hash_a_sharded_base_without_gathering_it(run):
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, training_state(base(), trainable_only=True))
    weights = base().state_dict()
    torch.save(weights, f"{run}-same.pt")
    weights["0.weight"][-1, -1] += 1
    torch.save(weights, f"{run}-other.pt")
    job(__file__, run, world=4)
    with tierkeep.Checkpointer(run) as ckpt:
        with pytest.raises(tierkeep.MismatchError, match="frozen weights"):
            ckpt.restore(training_state(base(1), trainable_only=True), read_only=True)
        assert ckpt.restore(training_state(base(), trainable_only=True)).step == 2
    model = nn.ParameterDict({name: torch.zeros(4, 4) for name in ("frozen", "trained")})
    model["frozen"].requires_grad_(False)
    refused = pytest.raises(tierkeep.MismatchError, match="no rank saved")
    with tierkeep.Checkpointer(f"{run}-part") as ckpt, refused:
        ckpt.restore(training_state(model, trainable_only=True), read_only=True)


def rank_main(run):
    from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor

    torch.distributed.init_process_group("gloo")
    mesh, model = torch.distributed.init_device_mesh("cpu", (2, 2)), base()
    placements = zip(
        [Shard(1), Shard(0), Replicate(), Replicate()],
        [Shard(0), Replicate(), Shard(0), Replicate()],
        strict=True,
    )
    for layer in model:
        for name, value in list(layer.named_parameters()):
            sharded = distribute_tensor(value, mesh, next(placements))
            setattr(layer, name, nn.Parameter(sharded, requires_grad=False))
    with (
        mock.patch.object(DTensor, "full_tensor", None),
        mock.patch.object(torch.distributed, "all_reduce", None),
    ):
        state = training_state(model, trainable_only=True)
        with tierkeep.Checkpointer(f"{run}-same", init_from=f"{run}-same.pt") as ckpt:
            ckpt.restore(state)
        with (
            tierkeep.Checkpointer(f"{run}-other", init_from=f"{run}-other.pt") as ckpt,
            pytest.raises(tierkeep.MismatchError, match=r"0\.weight: frozen"),
        ):
            ckpt.restore(state)
    with mock.patch.object(torch.distributed, "get_backend", lambda: "mpi"):
        assert _trained.Trained(model).base.sha256 == state["model_base"].sha256
    assert state["model"].probes == _trained.Trained(base()).probes
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore(state).step == 1
        ckpt.save(2, state)
    late = nn.ParameterDict({"w": nn.Parameter(torch.ones(4, 4), requires_grad=False)})
    trained = _trained.Trained(late)
    written = distribute_tensor(torch.zeros(4, 4), mesh, [Shard(0), Shard(1)])
    late["w"] = nn.Parameter(written, requires_grad=False)
    assert list(trained.state_dict()) == ["w"], "a new sharding must not hide a write"
    resume_with_one_changed_shard(f"{run}-part", mesh)
    torch.distributed.destroy_process_group()


def resume_with_one_changed_shard(run, mesh):
    from torch.distributed.tensor import Shard, distribute_tensor

    def state(*dims):
        frozen = distribute_tensor(torch.zeros(4, 4), mesh, [Shard(dim) for dim in dims])
        made = {"frozen": frozen, "trained": torch.zeros(4, 4)}
        model = nn.ParameterDict({n: nn.Parameter(t, n == "trained") for n, t in made.items()})
        return model["frozen"].data.to_local(), training_state(model, trainable_only=True)

    changed, first = state(0, 1)
    changed += torch.distributed.get_rank() == 3
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, first).wait("disk", 60)
        restored, same = state(0, 1)
        ckpt.restore(same, read_only=True)
        assert restored.equal(changed)
        with pytest.raises(tierkeep.MismatchError, match="no rank saved"):
            ckpt.restore(state(0, 0)[1], read_only=True)


if __name__ == "__main__":
    rank_main(*sys.argv[1:])
