"""`apply_changes`: finds the settings of optimizers and schedulers that the script has changed, and
either applies them after a restore or reports that the restore has undone them.

# Invariants

- A setting has changed if the script creates it with another value than the checkpoint's record
  has. The restored value does not count, because training may have changed it.
- The record gets the new value only when that applies. So a change takes effect once for each
  checkpoint from before it, and never for a later one.
- Without a record, only the settings that torch never changes in training are compared.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import Any

from tierkeep import _advice
from tierkeep._restore._differences import some
from tierkeep._run import _status
from tierkeep._settings._checks import flag, switch
from tierkeep._state._script import Script, Undone, Values
from tierkeep._state._types import MISSING
from tierkeep._torch._tuning import FIRST_RATE, Starts, Tuning, has_optimizer

logger = logging.getLogger("tierkeep")

VARIABLE = "TIERKEEP_APPLY_CHANGES"
_LOGGED_MAX = 6


def is_requested(argument: bool | None) -> bool:
    """The argument `apply_changes`, with its default."""
    return switch(VARIABLE) if argument is None else bool(flag(argument))


def warn_of_framework() -> None:
    """For a resume in which tierkeep only hands the saved values to a framework."""
    logger.warning(
        "%s has no effect here, because the framework loads its optimizer and its schedule itself. "
        "A changed setting applies only if it would apply after a resume from the framework's own "
        "checkpoint, so check the learning rate in the job's log",
        VARIABLE,
    )


class NewSettings:
    """Compares the settings of one start of the script with those of each restored checkpoint."""

    def __init__(self, script: Script, rank: int) -> None:
        self._script = script
        self._logs = rank == 0
        self._starts = Starts()

    def look(self, state: Any) -> None:
        """Call it before each restore."""
        if not self._script.has_saved:  # Otherwise the objects may have values from training.
            self._starts.note(state)
        for tuning in self._starts.tunings(state):
            self._script.record_settings(tuning.of_script(), replaces=False)

    def warn_if_without_effect(self, state: Any) -> None:
        """For a restore of a complete training state with `apply_changes`."""
        if not self._logs or self._starts.tunings(state):
            return
        if has_optimizer(state):
            logger.warning(
                "apply_changes (%s) has no effect, because this Checkpointer has saved before it "
                "restored this optimizer. Restore the optimizer before the first save",
                VARIABLE,
            )
        else:
            logger.warning(
                "apply_changes (%s) has no effect, because no optimizer of PyTorch is an entry of "
                "the state. Settings in your code, such as a schedule of Optax, apply anyway. "
                "Those in the state, as with optax.inject_hyperparams, get their saved values%s",
                VARIABLE,
                _advice.offer_exclusion(". To keep yours, use {}", None),
            )

    def restored(
        self, state: Any, record: Values, *, applies: bool, constants: Collection[str] = ()
    ) -> Undone:
        """Call it after all objects have loaded.

        Args:
            record: the settings that the checkpoint records.
            constants: more options of parameter groups that this training does not change.
        """
        tunings = self._starts.tunings(state)
        comparisons = [_Comparison(tuning, record, constants) for tuning in tunings]
        for one in comparisons:
            if applies:
                self._apply(one)
            self._script.record_settings(one.to_record(), replaces=True)
        advice = dict.fromkeys(text for one in comparisons for text in one.advice())
        return Undone(
            [row for one in comparisons for row in one.undone()],
            "".join(advice),
            lambda path: any(tuning.owns(path) for tuning in tunings),
            applies,
        )

    def _apply(self, comparison: _Comparison) -> None:
        if self._logs and (unknown := comparison.unknown()):
            logger.warning(
                "the checkpoint does not record how its script had set %s, so they keep their "
                "saved values, which training may have changed%s",
                some(unknown),
                _advice.offer(". To use yours, pass {} for one start", f"exclude={unknown}"),
            )
        line = comparison.apply()
        if self._logs and line:
            _status.report(line)


class _Comparison:
    """The settings of one optimizer and its schedulers, after a restore."""

    def __init__(self, tuning: Tuning, record: Values, constants: Collection[str]) -> None:
        self._tuning = tuning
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
        self._obstacle = tuning.obstacle() if self._changed else None
        self._applied: set[str] = set()

    def unknown(self) -> list[str]:
        """The settings that either the script or the training has changed."""
        return [path for path in self._ours if path not in self._began and self._is_restored(path)]

    def apply(self) -> str | None:
        """Returns a line about what has changed."""
        tuning = self._tuning
        paths = [path for path in self._changed if not self._is_blocked(path)]
        has_new_function = tuning.has_new_function() and tuning.obstacle() is None
        if not paths and not has_new_function:
            return None
        before = tuning.rates()
        tuning.apply(set(paths), self._began, has_new_function)
        self._applied.update(paths)
        # A value often is in every parameter group: show it once.
        firsts: dict[str, str] = {}
        for path in paths:
            old = self._began[path]
            new = self._ours[path]
            may_be_secret = isinstance(old, str) or isinstance(new, str)
            if not path.endswith(FIRST_RATE):
                key = repr((path.rpartition("/")[2], old, new))
                firsts.setdefault(key, path if may_be_secret else f"{path} {old!r} -> {new!r}")
        shown = [*firsts.values(), *(["the function of LambdaLR"] if has_new_function else [])]
        line = f"applied your changed settings: {some(shown, _LOGGED_MAX)}"
        pairs = list(zip(before, tuning.rates(), strict=False))
        for old, new in pairs:
            if old != new:
                return f"{line}. The learning rate of {tuning.path} changes from {old:g} to {new:g}"
        return f"{line}. The learning rate of {tuning.path} is {before[0]:g}" if pairs else line

    def undone(self) -> list[tuple[str, Any, Any]]:
        """The path, the script's value and the restored one of each change that does not apply."""
        return [
            (path, self._ours[path], self._now[path])
            for path in self._changed
            if path in self._recorded and path not in self._applied and self._is_restored(path)
            # A script may set a value in each step, as it often does with the learning rate.
            if not _differ(self._recorded[path], self._now[path])
        ]

    def advice(self) -> list[str]:
        """Sentences about `undone`."""
        blocked = (
            f". tierkeep cannot compute the new schedule of {self._tuning.path}, because "
            f"{self._obstacle}. To follow it, compute the rate from the step, and set it in "
            "optimizer.param_groups before each step"
        )
        option = _advice.offer(
            ". To apply the new settings of optimizers and schedulers, use {}",
            "apply_changes=True",
            otherwise=". To apply the new settings of optimizers and schedulers, use `tierkeep run "
            f"--apply-changes`, or set {VARIABLE}=1",
        )
        return [blocked if self._is_blocked(path) else option for path, _, _ in self.undone()]

    def to_record(self) -> Values:
        """The settings for later checkpoints. MISSING leaves one out, as this checkpoint has."""
        values = dict(self._ours)
        for path in self._changed:
            is_kept = path in self._now and not self._is_restored(path)  # As with `exclude`.
            if path not in self._applied and not is_kept:
                values[path] = self._recorded.get(path, MISSING)
        return values

    def _is_restored(self, path: str) -> bool:
        """Whether the restore has replaced the script's value with another."""
        return path in self._now and _differ(self._now[path], self._ours[path])

    def _is_blocked(self, path: str) -> bool:
        return self._obstacle is not None and self._tuning.needs_replay(path)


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
