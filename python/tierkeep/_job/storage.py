"""The open runs of this process, for adapters whose framework names a path for each save.

Such a framework names each checkpoint (`/ckpt/gpt/step-100`), may make a new writer for each, and
does not say where the job resumed. So a run stays open from save to save, and `choose` derives from
the step of a save which checkpoint it continues.
"""

from __future__ import annotations

import contextlib
import enum
import logging
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeVar

from tierkeep._base._facts import StepInfo, resumable
from tierkeep._base.settings import _ignored
from tierkeep._base.settings._address import run_key
from tierkeep._cluster.nodes import reading
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.finder import Finder
from tierkeep._job.placeholders import Durability
from tierkeep._run._saves import most_durable
from tierkeep._tierkeep import Found, Save
from tierkeep.errors import InvalidError, TierkeepError

logger = logging.getLogger("tierkeep")


class Point(NamedTuple):
    """A checkpoint. Without an attempt, it is the one that the run's lineage has for the step."""

    step: int
    attempt: int | None = None


class Action(enum.Enum):
    """What a save does to the checkpoints that the run has."""

    CONTINUE = enum.auto()
    #: The old checkpoint of the step counts until the new one is complete.
    REPLACE = enum.auto()
    ROLL_BACK = enum.auto()
    START_OVER = enum.auto()
    REFUSE = enum.auto()


def choose(
    step: int, newest: Point | None, seen: Point | None, older: Point | None, *, is_listed: bool
) -> tuple[Action, Point | None]:
    """What the first save of an attempt does, and the checkpoint that it goes back to, if it names
    one. Abandoned checkpoints stay until `tierkeep gc --abandoned`.

    Args:
        newest: the newest checkpoint, as all ranks have found it. This node may lack it.
        seen: the newest checkpoint before `step` that the job has loaded or saved. Later ones do
            not count, because a script may have loaded them only to look at them.
        older: the run's newest checkpoint before `step`.
        is_listed: the framework lists its steps itself, and has decided that `step` comes next. So
            the run need not protect the checkpoints from `step` on.
    """
    if newest is None:
        return Action.CONTINUE, None
    if newest.step == step and not is_listed:
        return Action.REPLACE, seen
    base = seen or (newest if newest.step < step else older)
    if base is None:
        return Action.START_OVER if is_listed else Action.REFUSE, None
    if base in (newest, Point(newest.step)):
        return Action.CONTINUE, None
    return Action.ROLL_BACK, base


class OpenRun(Finder):
    """This process's Checkpointer on a run, and what adapters need beyond its public methods."""

    def __init__(self, run: str, ckpt: Checkpointer) -> None:
        super().__init__(ckpt)
        self.run, self.ckpt = run, ckpt
        self._restorer.facts.is_packed = True
        self.allow_pickle, self.ram_dir = self._session.allow_pickle, self._session.ram_dir
        self.durability = Durability(has_bucket="object" in ckpt.settings)
        #: What `open_run` has opened it with: (rank, world size, options).
        self.who: object = None
        #: The id of the start of the job, if the ranks have agreed on one.
        self.start: str | None = None
        #: What the adapter keeps from one save for the next.
        self.kept: Any = None

    @property
    def is_usable(self) -> bool:
        """False after `close`, and in a forked child."""
        return self._session.is_usable

    @property
    def has_begun(self) -> bool:
        """Whether `find` or a save has begun an attempt."""
        return self._restorer.has_begun

    @property
    def newest_step(self) -> int:
        """The newest step that was found or saved."""
        return self._restorer.newest_step

    @property
    def attempt(self) -> int:
        """The number of the attempt that has begun."""
        attempt = self._session.handle.attempt
        assert attempt is not None
        return attempt

    def lineage(self) -> list[StepInfo]:
        """The checkpoints that a job could resume from, oldest first."""
        return resumable(self.ckpt.steps())

    def check_order(self, step: int) -> None:
        """Raises if this process has a newer step than `step`."""
        if step < self.newest_step:
            raise InvalidError(
                f"step {step} of {self.run} was saved before, or comes too late (the newest is "
                f"{self.newest_step}): only the newest step can be replaced, so save a higher step"
            )

    def make_room(self, step: int, before: int | None) -> None:
        """Gets the run ready for a save of `step`. `before` is `newest_seen`, and must be the same
        on all ranks: a rank that begins fewer attempts would stay in one that the others have left.

        Raises:
            InvalidError: this process has saved a newer step, or all checkpoints are newer.
        """
        self.check_order(step)
        if not self.has_begun:
            found = self.find()
            is_late = found is not None and found.step > step
            older = self._saver.second_saves.kept_before(step) if is_late else None
            seen, kept = (None if it is None else Point(it) for it in (before, older))
            self.begin(step, found, seen, kept)
        elif step == self.newest_step:
            self.begin(step, Point(step), None, None)

    def begin(
        self,
        step: int,
        found: Found | Point | None,
        seen: Point | None,
        older: Point | None,
        is_listed: Callable[[int], bool] | None = None,
    ) -> None:
        """After `find`: carries out what `choose` decides. `is_listed` says whether a framework
        that lists its steps has this one. If not, abandoning it is no loss, and is no warning.
        """
        run, newest = self.run, None if found is None else Point(found.step, found.attempt)
        action, base = choose(step, newest, seen, older, is_listed=is_listed is not None)
        if newest is not None and action is not Action.CONTINUE:
            is_loss = is_listed is None or is_listed(newest.step)
            level = logging.WARNING if is_loss else logging.INFO
            if base is not None:
                logger.log(
                    level, "%s resumes from step %s and abandons newer steps", run, base.step
                )
            elif action is Action.REPLACE:
                logger.info("%s replaces step %s, because it is saved again", run, step)
            elif action is Action.START_OVER:
                logger.log(level, "%s starts over and abandons step %s", run, newest.step)
            else:
                raise InvalidError(
                    f"step {step} comes before all checkpoints of {run} (the newest is "
                    f"{newest.step}): for a new run, use another path; to start over, remove the "
                    "run with `tierkeep rm`"
                )
            if action is Action.REPLACE:
                self._saver.second_saves.replace(step, None if base is None else base.step)
            elif base is None:
                self.find(fresh=True)
            else:
                self.find(*base, rollback=True)
        steps = seen_steps(run)
        for abandoned in [known for known in steps if known > self.newest_step]:
            del steps[abandoned]

    def promote(self, step: int) -> None:
        """Sends the newest save to all tiers, whatever their schedules. All ranks call this."""
        self._session.handle.promote(step)

    def wait_before_close(self, timeout_s: float) -> None:
        """Waits until the newest save is in its tiers. `close` reports an error."""
        with contextlib.suppress(TierkeepError):
            self.ckpt.wait_all(timeout_s=timeout_s)


