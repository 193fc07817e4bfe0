"""What `ls`, `gc`, `rm` and `export` make of the runs that loops have saved."""

import contextlib
import json
import os
import pty
import subprocess
import sys

import pytest
import torch
from agents import COMMAND

import tierkeep

BEST = {"keep_best": 1, "metric": "loss", "mode": "min"}


class Pruned(Exception):
    pass


def command(*words, **how):
    return subprocess.run([COMMAND, *map(str, words)], capture_output=True, text=True, **how)


def new_state(lr=0.1):
    model = torch.nn.ParameterDict({"w": torch.zeros(1)})
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr)}


def trial(run, lr, end=None):
    """Its loss is its rate."""
    with (
        contextlib.suppress(Pruned),
        tierkeep.Checkpointer(run, keep_every=1, every=1, **BEST) as ckpt,
    ):
        for step in (loop := ckpt.loop(new_state(lr), 4)):
            if step == 2:
                loop.report(loss=lr)
                if end == "pruned":
                    raise Pruned


@pytest.fixture
def sweep(tmp_path, ram):
    for name, lr in [("a", 0.3), ("b", 0.1), ("c", 0.2)]:
        trial(tmp_path / "sweep" / name, lr, "pruned" if name == "c" else None)
    (tmp_path / "sweep/notes.txt").touch()
    return tmp_path / "sweep"


def steps(sweep):
    runs = sorted(path for path in sweep.iterdir() if path.is_dir())
    return {run.name: [info.step for info in tierkeep.steps(run)] for run in runs}


STOPPED = """
import os, sys, tierkeep
with tierkeep.Checkpointer(sys.argv[1]) as ckpt:
    for step in ckpt.loop({"n": 0}, 10**6):
        step == 2 and os.kill(os.getpid(), 15)
"""


def test_ls_has_each_trials_end_its_score_and_its_own_settings(sweep):
    assert subprocess.run([sys.executable, "-c", STOPPED, sweep / "d"]).returncode == 143
    runs = json.loads(command("ls", sweep, "--json").stdout)["runs"]
    assert [run["state"] for run in runs] == ["finished", "finished", "failed", "stopped"]
    for run, lr in zip(runs, (0.3, 0.1, 0.2), strict=False):
        assert (run["best"]["value"], list(run["settings"].values())) == (lr, [lr])
    assert "lr=0.3" in command("ls", sweep).stdout
    with tierkeep.Checkpointer(sweep / "c") as ckpt:
        assert ckpt.latest_step() == 1


@pytest.mark.parametrize(
    ("words", "left"),
    [
        (["gc", "--keep-last=1", "--keep-every=0"], {"a": [2, 4], "b": [2, 4]}),
        (
            ["gc", "--keep-last=1", "--keep-every=0", "--keep-runs=1"],
            {"a": [2, 4], "b": [1, 2, 3, 4]},
        ),
        (["rm", "--keep-runs=2"], {"a": None, "b": [1, 2, 3, 4]}),
        (["rm"], {"a": None, "b": None}),
    ],
)
def test_folder_of_runs_loses_only_what_was_listed_and_confirmed(sweep, words, left):
    with tierkeep.Checkpointer(sweep / "live", keep_last=9) as live:
        for step in (1, 2, 3):
            live.save(step, {"n": step}).wait("disk")
        before = steps(sweep)
        listed = command(*words, sweep, stdin=subprocess.DEVNULL)
        assert (listed.returncode, steps(sweep)) == (2, before)
        assert "a (finished):\nwould" in listed.stdout
        assert "live stays as it is, because it is running" in listed.stderr
        for answer in (b"n\n", b"y\n"):
            assert steps(sweep) == before
            ours, theirs = pty.openpty()
            os.write(ours, answer)
            arguments = [COMMAND, *words, sweep]
            subprocess.run(arguments, stdin=theirs, stderr=theirs, start_new_session=True)
            os.close(ours)
            os.close(theirs)
        assert {name: steps(sweep).get(name) for name in (*left, "live")} == left | {
            "live": [1, 2, 3]
        }
    assert (sweep / "notes.txt").exists()


def test_script_removes_a_folder_of_runs_only_with_keep_runs(sweep):
    before = steps(sweep)
    command("rm", sweep, "--yes")
    assert steps(sweep) == before
    assert command("rm", sweep, "--yes", "--keep-runs=0").returncode == 0
    assert not (sweep / "a").exists() and not (sweep / "b").exists()


def exported_weight(run, *options):
    to = run.with_name("exported.pt")
    to.unlink(missing_ok=True)
    done = command("export", run, "--prefix=model", "--to", to, *options)
    return torch.load(to)["w"].item() if done.returncode == 0 else done.stderr


def count(run, total, losses=(), keep_epochs=None, **options):
    """The weight is the step."""
    state = new_state()
    with tierkeep.Checkpointer(run, **options) as ckpt:
        for step, _ in (loop := ckpt.loop(state, total, range(4), keep_epochs=keep_epochs)):
            state["model"]["w"].data += 1
            if step in losses:
                loop.report(loss=losses[step])
            if losses:
                ckpt.wait_all()  # The disk may skip a step otherwise.


def test_export_takes_the_best_step(run):
    count(run, 4)
    assert "no best step" in exported_weight(run, "--step=best")
    count(run, 9, {5: 0.5, 6: 0.1, 8: 0.3}, **BEST)
    assert exported_weight(run, "--step=best") == 6


def test_mean_has_no_step_that_only_the_clock_or_an_old_best_value_has_kept(run):
    count(run, 6, every="auto")
    assert "of a regular series" in exported_weight(run, "--average-last=2")
    count(run, 12, {7: 0.1, 9: 0.5, 11: 0.5}, every=100, keep_last=2, **BEST)
    assert exported_weight(run, "--average-last=2") == 11.5
    assert "of a regular series" in exported_weight(run, "--average-last=3")


def test_last_epochs_are_kept_and_averaged(run):
    for total in (10, 20):
        count(run, total, keep_epochs=3, every=1)
    assert {info.step for info in tierkeep.steps(run)} - {17, 18, 19} == {12, 16, 20}
    assert exported_weight(run, "--average-last=3") == 16
