"""`ckpt.loop`: its ends, bad input, and data that has changed between two starts."""

import functools
import logging
import signal
import sys
import threading
from typing import Any, NamedTuple

import numpy as np
import processes
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import tierkeep


def warnings(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]


def batches(run, total, data):
    with tierkeep.Checkpointer(run, every=10**6) as ckpt:
        return [np.asarray(batch).tolist() for _, batch in ckpt.loop({}, total, data=data)]


def test_finish_ends_the_run_for_good_and_break_does_not(run, caplog, capsys):
    state = {"n": 0}
    for start, finishes in ((0, False), (4, True), (6, False)):
        with tierkeep.Checkpointer(run, every=4) as ckpt:
            loop = ckpt.loop(state, 20)
            assert (loop.start, state["n"], len(loop)) == (start, start, (20 - start) * (start < 6))
            for step in loop:
                state["n"] += 1
                if step == 6:
                    if finishes:
                        loop.finish()
                    break
    assert not warnings(caplog)
    assert "has ended this run at step 6" in capsys.readouterr().err


@pytest.mark.parametrize("is_next_start", [False, True])
def test_finish_marks_a_step_that_is_saved_already(run, is_next_start):
    with tierkeep.Checkpointer(run) as ckpt:
        loop = ckpt.loop({}, 9)
        for step in loop:
            ckpt.save(step, {}).wait("disk")
            break
        (ckpt.loop({}, 9) if is_next_start else loop).finish()
    with tierkeep.Checkpointer(run) as ckpt:
        assert list(ckpt.loop({}, 9)) == []


def test_total_may_grow_and_one_below_the_saved_step_trains_nothing(run, caplog):
    assert batches(run, 4, [1, 2, 3]) == [1, 2, 3, 1]
    assert batches(run, 2, [1, 2, 3]) == []
    assert batches(run, 6, [1, 2, 3]) == [2, 3]
    (text,) = warnings(caplog)
    assert "total is 2, but this run has reached step 4" in text


@pytest.mark.parametrize(("count", "saved"), [(0, None), (3, 3)])
def test_data_that_runs_out_is_an_error_and_loses_no_step(run, count, saved):
    with pytest.raises(tierkeep.InvalidError, match=f"no batch for step {count + 1} of 5"):
        batches(run, 5, iter(range(count)))
    assert tierkeep.latest_step(run) == saved


def test_resume_loads_no_skipped_row(run):
    class Counted(Dataset):
        def __len__(self):
            return 100_010

        def __getitem__(self, index):
            loaded.append(index)
            return index

    loaded = []
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(100_000, {})
    assert batches(run, 100_001, DataLoader(Counted())) == [[100_000]]
    assert batches(run, 100_002, DataLoader(Counted())) == [[100_001]]
    assert loaded == [100_000, 100_001]


def test_other_ranks_and_batch_size_continue_after_the_used_rows(run):
    def loader(replicas, size):
        return DataLoader(range(40), size, sampler=DistributedSampler(range(40), replicas, 0))

    order = list(DistributedSampler(range(40), 1, 0))
    batches(run, 3, loader(2, 2))
    assert batches(run, 5, loader(1, 3)) == [order[12:15], order[15:18]]


def test_another_data_set_begins_a_new_epoch(run, caplog):
    batches(run, 2, DataLoader(range(5)))
    assert batches(run, 3, DataLoader(range(7))) == [[0]]
    (text,) = warnings(caplog)
    assert "saved for 5 rows, and the data has 7" in text


def test_order_that_cannot_be_repeated_gets_a_warning(run, caplog):
    batches(run, 2, DataLoader(range(3), sampler=[0, 1, 2]))
    batches(run, 3, DataLoader(range(3), sampler=[2, 1, 0]))
    (text,) = warnings(caplog)
    assert "does not begin as it did" in text


@pytest.mark.parametrize("first_row", [0, 100])
@pytest.mark.parametrize("is_iterator", [False, True])
def test_stream_gets_a_warning_only_if_it_resumes_with_other_rows(
    run, caplog, first_row, is_iterator
):
    def stream(first):
        rows = range(first, first + 9)
        kind = type("Stream", (), {"__iter__": lambda _: iter(rows)})
        return (row for row in rows) if is_iterator else kind()

    assert batches(run, 3, stream(0)) == [0, 1, 2]
    assert not warnings(caplog)
    is_exact = batches(run, 5, stream(first_row)) == [3, 4]
    assert (is_exact, len(warnings(caplog))) == ((False, 1) if first_row else (True, 0))


