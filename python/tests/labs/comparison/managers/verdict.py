"""Computes the state of every trained step, and which of these steps each start may resume.

# Invariants

- `History.steps` is in the order of training. So after a rollback, a lower number is newer.
- `Step.places` has only places that are known to have the step. A start may find a newer one.
"""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass, field

from nodes_job import PLACES

from comparison import WHEN_SLOW
from comparison.managers.loop import WIDTH, End, updated
from comparison.managers.plan import Plan, Start
from comparison.managers.starts import Cluster, Job, Rank

logger = logging.getLogger("comparison")

_CODES = {End.FINISH: 0, End.SIGTERM: 143}

#: Warnings that are right.
_AFTER_LOSS = [
    r"(starts at step 0|resumes from .*)\. Missing: ",
    "a job without a name saved on other nodes",
]
_AFTER_REQUEST = ["abandons its steps from"]


@dataclass(eq=False)
class Step:
    number: int
    weights: list[int]
    position: int
    places: set[str] = field(default_factory=set)


class History:
    def __init__(self, plan: Plan) -> None:
        self.steps = [Step(0, list(range(WIDTH)), 0, {"native"})]
        self._native: set[int] = set()
        run, disk, _ = PLACES[plan.place]
        self._durable = "object" if "://" in run else "disk"
        self._has_shared_disk = (disk or run).startswith("{shared}")

    def newest(self, *places: str) -> Step:
        """The newest step in one of `places`, or anywhere."""
        return [it for it in self.steps if it.places.intersection(places or it.places)][-1]

    def _numbered(self, number: int) -> Step:
        return [it for it in self.steps if it.number == number][-1]

    def to_request(self) -> Step | None:
        """No native step is newer, because Orbax would refuse to write that one again."""
        step = self.newest("native", self._durable)
        if step is self.newest() and self._native:
            step = self.newest("native")
        return step if step.number else None

    def resumed(self, start: Start, ranks: list[Rank], requested: Step | None) -> Step:
        allowed = [requested] if requested else self.steps[self.steps.index(self.newest()) :]
        found = [rank.all("resumed")[0] for rank in ranks]
        for step in allowed:
            if found == _on_ranks(step, start):
                return step
        raise AssertionError(f"the ranks have resumed {found}, and none of {allowed}")

    def train(self, step: Step, last: int, start: Start, index: int) -> None:
        weights = step.weights
        position = 0 if start.excludes_data else step.position
        for number in range(step.number + 1, last + 1):
            rows = [position * start.nodes + at * start.nodes // WIDTH for at in range(WIDTH)]
            weights = [updated(*pair, index) for pair in zip(weights, rows, strict=True)]
            position += 1
            self.steps.append(Step(number, weights, position))

    def store(self, start: Start, leader: Rank, native: set[int]) -> None:
        for number in native - self._native:
            self._numbered(number).places.add("native")
        self._native = native
        for number, tiers in leader.all("stored"):
            self._numbered(number).places.update(tiers)
        if start.end is End.SIGTERM:
            self.steps[-1].places.add(self._durable)

    def lose_node(self, nodes: int) -> None:
        """A replica that is left serves the next start, but may not survive another loss."""
        lasting = {"native", "object", "disk"} if self._has_shared_disk else {"native", "object"}
        for step in self.steps:
            has_replica = nodes > 1 and not step.places.isdisjoint({"peer", "disk"})
            step.places &= lasting
            if has_replica:
                step.places.add("replica")

    def lose_cluster(self) -> None:
        for step in self.steps:
            step.places &= {"native", "object"}


def _on_ranks(step: Step, start: Start) -> list[object]:
    size = WIDTH // start.nodes
    position = 0 if start.excludes_data else step.position
    shards = [step.weights[at : at + size] for at in range(0, WIDTH, size)]
    return [[step.number, shard, step.number, position] for shard in shards]


def _check_end(start: Start, ranks: list[Rank]) -> None:
    codes = [rank.code for rank in ranks]
    expected = _CODES.get(start.end)
    worst = max(ranks, key=lambda rank: (rank.code == 1, rank.code not in (expected, None)))
    log = worst.log.read_text()[-600:]
    assert set(codes) == {expected}, f"{start.end} gives the exit codes {codes}: {log}"
    assert expected is not None or ranks[0].all("halted"), f"it hangs before {start.end}: {log}"


def _check_schedules(plan: Plan, start: Start, leader: Rank, native: set[int]) -> None:
    trained = leader.all("trained")
    due = [step for step in trained if step % plan.interval == 0]
    # A kill may interrupt the last one, and torchtitan deletes old ones.
    finished = due[-2:] if start.end in _CODES else due[-2:-1]
    assert native.issuperset(finished), f"the native steps {native} lack one of {finished}"
    if start.end in (End.IN_NATIVE_SAVE, End.IN_LAST_SAVE):
        interrupted = trained.pop()
        assert interrupted not in native, "the kill has missed the native save"
    if plan.schedule and start.is_attached:
        missing = {it for it in trained if it % plan.schedule["every"] == 0}
        missing -= set(leader.all("saved"))
        assert not missing, f"tierkeep has not saved the steps {missing}"


def check(plan: Plan, cluster: Cluster) -> None:
    """Runs the job. Raises `AssertionError` at the first difference."""
    logger.info("%s", plan._replace(starts=len(plan.starts)))
    job = Job(plan, cluster)
    history = History(plan)
    expected_warnings = [*WHEN_SLOW]
    for index, start in enumerate(plan.starts):
        logger.info("seed %d: %s", plan.seed, start)
        if index and start.nodes < plan.starts[index - 1].nodes:
            history.lose_node(plan.starts[index - 1].nodes)
            expected_warnings += _AFTER_LOSS
        requested = history.to_request() if start.requests_step else None
        if requested:
            expected_warnings += _AFTER_REQUEST
        reached = history.steps[-1].number
        ranks = job.run(
            start, index=index, requested=requested and requested.number, reached=reached
        )
        _check_end(start, ranks)
        resumed = history.resumed(start, ranks, requested)
        last = max(ranks[0].all("trained"), default=resumed.number)
        logger.info(
            "seed %d: from step %d %s to %d", plan.seed, resumed.number, resumed.places, last
        )
        history.train(resumed, last, start, index)
        history.store(start, ranks[0], job.native_steps())
        _check_schedules(plan, start, ranks[0], job.native_steps())
        for rank in ranks:
            for text in rank.warnings():
                assert re.search("|".join(expected_warnings), text), f"start {index} warns: {text}"
        if start.end is End.REPLACE:
            history.lose_node(start.nodes)
            expected_warnings += _AFTER_LOSS
        if start.end is End.LOSE_CLUSTER:
            history.lose_cluster()
            expected_warnings += _AFTER_LOSS
    final = history.steps[-1]
    found = job.read_native(final.number)
    expected = [final.weights, final.number, [final.position] * plan.starts[-1].nodes]
    assert found == expected, f"the last native step has {found}, and not {expected}"
