"""Containers that are started again in their pods: new processes with the same environment, each by
itself, beside ranks that live on. Nothing but that environment says which rank they are, and no
process group carries an id of the start.
"""

from __future__ import annotations

import json
import re
import select
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from agents import Agent
from processes import ended, python

pytestmark = pytest.mark.slow

RANKS = 3

# A step for each line that it reads; a save counts when all ranks have it in RAM.
SCRIPT = """
    import json, sys
    import numpy as np
    import tierkeep

    def emit(**words):
        print(json.dumps(words), flush=True)

    run, wait = sys.argv[1], float(sys.argv[2])
    ckpt = tierkeep.Checkpointer(run, disk_every=10**6, timeouts_s={"attempt_wait_s": wait})
    state = {"x": np.zeros(100_000)}
    print("restoring", file=sys.stderr, flush=True)
    try:
        found = ckpt.restore(state)
        step, tier = (found.step, found.tier) if found else (0, None)
        emit(step=step, tier=tier, x=state["x"].tolist()[-1], repr=repr(ckpt))
        for _ in sys.stdin:
            step += 1
            state["x"] += step * (ckpt.rank + 1)
            ckpt.save(step, state).wait("ram", 60)
            emit(step=step)
    except tierkeep.FencedError as e:
        emit(fenced=str(e))
        sys.exit(1)
"""


class Container:
    """One rank's, of an indexed Job: `start` is also what the kubelet does when it has ended."""

    def __init__(self, run: Path, rank: int) -> None:
        self.run, self.rank = run, rank
        self.process: Any = None

    def start(self, wait: float = 120) -> None:
        index = {"JOB_COMPLETION_INDEX": str(self.rank), "WORLD_SIZE": str(RANKS)}
        self.process = python(SCRIPT, self.run, wait, **index)
        # Or a test that expects it to wait would pass while it is still importing.
        assert "restoring\n" in iter(self.process.stderr.readline, ""), ended(self.process)

    def kill(self) -> None:
        self.process.kill()
        assert ended(self.process)[0] == -signal.SIGKILL

    def next_report(self, within: float = 60) -> dict[str, Any] | None:
        """Its next line; None where there is none so soon."""
        if not select.select([self.process.stdout], [], [], within)[0]:
            return None
        line = self.process.stdout.readline()
        assert line, ended(self.process)
        report: dict[str, Any] = json.loads(line)
        return report

    def ask(self) -> None:
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def is_fenced(self) -> str:
        """It has ended, and why."""
        code, out, err = ended(self.process)
        assert code == 1, err
        return str(json.loads(out)["fenced"])

    def has_resumed(self, step: int, tier: str | None) -> None:
        report = self.next_report()
        assert report is not None, f"rank {self.rank} did not begin"
        x = sum(step * (self.rank + 1) for step in range(step + 1))
        assert (report["step"], report["tier"], report["x"]) == (step, tier, x), report
        assert f"rank {self.rank} of {RANKS} (indexed Job)" in report["repr"]


@pytest.fixture(params=["agent", "no agent"])
def containers(request: pytest.FixtureRequest, run: Path, ram: Path) -> Iterator[list[Container]]:
    """None of them has been started."""
    # Without one RAM is the pod's: an emptyDir in memory stays when its containers start again.
    agent = Agent(ram) if request.param == "agent" else None
    made = [Container(run, rank) for rank in range(RANKS)]
    yield made
    for container in made:
        if container.process is not None:
            container.process.kill()
            ended(container.process)
    if agent is not None:
        agent.stop(signal.SIGKILL)
        agent.log.unlink()


def train(containers: list[Container], steps: range) -> None:
    """All ranks take these steps: they are of one attempt, or no checkpoint would be whole."""
    for step in steps:
        for container in containers:
            container.ask()
        for container in containers:
            assert container.next_report() == {"step": step}


@pytest.mark.long
def test_containers_that_are_started_again_find_their_state_in_ram(
    containers: list[Container],
) -> None:
    lead, other, third = containers
    for container in containers:
        container.start()
    for container in containers:
        container.has_resumed(0, None)
    train(containers, range(1, 3))

    # One rank alone: the attempt that it had is another process's, and goes on without it.
    other.kill()
    other.start(wait=2)
    assert "another process has already joined" in other.is_fenced()
    assert third.process.poll() is None
    assert lead.process.poll() is None

    # Rank 0 too: who lives on belongs to an attempt that is over, and learns it when it saves.
    other.start()
    assert other.next_report(within=0.5) is None
    lead.kill()
    assert other.next_report(within=0.5) is None
    lead.start()
    lead.has_resumed(2, "ram")
    other.has_resumed(2, "ram")
    third.ask()
    assert re.search("a newer start of .*has (begun|taken over)", third.is_fenced())
    third.start()
    third.has_resumed(2, "ram")
    train(containers, range(3, 5))

    # All of them, and rank 0 comes last: nobody joins the attempt of a dead one.
    for container in containers:
        container.kill()
    other.start()
    third.start()
    assert other.next_report(within=0.5) is None
    assert third.next_report(within=0.5) is None
    lead.start()
    for container in containers:
        container.has_resumed(4, "ram")
    train(containers, range(5, 6))


@pytest.mark.sample(1)
def test_ranks_that_start_after_rank_0_died_wait_for_it_to_restart(
    containers: list[Container],
) -> None:
    lead, *others = containers
    lead.start()
    lead.has_resumed(0, None)
    lead.kill()
    for container in others:
        container.start()
    assert others[0].next_report(within=0.5) is None
    lead.start()
    for container in containers:
        container.has_resumed(0, None)
    train(containers, range(1, 2))
