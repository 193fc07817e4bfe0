"""How a training ends: at a signal, or after its last step."""

from __future__ import annotations

import itertools
import os
import signal
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from processes import ended, python, start

import tierkeep
from tierkeep._run import _after_stop, _stop

STATE = {"x": torch.arange(1000), "n": 1}


def test_stop_is_requested_by_sigterm(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tierkeep._run._saver._ABORT_SECONDS", 0.2)
    seen: list[int] = []
    signal.signal(signal.SIGTERM, lambda *_: seen.append(1))
    with tierkeep.Checkpointer(run, disk_every=1000) as ckpt:
        assert not ckpt.stop_requested()
        ckpt.save(1, STATE)
        assert not ckpt.stop_requested()
        for _ in range(2):
            # Twice at once: a launcher passed it on that had sent it to the group.
            os.kill(os.getpid(), signal.SIGTERM)
        assert ckpt.stop_requested()
        assert seen == [1, 1]
        save = ckpt.save(2, STATE)
        assert save.is_due_for_disk
        assert ckpt.stop_requested()
    assert save.progress().disk
    with tierkeep.Checkpointer(run.with_name("two"), every=5, rank=0, world_size=2) as ckpt:
        assert not ckpt.stop_requested()  # Nobody to agree with yet.
        ckpt.restore({})
        steps = [step for step in range(12) if ckpt.step(step, {}) and ckpt.stop_requested()]
        assert steps == [10]
        ckpt._saver.abort()


def test_signal_between_a_step_and_the_stop_check_loses_no_step(run: Path) -> None:
    with tierkeep.Checkpointer(run, every=100) as ckpt:
        ckpt.restore({"step": 0})
        for step in range(1, 100):
            ckpt.step(step, {"step": step})
            if step == 7:
                os.kill(os.getpid(), signal.SIGTERM)  # As during an evaluation.
            if ckpt.stop_requested():
                break
    assert (step, tierkeep.load(run)) == (8, {"step": 8})


@pytest.mark.parametrize("signalled_at", [3, 13])
def test_a_loop_that_is_asked_to_stop_loses_no_step(run: Path, signalled_at: int) -> None:
    """The loop of the manual, with a signal between two saves, the first one included."""
    state = {"step": 0}
    with tierkeep.Checkpointer(run, every=10, disk_every=1000, busy="skip") as ckpt:
        assert ckpt.restore(state) is None
        for step in range(1, 100):
            state["step"] = step
            if step == signalled_at:
                os.kill(os.getpid(), signal.SIGTERM)
            ckpt.step(step, state)
            if ckpt.stop_requested():
                break
    assert step == signalled_at
    assert tierkeep.load(run) == {"step": step}


def test_final_save_is_not_taken_between_optimizer_steps(run: Path) -> None:
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with tierkeep.Checkpointer(run, every=8) as ckpt:
        ckpt.restore({"model": model, "optimizer": optimizer})
        for step in range(1, 100):
            model(torch.ones(3)).sum().backward()
            if step % 4 == 0:
                optimizer.step()
                optimizer.zero_grad()
            if step == 18:
                os.kill(os.getpid(), signal.SIGTERM)
            ckpt.step(step, {"model": model, "optimizer": optimizer})
            if ckpt.stop_requested():
                break
        ckpt.wait_all()
        assert (step, ckpt.latest_step()) == (20, 20)


WITH_WORKERS = """
import multiprocessing, os, subprocess, sys, time, torch, tierkeep
from torchdata.stateful_dataloader import StatefulDataLoader

if __name__ == "__main__":
    run, method, kind, name, asks = sys.argv[1:]
    os.setpgid(0, 0)
    context = multiprocessing.get_context(method)
    make = StatefulDataLoader if kind == "stateful" else torch.utils.data.DataLoader
    with tierkeep.Checkpointer(run, every=1000) as ckpt:
        ckpt.restore({})
        # A batch is larger than a pipe, and the workers are still there when the script ends.
        rows = ["x" * 100_000] * 50
        batches = iter(make(rows, num_workers=1, multiprocessing_context=context))
        for step in range(1, 5):
            if step == 2:
                subprocess.run(["sh", "-c", f"kill -s {name} 0"])  # The whole process group.
            for _ in range(10):
                next(batches)
            ckpt.step(step, {})
            if asks == "True" and ckpt.stop_requested():
                break
    other = context.Process(target=subprocess.call, args=[["sh", "-c", "kill $PPID"]])
    other.start()
    other.join()
    print(tierkeep.latest_step(run), other.exitcode)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "kind", "name", "asks"),
    [
        ("fork", "plain", "TERM", True),
        ("fork", "stateful", "TERM", True),
        ("fork", "plain", "USR1", True),
        ("fork", "plain", "TERM", False),
        ("forkserver", "plain", "TERM", True),
        pytest.param("forkserver", "plain", "TERM", False, marks=pytest.mark.long),
        pytest.param("spawn", "stateful", "TERM", True, marks=pytest.mark.long),
    ],
)
def test_loader_workers_live_as_long_as_their_trainer(run, tmp_path, method, kind, name, asks):
    (script := tmp_path / "train.py").write_text(WITH_WORKERS)
    # This also waits for the workers, which have the same output.
    code, out, err = ended(python(script, run, method, kind, name, asks))
    assert (code, out) == ((0, "2 -15\n") if asks else (-signal.SIGTERM, "")), err
    assert "Traceback" not in err


def stopped_loop(ckpt, body: str, stride: int, signalled_in: int) -> int:
    """Runs the calls of `body` in a loop until it stops. Returns the number of trained steps."""
    found = ckpt.restore({"step": 0})
    step = found.step if found else 0
    for turn, call in itertools.product(range(1, 100), body.split()):
        if call == "train":
            step += stride
            if turn == signalled_in:
                os.kill(os.getpid(), signal.SIGTERM)
        elif call == "step":
            ckpt.step(step, {"step": step})
        elif call == "save" and turn % 4 == 0:
            ckpt.save(step, {"step": step})
        elif (
            call == "check" or (call == "rare_check" and turn % 3 == 0)
        ) and ckpt.stop_requested():
            break
    return step


@pytest.mark.parametrize("stride", [1, 2, 5])
@pytest.mark.parametrize("check", ["check", "rare_check"])
@pytest.mark.parametrize("saving", ["step", "save"])
def test_stopped_loop_saves_its_real_step_in_any_order_of_calls(run, saving, check, stride, caplog):
    for calls in itertools.permutations(["train", saving, check]):
        _stop.forget()
        with tierkeep.Checkpointer(run, every=100) as ckpt:
            step = stopped_loop(ckpt, " ".join(calls), stride, signalled_in=6)
            ckpt.save(step, {"step": step})
        assert (tierkeep.latest_step(run), tierkeep.load(run)) == (step, {"step": step}), calls
        assert "stopped at step" not in caplog.text, calls


@pytest.mark.parametrize(
    ("body", "left", "stride"),
    [
        ("train step check", 1, 5),
        *itertools.product(
            ["train step check", "check train step", "train step rare_check"], [2], [1, 5]
        ),
    ],
)
def test_final_save_after_a_stop_does_not_skip_the_remaining_steps(run, body, left, stride, caplog):
    for _start in range(2):
        _stop.forget()
        with tierkeep.Checkpointer(run, every=1) as ckpt:
            step = stopped_loop(ckpt, body, stride, signalled_in=6)
            assert ckpt.save(step + left * stride, {"step": step}).step == step
        assert tierkeep.latest_step(run) == step
        assert f"training has stopped at step {step}," in caplog.text


def test_stopped_loop_may_save_the_same_state_as_the_next_step(run, caplog):
    with tierkeep.Checkpointer(run, every=1) as ckpt:
        step = stopped_loop(ckpt, "train step check", 1, signalled_in=6)
        ckpt.save(step + 1, {"step": step})
    assert tierkeep.latest_step(run) == step + 1
    assert f"saves the same weights as step {step + 1}" in caplog.text


def test_save_at_a_stop_is_stored_in_a_resumed_loop_that_rarely_calls_step(run, caplog):
    for first, last in ((1, 18), (19, 27)):
        _stop.forget()
        with tierkeep.Checkpointer(run) as ckpt:
            ckpt.restore({})
            for step in range(first, 100):
                if step == last:
                    signal.raise_signal(signal.SIGTERM)
                if step % 10 == 0:
                    ckpt.step(step, {})
                if ckpt.stop_requested():
                    ckpt.save(step, {}).wait("disk")
                    break
        assert tierkeep.latest_step(run) == last
    assert not caplog.messages


CHANGES = {
    "nothing": lambda state: None,
    "random numbers": lambda state: torch.rand(1),
    "weight": lambda state: state["model"].weight.data[1, 2].add_(1),
    "integer": lambda state: state["seen"][-1].add_(1),
    "plain value": lambda state: state.update(epoch=1),
    "long list": lambda state: state["order"].reverse(),
}


@pytest.mark.parametrize("change", CHANGES)
def test_save_after_a_stop_is_stored_if_a_tensor_has_changed(run, change):
    model = torch.nn.Linear(3, 2)
    state = {"model": model, "optimizer": torch.optim.Adam(model.parameters()), "epoch": 0}
    state |= {"rng": tierkeep.Rng(), "seen": torch.arange(9), "order": list(range(50_000))}
    expected = 100 if change in ("weight", "integer") else 1
    with tierkeep.Checkpointer(run, every=10, capture="overlap") as ckpt:
        ckpt.guard(state["optimizer"])
        ckpt.restore(state)
        assert not ckpt.stop_requested()
        model(torch.rand(3)).sum().backward()
        state["optimizer"].step()
        signal.raise_signal(signal.SIGTERM)
        ckpt.step(1, state).staged()
        assert ckpt.stop_requested()
        CHANGES[change](state)
        generator = torch.get_rng_state()
        assert ckpt.save(100, state).wait("disk").step == expected
        assert torch.equal(torch.get_rng_state(), generator)
    assert tierkeep.latest_step(run) == expected


@pytest.mark.parametrize("event", [None, 0, 1, "late"])
def test_ranks_agree_on_a_save_after_a_stop(run, event, monkeypatch):
    """`event`: the rank whose state changes, or each rank comes after the other's wait."""
    options = {"world_size": 3, "ranks": [0, 1], "attempt_id": uuid.uuid4().hex}
    ckpts = [tierkeep.Checkpointer(run, rank=n, replicated=["w"], **options) for n in range(3)]
    states = [{"w": torch.ones(4), "own": torch.ones(4)} for _ in ckpts]
    for ckpt in ckpts:
        ckpt.restore(states[ckpt.rank])
        ckpt.stop_requested()
    signal.raise_signal(signal.SIGTERM)
    for step, ckpt in itertools.product((1, 2, 3), ckpts):
        ckpt.step(step, states[ckpt.rank])
        assert ckpt.stop_requested() == (step == 3)
    if event == "late":
        monkeypatch.setattr(_after_stop, "_WAIT_SECONDS", 0)
    elif event is not None:
        states[event]["own"] += 1
    with ThreadPoolExecutor(1 if event == "late" else 3) as threads:
        steps = set(threads.map(lambda ckpt: ckpt.save(100, states[ckpt.rank]).step, ckpts))
    for ckpt in ckpts:
        ckpt.close()
    assert steps == {tierkeep.latest_step(run)} == {3 if event is None else 100}


IN_A_GROUP = """
    import signal, sys, torch, tierkeep
    import torch.distributed as dist

    dist.init_process_group("gloo")
    for changed in (1, None):
        state = {"w": torch.ones(4)}
        with tierkeep.Checkpointer(f"{sys.argv[1]}/{changed}") as ckpt:
            ckpt.restore(state)
            ckpt.stop_requested()
            signal.raise_signal(signal.SIGUSR1)
            for step in range(1, 100):
                dist.barrier()
                ckpt.step(step, state)
                if ckpt.stop_requested():
                    break
            state["w"] += ckpt.rank == changed
            print(ckpt.save(100, state).wait("disk").step == 100)
"""


def test_ranks_of_a_process_group_agree_on_a_save_after_a_stop(run):
    results = [ended(rank) for rank in start(2, IN_A_GROUP, run)]
    assert [result[:2] for result in results] == [(0, "True\nFalse\n")] * 2, results
    assert not any(run.glob("*/_ranks"))
