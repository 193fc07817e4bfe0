"""A run moves between the README's dict and `training_state`, and ends like an undisturbed one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import processes
import pytest
import torch
from torch import nn

import tierkeep
from tierkeep._state import _script
from tierkeep.torch import training_state


def start(
    run: Path, form: str, total: int, *, order: int = 1, lr: float = 0.1, **how: Any
) -> list[list[float]]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 3), nn.Dropout(), nn.Linear(3, 3))
    optimizer = torch.optim.Adam([*model.parameters()][::order], lr)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    state = {"model": model, form: optimizer, "scheduler": scheduler, "scaler": scaler}
    if form == "training_state":
        state = training_state(model, optimizer, scheduler=scheduler, scaler=scaler)
    keys = set(state)
    with tierkeep.Checkpointer(run, every=100) as ckpt:
        for _ in ckpt.loop(state, total, **how):
            optimizer.zero_grad()
            scaler.scale(model(torch.randn(8, 3)).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
    assert set(state) == keys
    return [param.flatten().tolist() for param in model.parameters()]


@pytest.mark.parametrize(("key", "order"), [("optimizer", 1), ("optimizer", -1), ("optim", 1)])
def test_there_and_back_ends_like_an_undisturbed_run(run, tmp_path, key, order, caplog):
    start(run, key, 2)
    start(run, "training_state", 4, order=order)
    assert set(tierkeep.load(run)) == {"model", "rng", "optim", "scheduler", "scaler"}
    assert start(run, key, 6) == start(tmp_path / "undisturbed", key, 6)
    assert caplog.messages == []


def test_released_way_with_rename_still_works(run, tmp_path):
    start(run, "optimizer", 2)
    moved = start(run, "training_state", 4, rename={"optimizer": "optim"}, strict=False)
    assert moved == start(tmp_path / "undisturbed", "optimizer", 4)


@pytest.mark.parametrize(
    "forms", [("optimizer", "training_state"), ("training_state", "optimizer")]
)
def test_changed_rate_is_noticed_across_the_move(run, forms, capsys):
    start(run, forms[0], 2)
    start(run, forms[1], 3, lr=0.5)
    assert "initial_lr 0.1 -> 0.5" in capsys.readouterr().err


def test_checkpoint_without_a_record_is_matched_by_position(run, monkeypatch):
    model = nn.Linear(2, 3)
    saved = torch.optim.Adam(model.parameters())
    model(torch.ones(2)).sum().backward()
    saved.step()
    with monkeypatch.context() as patch, tierkeep.Checkpointer(run) as ckpt:
        patch.setattr(_script.Script, "beside", lambda _, state: state)
        ckpt.save(1, {"model": model, "optimizer": saved})
    live = torch.optim.Adam(model.parameters())
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(training_state(model, live))
    assert torch.equal(live.state[model.bias]["exp_avg"], saved.state[model.bias]["exp_avg"])


def test_other_differences_are_still_errors(run):
    model = nn.Linear(2, 2)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"model": model, "optimizer": torch.optim.Adam([model.weight])})
    with tierkeep.Checkpointer(run) as ckpt:
        with pytest.raises(tierkeep.MismatchError, match="optim"):
            ckpt.restore(training_state(model, torch.optim.Adam([model.bias])))
        by_hand = {"model": model, "optim": torch.optim.Adam([model.weight]), "rng": tierkeep.Rng()}
        with pytest.raises(tierkeep.MismatchError, match="rename="):
            ckpt.restore(by_hand)


UNDER_DDP = """
    import sys, torch, tierkeep, tierkeep.torch

    torch.distributed.init_process_group("gloo")

    def start(run, is_dict, total):
        torch.manual_seed(torch.distributed.get_rank())
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 3))
        optimizer = torch.optim.Adam(model.parameters(), 0.1)
        state = {"model": model, "optimizer": optimizer}
        if not is_dict:
            state = tierkeep.torch.training_state(model, optimizer)
        with tierkeep.Checkpointer(sys.argv[1] + run, every=100) as ckpt:
            for _ in ckpt.loop(state, total):
                optimizer.zero_grad()
                model(torch.randn(8, 3)).square().mean().backward()
                optimizer.step()
        torch.distributed.barrier()
        return model.module.weight.tolist()

    start("", True, 2)
    start("", False, 4)
    assert start("", True, 6) == start("-undisturbed", True, 6)
    torch.distributed.destroy_process_group()
"""


@pytest.mark.slow
def test_there_and_back_under_ddp(run):
    for rank in processes.start(2, UNDER_DDP, run):
        code, _, errors = processes.ended(rank)
        assert code == 0, errors