def test_sampler_that_reshuffles_with_the_numbers_of_the_training_gets_a_warning(run, caplog):
    class Buckets:
        def __iter__(self):
            for _ in range(2):
                yield from torch.randperm(30).view(3, 10).tolist()

    for total in (5, 6):
        with tierkeep.Checkpointer(run) as ckpt:
            for _ in ckpt.loop({}, total, data=DataLoader(range(30), batch_sampler=Buckets())):
                torch.rand(3)
    (text,) = warnings(caplog)
    assert "generator of its own" in text


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [iter, lambda data: data])
def test_grain_resumes_by_its_state(run, caplog, wrap):
    import grain

    data = grain.MapDataset.range(9).shuffle(seed=1).to_iter_dataset()
    assert batches(run, 4, wrap(data)) + batches(run, 9, wrap(data)) == list(data)
    assert not warnings(caplog)


@pytest.mark.slow
@pytest.mark.parametrize("is_new_each_time", [False, True])
def test_persistent_workers_of_a_validation_loader_shift_no_numbers(run, is_new_each_time):
    def validation():
        return DataLoader(range(3), 3, shuffle=True, num_workers=1, persistent_workers=True)

    def numbers(steps):
        torch.manual_seed(0)
        loader = validation()
        for step in steps():
            if step % 2 == 0:
                loader = validation() if is_new_each_time else loader
                yield [batch.tolist() for batch in loader], torch.rand(()).item()

    found = []
    for total in (1, 2, 3, 6):
        with tierkeep.Checkpointer(run) as ckpt:
            found += numbers(functools.partial(ckpt.loop, {}, total))
    assert found == list(numbers(lambda: range(1, 7)))


def test_checkpoint_has_only_the_state_for_other_readers(run):
    state = {"w": torch.ones(2)}
    with tierkeep.Checkpointer(run) as ckpt:
        list(ckpt.loop(state, 2, data=DataLoader(range(9), shuffle=True)))
        assert ckpt.restore(state).step == 2
    assert list(tierkeep.load(run)) == ["w"]


@pytest.mark.parametrize(
    ("presses", "error", "saved"), [(1, SystemExit, 3), (2, KeyboardInterrupt, 2)]
)
def test_first_ctrl_c_saves_and_the_second_interrupts(run, presses, error, saved):
    def train():
        with tierkeep.Checkpointer(run, every=2) as ckpt:
            for step in ckpt.loop({}, 5):
                for _ in range(presses * (step == 3)):
                    signal.raise_signal(signal.SIGINT)

    with pytest.raises(error) as raised:
        train()
    assert raised.value.args == ((130,) if presses == 1 else ())
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert len(batches(run, 5, [0])) == 5 - saved


def test_named_sigint_stops_a_loop_of_steps(run):
    with tierkeep.Checkpointer(run, every=10, stop_signals=["SIGINT"]) as ckpt:
        for step in range(1, 10):
            if step == 3:
                signal.raise_signal(signal.SIGINT)
            ckpt.step(step, {})
            if ckpt.stop_requested():
                break
    assert tierkeep.latest_step(run) == 3


@pytest.mark.parametrize("first_line", [0, 1, 2])
def test_notebook_cell_continues_when_it_runs_again(run, monkeypatch, first_line):
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    cell = [
        "ckpt = tierkeep.Checkpointer(run, every=100)",
        "loop = ckpt.loop(state, 5, data=loader)",
        "for step, batch in loop:",
        "    state['rows'].append(int(batch))",
        "    if step == 2: signal.raise_signal(signal.SIGINT)",
    ]
    state = {"rows": []}
    names = {**globals(), "run": run, "state": state, "loader": DataLoader(range(5), shuffle=True)}
    with pytest.raises(KeyboardInterrupt, match="step 2 is saved"):
        exec("\n".join(cell), names)
    exec("\n".join(cell[first_line:]), names)
    names["ckpt"].close()
    assert sorted(tierkeep.load(run)["rows"]) == [0, 1, 2, 3, 4]


def test_loop_that_was_left_in_a_step_does_not_go_on(run):
    with tierkeep.Checkpointer(run) as ckpt:
        loop = ckpt.loop({}, 5)
        next(iter(loop))
        with pytest.raises(tierkeep.InvalidError, match="left in step 1"):
            list(loop)


def test_loop_in_a_thread_trains_and_warns_once_of_signals(run, caplog):
    thread = threading.Thread(target=batches, args=(run, 3, [1]))
    thread.start()
    thread.join()
    assert tierkeep.latest_step(run) == 3
    (text,) = warnings(caplog)
    assert "only the main thread" in text


