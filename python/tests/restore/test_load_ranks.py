"""`tierkeep.load` of what several ranks saved: one state."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import numpy
import pytest
import torch
from torch import nn

import tierkeep
from tierkeep._state._sharded import Box, Pieces


def save(run: Path, *states: dict[str, Any], **options: Any) -> None:
    """As so many ranks, one state each, save step 1."""
    world = len(states)
    ckpts = [tierkeep.Checkpointer(run, rank=r, world_size=world, **options) for r in range(world)]
    for ckpt in ckpts:
        ckpt.restore({})
    for save in [ckpt.save(1, state) for ckpt, state in zip(ckpts, states, strict=True)]:
        save.wait("disk", 60)
    for ckpt in ckpts:
        ckpt.close()


def rows(full: torch.Tensor, begin: int, end: int) -> Pieces:
    """The rows that one rank holds."""
    part = Pieces(tuple(full.shape), full.dtype)
    part.boxes.append(Box((begin, 0), full[begin:end].clone(), ()))
    return part


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING]


def test_load_joins_shards_of_several_ranks_into_full_tensors(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    full = torch.arange(40.0).reshape(10, 4)
    cuts = [(0, 3), (3, 4), (4, 10)]
    save(run, *({"w": rows(full, *cut), "lr": 0.1} for cut in cuts))
    loaded = tierkeep.load(run)
    assert torch.equal(loaded["w"], full)
    assert loaded["lr"] == 0.1
    assert warnings(caplog) == []


def test_load_merges_pipeline_stages_into_one_model(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    layers = [nn.Linear(3, 3) for _ in range(3)]
    stages = [{f"layer{i}": layer} for i, layer in enumerate(layers)]
    save(run, *({"model": stage, "step": 1} for stage in stages))
    loaded = tierkeep.load(run)
    assert loaded["step"] == 1
    assert list(loaded["model"]) == ["layer0", "layer1", "layer2"]
    for i, layer in enumerate(layers):
        assert torch.equal(loaded["model"][f"layer{i}"]["weight"], layer.weight)
    assert tierkeep.load(run, include=["model/layer2/*"]).keys() == {"model"}
    assert tierkeep.load(run, rank=1)["model"].keys() == {"layer1"}
    assert warnings(caplog) == []


def states() -> list[dict[str, Any]]:
    """The README's first state, on two ranks that draw other numbers."""
    model = nn.Linear(300, 40)
    found = []
    for rank in range(2):
        torch.manual_seed(rank)
        optimizer = torch.optim.AdamW(model.parameters())
        rng = tierkeep.Rng().state_dict()
        found.append(
            {"model": model, "optim": optimizer, "rng": rng, "seen": 10 + rank, "nan": float("nan")}
        )
    return found


def test_load_takes_differing_values_from_the_lowest_rank_and_warns_once(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = states()
    save(run, first, second)
    loaded = tierkeep.load(run)
    assert torch.equal(loaded["model"]["weight"], first["model"].weight)
    assert loaded["seen"] == 10
    assert torch.equal(loaded["rng"]["torch"], first["rng"]["torch"])
    (line,) = warnings(caplog)
    assert "step 1: the 2 ranks differ in rng/torch, seen: tierkeep takes the lowest" in line
    caplog.clear()
    other = tierkeep.load(run, rank=1)
    assert other["seen"] == 11
    assert torch.equal(other["rng"]["torch"], second["rng"]["torch"])
    assert tierkeep.load(run, include=["model"]).keys() == {"model"}
    assert warnings(caplog) == []


def test_tensors_at_different_file_offsets_are_compared_across_ranks(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Ranks that have other tensors beside it, and so other offsets."""
    same, own = numpy.arange(3000), numpy.zeros(5)
    save(run, {"z": same, "w": own}, {"a": numpy.ones(7), "z": same, "w": own + 1})
    loaded = tierkeep.load(run)
    assert loaded["a"].tolist() == [1.0] * 7
    assert loaded["w"].tolist() == [0.0] * 5
    (line,) = warnings(caplog)
    assert "the 2 ranks differ in w: " in line


def test_load_does_not_mix_the_state_of_different_optimizers_across_ranks(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Each stage numbers its own parameters from 0."""
    optimizers = []
    for count in (1, 2):
        params = [nn.Parameter(torch.full((4,), float(count))) for _ in range(count)]
        optimizers.append(torch.optim.AdamW(params))
        torch.stack(params).sum().backward()
        optimizers[-1].step()
    save(run, *({"optim": optimizer} for optimizer in optimizers))
    loaded = tierkeep.load(run)["optim"]
    assert list(loaded["state"]) == [0]
    assert loaded["param_groups"][0]["params"] == [0]
    (line,) = warnings(caplog)
    assert "optim/param_groups/0/params, optim/state/1" in line


def test_load_returns_replicated_tensors_once(run: Path, caplog: pytest.LogCaptureFixture) -> None:
    model = {f"w{i}": torch.full((50,), float(i)) for i in range(4)}
    save(run, {"model": model, "own": 1}, {"model": model, "own": 1}, replicated=["model/*"])
    loaded = tierkeep.load(run)
    assert {name: float(w[0]) for name, w in loaded["model"].items()} == {
        f"w{i}": float(i) for i in range(4)
    }
    assert warnings(caplog) == []


def test_shards_of_different_tensors_with_the_same_name_are_not_mixed(run: Path) -> None:
    """Two stages of a pipeline, each cut over two ranks."""
    first, second = torch.arange(8.0).reshape(4, 2), -torch.arange(12.0).reshape(6, 2)
    parts = [rows(first, 0, 2), rows(first, 2, 4), rows(second, 0, 3), rows(second, 3, 6)]
    save(run, *({"0": part} for part in parts))
    assert torch.equal(tierkeep.load(run)["0"], first)
    assert torch.equal(tierkeep.load(run, rank=3)["0"], second)
