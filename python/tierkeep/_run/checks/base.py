"""`Check`: the interface of a check, and the facts that it gets."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tierkeep._restore._plan import RestoreOptions
from tierkeep._restore._request import Request
from tierkeep._run._kept import KeptSteps
from tierkeep._run._policy import Policy
from tierkeep._run._saves import Saves
from tierkeep._run._session import Session
from tierkeep._state._script import Script
from tierkeep._tierkeep import Found


class Framework(NamedTuple):
    """What the check needs to know from an integration that builds the state for the script."""

    #: A sentence on how the script gets objects saved, with `{}` for their names.
    fix: str
    #: Returns the objects that the framework saves in a form of its own, or None if the script has
    #: hooks that may save anything.
    saves: Callable[[], list[Any] | None]
    #: Whether it runs the loop. It then resumes the data and the random numbers by itself.
    is_trainer: bool = False


@dataclass(slots=True)
class Facts:
    """What the checks know about a Checkpointer. An integration sets the fields with defaults."""

    session: Session
    policy: Policy
    saves: Saves
    kept: KeptSteps
    script: Script
    init_from: str | None
    framework: Framework | None = None
    #: A framework has packed the state, so it does not show which objects it comes from.
    is_packed: bool = False
    #: Objects that a loop saves beside the state, or weak references to them.
    beside: list[Any] = field(default_factory=list)
    #: How the script can keep its last step. None if its framework stores that step itself.
    last_step_advice: str | None = "call save(step, state) after the loop"
    #: False if the user has not named the metric, or the job stops before it may have come.
    expects_metric: bool = True


class Saved(NamedTuple):
    """A save that has returned."""

    step: int
    state: Any
    metrics: Mapping[str, float]
    #: The save before it had the same step.
    is_repeated: bool


class End(NamedTuple):
    """How far training has got."""

    step: int
    #: How often `step` was called.
    step_calls: int
    #: The step of the last call of `save`, even if that failed.
    attempted_step: int | None
    #: The Checkpointer was garbage-collected, and not closed.
    is_dropped: bool


class Check:
    """A check. It overrides the methods that it needs, and may only log."""

    def __init__(self, facts: Facts) -> None:
        self.facts = facts

    def opened(self) -> None:
        """The script has created the Checkpointer."""

    def starting(self, *, has_restored: bool) -> None:
        """A run without checkpoints begins, at its restore or else at its first save."""

    def resuming(self, found: Found, state: Any, request: Request, options: RestoreOptions) -> None:
        """`found` is about to overwrite `state`."""

    def training(self, step: int, state: Any, *, is_strict: bool) -> None:
        """Training continues from `step`. `is_strict`: every name in `state` had to fit."""

    def stepped(self, step: int, before: int) -> None:
        """Only for a step that goes back, or that follows one which `keep_best` has missed."""

    def skipped(self, step: int, state: Any) -> None:
        """Only for the first step without a save."""

    def saved(self, save: Saved) -> None:
        """After each save."""

    def closing(self) -> None:
        """Before the rank is released, also after an exception."""

    def ended(self, end: End) -> None:
        """After the last save of a script that has not failed."""
