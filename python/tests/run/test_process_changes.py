"""Signal handlers, hooks and patches end with the last Checkpointer that needs them."""

import contextlib
import random
import signal
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.process import BaseProcess

import pytest
import torch
from processes import ended, python
from seeds import SEED

import tierkeep
from tierkeep._base import _changes


def snapshot(*owners):
    found = {number: signal.getsignal(number) for number in signal.valid_signals()}
    found["blocked"] = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    for owner in (*owners, BaseProcess, torch.nn.Module, torch.optim.Optimizer):
        for name, value in vars(owner).items():
            found[id(owner), name] = (
                dict(value) if name.endswith("_hooks") and isinstance(value, dict) else id(value)
            )
    return found


def test_process_is_as_before_after_the_last_close(run, monkeypatch):
    monkeypatch.setattr(_changes, "_by_pid", {})  # Other tests leave Checkpointers open.
    signal.signal(signal.SIGTERM, lambda *_: None)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters())
    state = {"model": model, "optimizer": optimizer}
    before = snapshot(model, optimizer)
    chance = random.Random(SEED)
    endings = ["close", "exception", "dropped"]
    for last in endings:
        ckpts = [tierkeep.Checkpointer(run / f"{last}-{n}", capture="overlap") for n in range(2)]
        for ckpt in ckpts:
            ckpt.guard(optimizer)
            ckpt.restore(state)
            optimizer.step()
            ckpt.step(1, state).wait("disk")
            ckpt.stop_requested()
        chance.shuffle(ckpts)
        for ending in (chance.choice(endings), last):
            now = snapshot()
            for key in (signal.SIGTERM, signal.SIGUSR1, (id(BaseProcess), "start")):
                assert now[key] != before[key]
            ckpt = ckpts.pop()
            if ending == "close":
                ckpt.close()
                assert not ckpt.stop_requested()
            elif ending == "exception":
                with contextlib.suppress(KeyError), ckpt:
                    raise KeyError
            del ckpt
        assert snapshot(model, optimizer) == before


def test_script_may_close_in_a_hook_of_its_optimizer(run):
    optimizer = torch.optim.SGD(torch.nn.Linear(2, 1).parameters())
    ckpt = tierkeep.Checkpointer(run)
    optimizer.register_step_post_hook(lambda *_: ckpt.close())
    ckpt.restore({"optimizer": optimizer})
    optimizer.step()


def test_handler_on_top_of_ours_stays_and_a_later_checkpointer_calls_it(run):
    seen = []
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({})
        ckpt.stop_requested()
        ours = signal.signal(signal.SIGTERM, lambda *args: seen.append(ours(*args)))
    signal.raise_signal(signal.SIGTERM)
    with tierkeep.Checkpointer(run) as ckpt:
        assert not ckpt.stop_requested()
        signal.raise_signal(signal.SIGTERM)
        assert ckpt.stop_requested()
    assert len(seen) == 2


def test_any_checkpointer_installs_the_handlers_for_another_thread(run):
    tierkeep.Checkpointer(run).stop_requested()
    with tierkeep.Checkpointer(run) as ckpt, ThreadPoolExecutor(1) as thread:
        assert not thread.submit(ckpt.stop_requested).result()
        signal.raise_signal(signal.SIGUSR1)
        assert thread.submit(ckpt.stop_requested).result()


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "ending",
    [
        "ckpt.close()",
        "ThreadPoolExecutor().submit(ckpt.close).result()",
        "send(SIGUSR1); ckpt.close(); send(SIGUSR1); assert ckpt.stop_requested()",
        "send(SIGTERM); ckpt.close(); send(SIGTERM); _stop._ONE_REQUEST_SECONDS = 0",
    ],
)
def test_sigterm_after_close_ends_the_process_unless_it_repeats_the_stop(run, ending):
    script = f"""
        import sys, tierkeep
        from concurrent.futures import ThreadPoolExecutor
        from signal import SIGTERM, SIGUSR1, raise_signal as send
        from tierkeep._run import _stop
        _stop._ONE_REQUEST_SECONDS = 600
        reader = tierkeep.Checkpointer(sys.argv[1])
        ckpt = tierkeep.Checkpointer(sys.argv[1])
        ckpt.restore({{}})
        ckpt.stop_requested()
        {ending}
        print("closed", flush=True)
        send(SIGTERM)
    """
    assert ended(python(script, run)) == (-signal.SIGTERM, "closed\n", "")


POOL = """
import multiprocessing, sys, time, tierkeep
from tierkeep._run import _pool

run, way = sys.argv[1:]
context = multiprocessing.get_context("fork")
training, stopped, kept = context.Event(), context.Event(), []
if way == "interrupted":  # The grace period lasts until the last step is saved.
    _pool.time = type("Clock", (), {"sleep": lambda _: stopped.wait()})
else:
    _pool._GRACE_SECONDS = 0 if way == "kept" else 3600

def task():
    ckpt = tierkeep.Checkpointer(run)
    ckpt.restore({})
    ckpt.stop_requested()
    training.set()
    while way == "interrupted" and not ckpt.stop_requested():
        time.sleep(0.01)
    ckpt.save(7, {"data": bytes(1 << 20)})
    stopped.set()
    if way in ("kept", "joined"):
        kept.append(ckpt)
    elif way != "dropped":
        ckpt.close()

parent = tierkeep.Checkpointer(run + "-parent")
parent.stop_requested()  # The worker inherits these handlers.
with context.Pool(1) as pool:
    result = pool.apply_async(task)
    training.wait() if way == "interrupted" else result.get()
    if way == "joined":
        pool.close()
        pool.join()
"""


@pytest.mark.slow
@pytest.mark.parametrize("way", ["closed", "dropped", "kept", "joined", "interrupted"])
def test_pool_ends_with_the_last_step_on_disk(run, tmp_path, way):
    (script := tmp_path / "sweep.py").write_text(POOL)
    code, _, err = ended(python(script, run, way))
    assert code == 0 and "Traceback" not in err, err
    assert any(run.glob("*07/*/CHECKPOINT.json"))
