"""Carries out the plan for a job of `tierkeep run`, and keeps the node's agent running.

`node-agent/src/run/agents.rs` starts this program, and exchanges JSON lines with it: first the
rank's settings, then the rounds of the group, then the events of the job.
"""

from __future__ import annotations

import json
import logging
import signal
import sys
from collections.abc import Callable
from typing import Any

from tierkeep._base.settings import _agent
from tierkeep._cluster.nodes import Nodes
from tierkeep._cluster.ranks import identity
from tierkeep._cluster.ranks.group import Group, Judge, _outcome, _value, _verdict
from tierkeep.errors import TierkeepError

_CLOSE_SECONDS = 1800.0


def _send(**message: object) -> None:
    sys.stdout.write(json.dumps(message) + "\n")
    sys.stdout.flush()


def _receive() -> Any:
    return json.loads(sys.stdin.readline() or sys.exit(1))


class _CommandGroup(Group):
    """Uses the connections between the commands, in place of a store."""

    def decide(self, report: Callable[[], Any] | None, judge: Judge, seconds: float) -> Any:
        _send(gather=_outcome(report or (lambda: None)))
        reports = _receive()
        _send(gather=None if self.rank else _verdict(judge, reports))
        return _value(_receive()[0])

    def try_decide(
        self, name: str, report: Any, judge: Judge, seconds: float, is_in_vain: Callable[[], bool]
    ) -> Any:
        return self.decide(lambda: report, judge, seconds)  # No command is late.


class _CommandNodes(Nodes):
    host: str | None = None

    def _find_group(self) -> Group:
        group = _CommandGroup(self._rank, self._given["world_size"], None, "")
        group.host = self.host
        return group


def main() -> None:
    # Schedulers signal all processes of a job, and the last step is saved after that.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda *_: None)
    logging.basicConfig(format="tierkeep: %(message)s")
    given = _receive()
    path, coordinator = given.pop("path"), given.pop("coordinator")
    given["agent"] = _agent.requested(None, None, None, (path, given["object"]))
    nodes = _CommandNodes(path, given, _agent.explicit_setting(None), fresh=False)
    nodes.folder.is_final = True  # The command has chosen it.
    nodes.host = coordinator.rpartition(":")[0].strip("[]") or None
    try:
        nodes.meet(identity.Ranks(given["rank"], given["world_size"], "tierkeep run"))
        path, given = nodes.set_up()
    except TierkeepError as error:
        _send(error=str(error))
        return
    _send(plan={**given, "path": path})
    event = None
    for event in map(json.loads, sys.stdin):
        if event == "opened":
            nodes.was_opened()
        elif event == "saving":
            nodes.will_save()
    nodes.close(_CLOSE_SECONDS, is_final=event == "over")


if __name__ == "__main__":
    main()
