"""A job takes over from a frozen one, never from a live one. Each RAM tier stands for a node."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from polling import until
from shared_memory import RAM_PARENT

import tierkeep

RANK = """
import logging, sys, numpy, tierkeep
logging.basicConfig(stream=sys.stdout, format="log: %(message)s")
state = {"w": numpy.zeros(100_000)}
waits = {} if sys.argv[2] == "None" else {"lock_wait_s": float(sys.argv[2])}
every = {"object_every" if "://" in sys.argv[1] else "disk_every": 2}
ckpt = tierkeep.Checkpointer(sys.argv[1], timeouts_s=waits, **every)
def save(step, level):
    state["w"][:] = step
    ckpt.save(step, state).wait(level)
    return step
def restore(**how):
    ckpt.restore(state, **how)
    return int(state["w"].mean())
for line in sys.stdin:
    try:
        print(eval(line))
    except tierkeep.FencedError as error:
        print("fenced:", error)
"""


class Trainer(subprocess.Popen[str]):
    log = ""

    def ask(self, expression: str) -> str:
        print(expression, file=self.stdin, flush=True)
        return self.answer()

    def answer(self) -> str:
        assert self.stdout is not None
        while (line := self.stdout.readline()).startswith("log: "):
            self.log += line
        return line.strip()

    def freeze(self) -> None:
        self.send_signal(signal.SIGSTOP)
        os.waitpid(self.pid, os.WUNTRACED)

    def __str__(self) -> str:
        return f"process {self.pid} on host {socket.gethostname()}"


@pytest.fixture
def start(run: Path) -> Iterator[Callable[..., Trainer]]:
    with tempfile.TemporaryDirectory(dir=RAM_PARENT) as memory, ExitStack() as stack:

        def start(
            node: str, wait: float | None = 0, agent: str = "off", scheme: str = ""
        ) -> Trainer:
            env = os.environ | {"TIERKEEP_RAM_DIR": f"{memory}/{node}", "TIERKEEP_AGENT": agent}
            env["TIERKEEP_STATE_DIR"] = f"{memory}/state"
            command = [sys.executable, "-uc", RANK, f"{scheme}{run}", str(wait)]
            pipe = subprocess.PIPE
            trainer = Trainer(command, env=env, stdin=pipe, stdout=pipe, text=True)
            stack.callback(stack.enter_context(trainer).kill)
            return trainer

        yield start


def set_lease(run: Path, seconds: int) -> None:
    lock = run / "_locks/rank-000000"
    lock.write_text(lock.read_text().replace('"seconds":20', f'"seconds":{seconds}'))


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "calls", [[], ["restore(step=2, rollback=True)", "save(4, 'disk')"]], ids=["closes", "saves"]
)
def test_frozen_job_is_replaced_and_destroys_nothing_when_it_wakes_up(
    run: Path, start: Callable[..., Trainer], calls: list[str]
) -> None:
    old, new, third = start("a"), start("b"), start("b")
    assert old.ask("restore(), save(2, 'disk')") == "(0, 2)"
    old.freeze()
    set_lease(run, 1)
    assert new.ask("restore(), save(3, 'ram')") == "(2, 3)"
    assert f"locked by {old}: waiting up to 1 s" in new.log and f"from {old}" in new.log
    assert len(list(run.glob("_locks/start-*"))) == 1
    slot = run / "_overflow/0_new.slot"  # Where the new job saves if its memory is short.
    slot.parent.mkdir()
    slot.touch()
    old.send_signal(signal.SIGCONT)
    for call in calls:
        assert f"has taken over this run ({new})" in old.ask(call)
    assert old.ask("ckpt.close()") == "None"
    assert slot.exists()
    new.kill()
    new.wait()
    assert third.ask("restore()") == "3"


@pytest.mark.slow
def test_silence_before_the_restart_counts_towards_the_lease(
    run: Path, start: Callable[..., Trainer]
) -> None:
    old, new = start("a"), start("b")
    assert old.ask("restore(), save(2, 'disk')") == "(0, 2)"
    old.freeze()
    set_lease(run, 8)
    lock = run / "_locks/rank-000000"
    os.utime(lock, (0, lock.stat().st_mtime - 60))
    assert new.ask("restore()") == "2"
    assert re.search("waiting up to [012] s for its lease", new.log)


@pytest.mark.slow
def test_holder_that_may_still_write_is_not_displaced(
    run: Path, start: Callable[..., Trainer]
) -> None:
    old, elsewhere, beside = start("a"), start("b"), start("a", 0.2)
    assert old.ask("restore()") == "0"
    assert f"owned by live {old}" in elsewhere.ask("restore()")
    old.freeze()
    set_lease(run, 0)
    assert f"owned by live {old}" in beside.ask("restore()")
    (run / "_locks/rank-000000").write_text(f"{old.pid}\n")  # As earlier releases do.
    assert f"owned by live process {old.pid}" in elsewhere.ask("restore()")
    old.send_signal(signal.SIGCONT)
    assert old.ask("save(2, 'disk')") == "2"


@pytest.mark.slow
def test_bucket_alone_protects_a_live_job_and_fences_a_frozen_one(run, start):
    old, new = (start(node, scheme="file://") for node in "ab")
    assert old.ask("restore(), save(2, 'object')") == "(0, 2)"
    until(lambda: list(run.glob("attempts/*.live")))
    assert f"live job whose leader is on node {socket.gethostname()}" in new.ask("restore()")
    assert old.ask("save(4, 'object')") == "4"
    old.freeze()
    assert new.ask("restore()") == "4"
    old.send_signal(signal.SIGCONT)
    assert old.ask("save(8, 'object')").startswith("fenced:")
    assert new.ask("save(6, 'object'), ckpt.close()") == "(6, None)"
    assert not list(run.glob("0*8"))
    until(lambda: not list(run.glob("attempts/*.live")))


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("node", ["a", "b"])
@pytest.mark.parametrize("scheme", ["", "file://"])
def test_replacement_logs_its_wait_and_resumes_from_the_last_step(run, start, scheme, node):
    old = start("a", scheme=scheme)
    new = start(node, wait=None, scheme=scheme)
    assert old.ask("restore()") == "0"
    if scheme:
        until(lambda: list(run.glob("attempts/*.live")))
    print("restore()", file=new.stdin, flush=True)
    assert "60 s for it to end" in new.stdout.readline()
    assert old.ask("save(2, 'ram'), ckpt.close()") == "(2, None)"
    assert new.answer() == "2"  # It may log a wait for each of the old job's locks.


@pytest.mark.long
def test_replacement_logs_its_wait_at_an_agent(start, agent):
    old = start("a", agent=str(agent.socket))
    new = start("a", wait=None, agent=str(agent.socket))
    assert old.ask("restore(), save(2, 'ram')") == "(0, 2)"
    print("restore()", file=new.stdin, flush=True)
    assert "that job gets 60 s to end" in new.stdout.readline()
    old.kill()
    assert new.ask("None") == "2"


def test_other_ranks_get_the_error_of_a_leader_whose_rank_is_taken(run, start):
    live = start("a")
    assert live.ask("restore()") == "0"
    waits = {"lock_wait_s": 0, "attempt_wait_s": 20}
    for rank in range(2):
        ckpt = tierkeep.Checkpointer(
            run, rank=rank, world_size=2, attempt_id="ab" * 16, agent=False, timeouts_s=waits
        )
        with ckpt, pytest.raises(tierkeep.FencedError, match=str(live)):
            ckpt.restore({"count": 0})


@pytest.mark.long
def test_job_with_its_own_agents_keeps_its_folder_until_its_trainer_ends(start):
    live, second = start("a", agent="job"), start("b", agent="job")
    assert live.ask("restore(), save(2, 'disk')") == "(0, 2)"
    assert f"on host {socket.gethostname()}" in second.ask("restore()")
    assert live.ask("save(4, 'disk')") == "4"
    live.kill()
    third = start("c", 10, agent="job")
    assert third.ask("restore(), ckpt.close()") == "(4, None)"
    second.ask("ckpt.close()")
    assert start("a", 10, agent="job").ask("restore(), ckpt.close()") == "(4, None)"