def wait(save: Save, level: str | None, timeout_s: float) -> None:
    """Waits for `level`, by default for the disk. `disk_every` may keep a step from the disk."""
    save.wait(level or ("disk" if save.is_due_for_disk else most_durable(save)), timeout_s)


# -- the registry ----------------------------------------------------------------------------

_Run = TypeVar("_Run", bound=OpenRun)

_open: dict[str, OpenRun] = {}
_seen: dict[str, dict[int, int]] = {}


def seen_steps(run: str) -> dict[int, int]:
    """Maps the steps that this process has loaded or saved, without abandoned ones, to their
    attempts. Adapters add to it.
    """
    return _seen.setdefault(run_key(run), {})


def newest_seen(run: str, step: int) -> int | None:
    """The newest of `seen_steps` before `step`."""
    return max((known for known in seen_steps(run) if known < step), default=None)


def opened(run: str) -> OpenRun | None:
    """The open run, if this process has it."""
    known = _open.get(run_key(run))
    return known if known is not None and known.is_usable else None


def all_open(kind: type[_Run]) -> list[_Run]:
    """The open runs of a class."""
    return [it for it in list(_open.values()) if isinstance(it, kind) and it.is_usable]


def add(known: _Run) -> _Run:
    """Keeps a run that has just been opened."""
    _open[run_key(known.run)] = known
    return known


def open_run(
    adapter: str,
    run: str,
    rank: int,
    world: int,
    options: Mapping[str, Any],
    start: str | None = None,
    *,
    is_sent: bool = False,
) -> OpenRun:
    """The open run, which is opened again if it has other arguments. `is_sent`: the coordinator has
    sent `start`, so a run of another start is opened again too.
    """
    who = (rank, world, {name: repr(value) for name, value in options.items()})
    if (known := opened(run)) is not None:
        if known.who == who and (known.start == start or not is_sent):
            return known
        known.ckpt.close()
    reading.settle(run)
    ckpt = Checkpointer(run, rank=rank, world_size=world, attempt_id=start, **options)
    ignored = _ignored.STORAGE | _ignored.METRICS | _ignored.OVERLAP
    if adapter != "DCP":
        ignored |= _ignored.MODEL | _ignored.SKIPS
    _ignored.warn(adapter, rank, options, ignored)
    known = add(OpenRun(run, ckpt))
    known.who, known.start = who, start
    return known


def close_all() -> None:
    """Closes all open runs."""
    while _open:
        _open.popitem()[1].ckpt.close()
