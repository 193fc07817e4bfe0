"""`restore(rollback_to=...)` goes back once, however often the job restarts."""

from __future__ import annotations

import shutil
import uuid
from pathlib import Path
from typing import Any

import processes
import pytest
import torch

import tierkeep
from tierkeep._job.parts import parts_of


def job(run: object, total: int, to: Any = None, lr: float = 1.0, **options: Any) -> Any:
    """Returns the step that it resumes from, and its rate there. Each step halves the rate."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    state = {"model": model, "optim": optimizer, "sched": scheduler}
    with tierkeep.Checkpointer(str(run), keep_every=2, **options) as ckpt:
        loop = ckpt.loop(state, total, rollback_to=to)
        began = loop.start, optimizer.param_groups[0]["lr"]
        for _ in loop:
            optimizer.step()
            scheduler.step()
    return began


@pytest.mark.slow
@pytest.mark.parametrize("step", [0, 2])
def test_request_takes_effect_once_and_keeps_the_new_rate(
    run: Path, step: int, caplog, capsys
) -> None:
    job(run, 6)
    # It ends before any save.
    assert job(run, step, step, lr=0.5, check_state=False) == (step, 0.5 / 2**step)
    assert job(run, 4, step, lr=0.5) == (step, 0.5 / 2**step)
    assert job(run, 5, lr=0.5) == (4, 0.5 / 2**4)
    assert job(run, 6, step, lr=0.5) == (5, 0.5 / 2**5)
    assert f"rollback_to='{step}:2'" in capsys.readouterr().err
    assert job(run, 3, f"{step}:2", lr=0.25) == (step, 0.25 / 2**step)
    assert job(run, 3, step, lr=0.25)[0] == 3
    assert "put back" not in caplog.text


def test_bucket_alone_knows_the_request(tmp_path: Path, run: Path) -> None:
    url = f"file://{tmp_path}/bucket/run"
    (tmp_path / "bucket").mkdir()
    starts = []
    for total, to in ((6, None), (2, 2), (4, 2), (5, 2)):
        starts.append(job(url, total, to, ram_dir=tmp_path / "ram")[0])
        shutil.rmtree(tmp_path / "ram", ignore_errors=True)
    assert starts == [0, 2, 2, 4]


def test_checkpoint_alone_knows_the_request(tmp_path: Path, run: Path) -> None:
    assert job(run, 2, 0)[0] == 0
    shutil.copytree(run / f"{2:020}", tmp_path / "copy" / f"{2:020}")
    assert job(tmp_path / "copy", 3, 0)[0] == 2


def test_step_that_is_not_reached_never_causes_a_later_rollback(run: Path, caplog, capsys) -> None:
    job(run, 2)
    assert [job(run, 6, 4)[0] for _ in range(2)] == [2, 6]
    assert "cannot go back to step 4" in caplog.text
    assert "counts only once" in capsys.readouterr().err and "gone back" not in caplog.text


@pytest.mark.sample(1)
@pytest.mark.parametrize("how", ["fresh", "no restore", "rollback", "adapter", "no record"])
def test_other_start_in_between_does_not_repeat_the_request(run: Path, how: str) -> None:
    state = {"x": torch.zeros(1)}

    def resumed(to: int | None, *steps: int) -> int | None:
        with tierkeep.Checkpointer(run, keep_every=1) as ckpt:
            found = ckpt.restore(state, rollback_to=to)
            for step in steps:
                ckpt.save(step, state).wait("disk")
        return found and found.step

    resumed(None, 1, 2)
    assert resumed(1, 3) == 1
    is_fresh = how in ("fresh", "no restore")
    with tierkeep.Checkpointer(run, keep_every=1, fresh=is_fresh) as ckpt:
        if how == "fresh":
            ckpt.restore(state)
        elif how == "adapter":
            parts_of(ckpt).restorer.find()
        elif not is_fresh:
            ckpt.restore(state, step=1, rollback=True)
        if how != "no record":
            ckpt.save(4, state)
    if how == "no record":  # This start continues a step from before the request.
        assert resumed(None, 4) == 1
    else:
        (first_with_request,) = run.glob("0*3")
        shutil.rmtree(first_with_request)
    assert resumed(1) == 4


def test_wrong_request_abandons_nothing(run: Path) -> None:
    job(run, 8)
    with pytest.raises(tierkeep.CheckpointNotFoundError):
        job(run, 8, 1)
    for wrong in (-1, True, False, 2.5, "2:", "last"):
        with pytest.raises(tierkeep.InvalidError, match="must be a step"):
            job(run, 8, wrong)
    with pytest.raises(tierkeep.InvalidError, match="leave out"):
        job(run, 8, 2, fresh=True)
    with tierkeep.Checkpointer(run) as ckpt, pytest.raises(tierkeep.InvalidError, match="a dict"):
        ckpt.restore(torch.zeros(1), rollback_to=0)
    assert job(run, 8)[0] == 8


RANKS = """
import os, sys, time, torch, tierkeep
run, attempt, kind, to, total = sys.argv[1:]
if kind == "group":
    torch.distributed.init_process_group("gloo")
    attempt = None
