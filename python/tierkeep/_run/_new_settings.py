"""Finds the settings of optimizers and schedulers that the script has changed, and applies them
after a restore.

# Invariants

- A setting has changed if the script creates it with another value than the checkpoint's record
  has. The restored value does not count, because training may have changed it.
- The record gets the new value only when that applies. So a change takes effect once for each
  checkpoint from before it, and never for a later one.
- Only `apply_changes=True` acts on a difference that the record does not prove: in a setting that
  torch never changes in training, or in the result of the function of a `LambdaLR`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable
from typing import Any

from tierkeep._base import _advice, _status
from tierkeep._base._advice import some
from tierkeep._restore._request import APPLY_CHANGES
from tierkeep._state._script import RANKS, Script, Values, describe_undone, warn_of_undone
from tierkeep._state._types import MISSING
from tierkeep._state.torch._tuning import FIRST_RATE, Starts, Tuning

logger = logging.getLogger("tierkeep")

_DEVICE = "(device)"
_LOGGED_MAX = 6


class NewSettings:
    """Compares the settings of one start of the script with those of each restored checkpoint."""

    def __init__(self, script: Script, rank: int, world_size: int) -> None:
        self._script = script
        self._logs = rank == 0
        self._hardware: Values = {RANKS: world_size}
        self._starts = Starts()
        script.outdated_settings = self._starts.outdated
        #: Whether the training state is restored. A later optimizer belongs to a later stage.
        self.is_settled = False
        #: Whether a tuner has chosen the learning rates of this start, so that they are no edits.
        self.is_tuned = False
        #: Describes the edits that the last restore has found, unless the hardware explains them.
        self.edits: list[str] = []
        #: Whether the last restored checkpoint was saved by other ranks, or on other devices.
        self.has_moved = False

    def look(self, state: Any) -> None:
        """Call it before each restore."""
        if not (self._script.has_saved or (self.is_settled and self._starts.has_optimizer)):
            self._starts.note(state)
        for tuning in self._starts.tunings(state):
            self._hardware.setdefault(_DEVICE, tuning.device())
            settings = tuning.of_script() | _class_of(tuning) | self._hardware
            self._script.record_settings(settings, replaces=False)

    def begin_stage(self, state: Any) -> None:
        """The script has set up `state` for another loop, whose edits count from here."""
        self._script.record_settings(
            dict.fromkeys(self._starts.outdated(state), MISSING), replaces=True
        )
        self._starts.note(state, again=True)
        for tuning in self._starts.tunings(state):
            self._script.record_settings(tuning.of_script() | _class_of(tuning), replaces=True)

    def restored(
        self, state: Any, record: Values, *, applies: bool | None, constants: Collection[str] = ()
    ) -> Callable[[str], bool]:
        """Call it after all objects have loaded. The result tells which paths this has dealt with.

        Args:
            record: the settings that the checkpoint records.
            applies: `Request.apply_changes`.
            constants: more options of parameter groups that this training does not change.
        """
        tunings = self._starts.tunings(state)
        before = {name: record.get(name, now) for name, now in self._hardware.items()}
        self.has_moved = has_moved = before != self._hardware
        hardware, self.edits = self._hardware, []
        for tuning in tunings:
            one = _Comparison(tuning, record, constants, applies, self.is_tuned, has_moved)
            line = one.apply()
            if self._logs:
                one.log(line)
            self.edits += one.edits()
            for path, now in (kind := _class_of(tuning)).items():
                if record.get(path, now) != now and not has_moved:
                    self.edits.append(f"the class of {tuning.path} {record[path]} -> {now}")
            self._script.record_settings(one.to_record() | kind, replaces=True)
            if one.keeps_old_schedule:
                hardware = before  # The next start must decide in the same way.
        if tunings:
            self._script.record_settings(hardware, replaces=True)
        return lambda path: any(tuning.owns(path) for tuning in tunings)


class _Comparison:
    """The settings of one optimizer and its schedulers, after a restore."""

    def __init__(
        self,
        tuning: Tuning,
        record: Values,
        constants: Collection[str],
        applies: bool | None,
        is_tuned: bool,
        has_moved: bool,
    ) -> None:
        self._tuning, self._applies, self._has_moved = tuning, applies, has_moved
        self._ours = tuning.of_script()
        self._now = tuning.current()
        recorded = {path: _recorded(record, path) for path in self._ours}
        self._recorded = {path: old for path, old in recorded.items() if old is not MISSING}
        self._began = {
            path: now
            for path, now in self._now.items()
            if tuning.is_constant(path) or not set(constants).isdisjoint(path.split("/")[-2:])
        }
        self._began.update(self._recorded)
        self._changed = [
            path for path, ours in self._ours.items() if _differ(self._began.get(path, ours), ours)
        ]
        self._tuned = [path for path in self._changed if is_tuned and tuning.is_rate(path)]
        self._edited = [
            path
            for path in self._changed
            if path not in self._tuned and (applies or path in self._recorded)
        ]
        self._obstacle = tuning.obstacle() if self._edited else None
        #: A length such as `epochs * len(loader)` changes with the number of ranks, but the saved
        #: position still counts the old steps.
        self.keeps_old_schedule = (has_moved and not applies) and any(
            tuning.needs_replay(path) and self._is_restored(path) and _counts(self._ours[path])
            for path in self._edited
        )
        self._applied: list[str] = []

    def apply(self) -> str | None:
        """Returns a line about what has changed."""
        tuning = self._tuning.with_saved_rates() if self._tuned else self._tuning
        paths = [path for path in self._edited if not self._is_blocked(path)]
        has_new_function = bool(self._applies) and tuning.has_new_function()
        has_new_function &= tuning.obstacle() is None
        is_lost = any(
            self._is_restored(path) or tuning.is_of_function(path) or tuning.is_class(path)
            for path in paths
        )
        if self._applies is False or not (is_lost or has_new_function or (self._applies and paths)):
            return None
        before = tuning.rates()
        tuning.apply(set(paths), self._began, has_new_function, may_replay=self._may_replay)
        self._applied = paths
        shown = [*self._described(paths), *(["the function of LambdaLR"] * has_new_function)]
        line = f"applied your changed settings: {some(shown, _LOGGED_MAX)}"
        pairs = list(zip(before, tuning.rates(), strict=False))
        for old, new in pairs:
            if old != new:
                return f"{line}. The learning rate of {tuning.path} changes from {old:g} to {new:g}"
        return f"{line}. The learning rate of {tuning.path} is {before[0]:g}" if pairs else line

    def edits(self) -> list[str]:
        """See `NewSettings.edits`. The record keeps the old value of an edit that does not apply,
        so such an edit would count at each restart of the same command.
        """
        return self._described(
            path
            for path in self._edited
            if self._applies is not False and self._takes_effect(path)
            if not (self._has_moved and self._tuning.may_follow_hardware(path))
        )

    def log(self, line: str | None) -> None:
        """`line` is the result of `apply`."""
        if line:
            _status.report(line)
        undone = [
            (path, self._ours[path], self._now[path])
            for path in self._edited
            if path in self._recorded and not self._takes_effect(path) and path in self._now
        ]
        if self._applies is False:
            if undone:
                shown = describe_undone(undone)
                _status.report(f"apply_changes is False, so the saved settings are back: {shown}")
            return
        if undone:
            warn_of_undone(undone, self._advice())
        if self._tuned:
            _status.report(f"{self._tuning.path} keeps its saved rate, and not the tuner's new one")
        unknown = [
            path
            for path in self._ours
            if path not in self._recorded and not self._takes_effect(path) and path in self._now
        ]
        if unknown:
            _status.report(
                f"the checkpoint does not record how its script had set {some(unknown)}, so they "
                f"keep their saved values{self._how_to_use(unknown)}"
            )

    def to_record(self) -> Values:
        """The settings for later checkpoints. MISSING leaves one out, as this checkpoint has."""
        values = dict(self._ours)
        for path in self._changed:
            if not self._takes_effect(path):
                values[path] = self._recorded.get(path, MISSING)
        return values

    def _described(self, paths: Iterable[str]) -> list[str]:
        # A value often is in every parameter group: show it once.
        firsts: dict[str, str] = {}
        for path in paths:
            old, new = self._began[path], self._ours[path]
            may_be_secret = isinstance(old, str) or isinstance(new, str)
            if not path.endswith(FIRST_RATE):
                key = repr((path.rpartition("/")[2], old, new))
                firsts.setdefault(key, path if may_be_secret else f"{path} {old!r} -> {new!r}")
        return list(firsts.values())

    def _advice(self) -> str:
        if self._obstacle is None:
            return (
                ". The job has other hardware now, and the schedule's position still counts the "
                f"old steps. If the new length is right for that position, use {_how_to_force()}"
            )
        return (
            f". tierkeep cannot compute the new schedule of {self._tuning.path}, because "
            f"{self._obstacle}. To follow it, compute the rate from the step, and set it in "
            "optimizer.param_groups before each step"
        )

    def _how_to_use(self, unknown: list[str]) -> str:
        if not self._applies and all(path in self._began for path in unknown):
            return f". If you have changed them, use {_how_to_force()}"
        return _advice.offer(". To use yours, pass {} for one start", f"exclude={unknown}")

    def _is_restored(self, path: str) -> bool:
        """Whether the restore has replaced the script's value with another."""
        return path in self._now and _differ(self._now[path], self._ours[path])

    def _takes_effect(self, path: str) -> bool:
        """Whether `apply` has set the script's value, or the restore has left it in place."""
        return path in self._applied or (path in self._now and not self._is_restored(path))

    @property
    def _may_replay(self) -> bool:
        return self._obstacle is None and not self.keeps_old_schedule

    def _is_blocked(self, path: str) -> bool:
        return not self._may_replay and self._tuning.needs_replay(path)


def _class_of(tuning: Tuning) -> Values:
    return {f"{tuning.path}/(class)": tuning.class_name}


def _how_to_force() -> str:
    of_command = f"`tierkeep run --apply-changes`, or set {APPLY_CHANGES}=1"
    return _advice.offer("{}", "apply_changes=True", otherwise=of_command)


def _counts(value: Any) -> bool:
    """Whether `value` may be a number of steps, or a list of them."""
    return all(map(_counts, value)) if isinstance(value, list) else type(value) is int


def _recorded(record: Values, path: str) -> Any:
    """The value at `path`, also from the forms in which earlier releases have recorded it."""
    if path in record:
        return record[path]
    owner, _, name = path.rpartition("/")
    if name == "initial_lr":
        return record.get(f"{owner}/lr", MISSING)
    items: list[Any] = []
    while name != "milestones" and f"{path}/{len(items)}" in record:
        items.append(record[f"{path}/{len(items)}"])
    return items or MISSING


def _differ(one: Any, other: Any) -> bool:
    return bool(one != other and (one == one or other == other))  # NaN counts as equal to NaN.
