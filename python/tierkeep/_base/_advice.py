"""Spells the advice in messages for the way in which the user has started the job.

A remedy is a set of arguments for `restore`. Each way in takes them in a call of its own, except
`tierkeep run`, which has flags for a few of them. `core/src/error/advice.rs` has those flags, and
spells the remedies of the core's errors.

# Invariants

- A remedy either can stay in a job that restarts, or says that it must be removed first.
- A message offers no argument that its reader cannot pass.
"""

from __future__ import annotations

import contextlib
import enum
import threading
from collections.abc import Iterator, Sequence, Set
from contextvars import ContextVar

from tierkeep._base._notes import add_note
from tierkeep._tierkeep import spell_go_back
from tierkeep.errors import MismatchError

_FOR_ONE_START = " for one start (remove it before the job restarts)"


class WayIn(enum.Enum):
    """The value is the call that takes the arguments of `restore`, with `{}` in their place."""

    RESTORE = "restore(state, {})"
    LOOP = "loop(state, ..., {})"
    TRAINER = "keeper.newest(trainer, {})"
    LIGHTNING = "CheckpointCallback(..., {})"
    ACCELERATE = "keeper.restore({})"
    #: `tierkeep run` and `tierkeep.attach`, whose users have only flags and variables.
    ATTACHED = None


_current = ContextVar("way_in", default=WayIn.RESTORE)


class Advisor:
    """The way in of one Checkpointer. An integration sets it before the first restore."""

    def __init__(self) -> None:
        self.way_in = WayIn.RESTORE
        #: The requests to go back that the run has carried out. They would have no effect again.
        self.used: set[str] = set()
        #: Held while a start chooses its step, and so fills that set.
        self.choosing = threading.RLock()

    def go_back(self, step: int) -> str:
        """How to go back to `step`, for an event."""
        with self.choosing:
            return spell_go_back(str(step), self.way_in.value, set(self.used))

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """In this block, the core's errors and the functions of this module use this way in."""
        token = _current.set(self.way_in)
        try:
            yield
        except MismatchError as error:
            if self.way_in is WayIn.ATTACHED:  # No flag makes a checkpoint fit.
                add_note(error, f"Undo the change to the job, {new_run()}")
            raise
        finally:
            _current.reset(token)


@contextlib.contextmanager
def without_arguments() -> Iterator[None]:
    """For something outside the state, to which no argument of `restore` applies."""
    token = _current.set(WayIn.ATTACHED)
    try:
        yield
    finally:
        _current.reset(token)


def current_call() -> str | None:
    """The value of the current `WayIn`. The extension calls this for each error of the core."""
    call: str | None = _current.get().value
    return call


def offer(sentence: str, arguments: str, *, otherwise: str = "") -> str:
    """`sentence`, with the call that passes `arguments` in place of its `{}`. Returns `otherwise`
    if the user cannot pass arguments.
    """
    call = current_call()
    if call is None:
        return otherwise
    return sentence.replace("{}", call.format(arguments))


def offer_exclusion(sentence: str, *paths: str | None, otherwise: str = "") -> str:
    """`offer` for leaving out something that training changes, which each restart would reset."""
    arguments = "exclude=..." if None in paths else f"exclude={[*paths]}"
    return offer(sentence.replace("{}", "{}" + _FOR_ONE_START), arguments, otherwise=otherwise)


def go_back(request: int | str, used: Set[str] = frozenset()) -> str:
    """How to pass `request` as `rollback_to`, with a new label if it is among the `used` ones."""
    return spell_go_back(str(request), current_call(), set(used))


def new_run(used: Set[str] = frozenset()) -> str:
    """How to train from step 0. `used` is `Advisor.used`."""
    return f"use another run path, or start over with {go_back(0, used)}"


def some(items: Sequence[object], count: int = 3) -> str:
    """The first of many items, for a message."""
    shown = ", ".join(map(str, items[:count]))
    return f"{shown} and {len(items) - count} more" if len(items) > count else shown