state = {"x": torch.zeros(1)}
with tierkeep.Checkpointer(run, keep_every=2, attempt_id=attempt) as ckpt:
    if kind == "late" and ckpt.rank == 1 and to:
        while ckpt.latest_step() == 6:
            time.sleep(0.01)
    found = ckpt.restore(state, rollback_to=to or None)
    print(found.step if found else 0, flush=True)
    if total == "killed":
        os._exit(0)
    for step in range(found.step if found else 0, int(total)):
        ckpt.save(step + 1, state)
"""


@pytest.mark.long
@pytest.mark.parametrize("step", [0, 2])
@pytest.mark.parametrize("kind", ["group", "no group", "late"])
def test_all_ranks_decide_the_same(run: Path, kind: str, step: int) -> None:
    for to, total, expected in (("", 6, 0), (step, "killed", step), (step, 4, step), (step, 5, 4)):
        for rank in processes.start(2, RANKS, run, uuid.uuid4().hex, kind, to, total):
            code, out, log = processes.ended(rank)
            assert (code, out.split()[-1:]) == (0, [str(expected)]), log


TRAINER = """
import sys, torch
from transformers import Trainer, TrainingArguments
from tierkeep.transformers import CheckpointCallback

class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

run, to, rate = sys.argv[1:]
args = TrainingArguments(
    f"{run}-out", max_steps=6, save_steps=3, learning_rate=float(rate), use_cpu=True,
    lr_scheduler_type="constant", report_to="none", ddp_backend="gloo",
)
trainer = Trainer(Net(1, 1), args, train_dataset=[{"x": torch.ones(1)}] * 16)
path = CheckpointCallback(run, every=2, keep_every=2).newest(trainer, rollback_to=to or None)
trainer.train(path)
print("result:", path and path[-1], trainer.optimizer.param_groups[0]["lr"])
"""


@pytest.mark.long
def test_all_ranks_of_a_trainer_get_the_new_rate(run: Path) -> None:
    # Only the Trainer has step 3, and only the run has step 4.
    for to, rate in (("", 0.5), (3, 0.25), (4, 0.125)):
        for rank in processes.start(2, TRAINER, run, to, rate):
            _, out, log = processes.ended(rank)
            assert f"result: {to or None} {rate}" in out, log


@pytest.mark.long
@pytest.mark.parametrize("lost", ["last step", "run"])
def test_progress_in_the_checkpoints_of_a_trainer_is_not_abandoned(run: Path, lost: str) -> None:
    def resumed(to: str, steps: int) -> str:
        script = TRAINER.replace("max_steps=6", f"max_steps={steps}").replace('"gloo"', "None")
        code, out, log = processes.ended(processes.start(1, script, run, to, 0.5)[0])
        assert code == 0, log
        return out.split()[-2]

    assert resumed("0", 3) == "None"
    if lost == "run":
        shutil.rmtree(run)
        assert resumed("0", 6) == "3"
    else:
        (last,) = run.glob("*3")
        shutil.rmtree(last)
        assert resumed("", 6) == "3"
    assert resumed("0", 9) == "6"