def test_stop_of_a_loop_in_a_thread_ends_the_process(run):
    script = """
        import os, sys, threading, time, tierkeep
        def train():
            for step in loop:
                if step == 3:
                    os.kill(os.getpid(), 15)
                time.sleep(0.01)
        loop = tierkeep.Checkpointer(sys.argv[1], every=10**6).loop({}, 10**6)
        thread = threading.Thread(target=train)
        thread.start()
        while thread.is_alive():  # Python misses a signal that comes just before a wait begins.
            thread.join(0.1)
    """
    assert processes.ended(processes.python(script, run))[0] == 143
    assert tierkeep.latest_step(run) >= 3


@pytest.mark.slow
def test_two_ranks_stop_long_before_the_next_save(run):
    script = """
        import signal, sys, time, torch.distributed as dist, tierkeep
        dist.init_process_group("gloo")
        with tierkeep.Checkpointer(sys.argv[1], every=500) as ckpt:
            for step in ckpt.loop({}, 2000):
                dist.barrier()
                time.sleep(0.03)
                if (step, ckpt.rank) == (12, 1):
                    signal.raise_signal(signal.SIGTERM)
    """
    assert [processes.ended(one)[0] for one in processes.start(2, script, run)] == [143, 143]
    assert 12 <= tierkeep.latest_step(run) < 500


class Frozen(NamedTuple):
    weights: Any


def test_jax_script_that_bypasses_loop_state_is_noticed(run, caplog):
    import jax

    state = Frozen(jax.numpy.ones(2))
    with tierkeep.Checkpointer(run) as ckpt:
        for step in ckpt.loop(state, 3):
            state = Frozen(state.weights + 1) if step > 1 else state
        (text,) = warnings(caplog)
        assert "step 2 is saved with the JAX arrays from before the loop" in text
    with tierkeep.Checkpointer(run) as ckpt:
        loop = ckpt.loop(state, 4)
        with pytest.raises(tierkeep.InvalidError, match="without reading it"):
            loop.state = Frozen(state.weights + 1)


def test_jax_stage_that_gets_the_first_state_again_continues_the_last_one(run):
    import jax

    for totals in ([2], [2, 3], [2, 5]):
        state = Frozen(jax.numpy.zeros(1))
        with tierkeep.Checkpointer(run) as ckpt:
            for total in totals:
                for _ in (loop := ckpt.loop(state, total)):
                    loop.state = Frozen(loop.state.weights + 1)
        assert loop.state.weights.item() == total


@pytest.mark.parametrize("assigns", [True, False])
def test_jax_agent_that_only_collects_experience_at_first_gets_no_warning(run, caplog, assigns):
    import jax

    state = {"w": jax.numpy.ones((3, 2)), "b": jax.numpy.ones(2), "key": jax.random.key(0)}
    state["buffer"] = torch.zeros(7)
    with tierkeep.Checkpointer(run) as ckpt:
        for step in (loop := ckpt.loop(state, 6)):
            action = jax.numpy.ones(3) @ state["w"] + state["b"]
            state["buffer"][step] = float(action[0])
            if step > 4:
                state["b"] += action
            if assigns:
                loop.state = dict(state)
    assert not warnings(caplog)


@pytest.mark.parametrize(("read_only", "newest"), [("false", 2), ("0", 2), ("true", None)])
def test_read_only_as_text_is_parsed(run, read_only, newest):
    with tierkeep.Checkpointer(run) as ckpt:
        assert list(ckpt.loop({}, 2, read_only=read_only)) == [1, 2]
    assert tierkeep.latest_step(run) == newest


@pytest.mark.parametrize(
    ("name", "advice"),
    [("every", "Checkpointer"), ("steps", "total"), ("loader", "data="), ("x", "accumulate")],
)
def test_unknown_argument_is_named_with_its_right_place(run, name, advice):
    message = rf"^loop\(\) .*'{name}'.*{advice}"
    with tierkeep.Checkpointer(run) as ckpt, pytest.raises(TypeError, match=message):
        ckpt.loop({}, 2, **{name: 2})


@pytest.mark.parametrize(("given", "stored"), [({"loss": 3}, {"loss": 3}), (3, {"metrics": 3})])
def test_report_takes_metrics_as_save_does(run, given, stored):
    with tierkeep.Checkpointer(run) as ckpt:
        loop = ckpt.loop({}, 1)
        for _ in loop:
            loop.report(metrics=given)
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.loop({}, 1).restored.meta["metrics"] == stored
