"""`LastStep`: a step that the script has passed to `step`, and that was not saved.

Such a script does not say which step is its last, so a clean close saves the newest one.

# Invariants

- The run resumes from that step only if the weights are still those of the step, and no gradients
  wait for an update. Otherwise it is saved like the step in which a loop was left (`_left_step`).
- It has the global random numbers of that step, whatever an evaluation has drawn since.
- No rank waits for another one, because a rank may have saved the step itself.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from tierkeep._base.settings._checks import numbers
from tierkeep._run._left_step import Left
from tierkeep._run._restorer import Restorer
from tierkeep._state import _rng
from tierkeep._state._witnesses import Look, Witnesses


class _Unsaved(NamedTuple):
    step: int
    to_save: Callable[[], Any]
    metrics: Mapping[str, float | None] | None
    watched: Any
    look: Look
    progress: list[int]
    rng: dict[str, Any]
    thread: int


class LastStep:
    """One rank's newest step, from the call that has not saved it until the next save."""

    def __init__(self, restorer: Restorer) -> None:
        self._restorer = restorer
        self._witnesses: Witnesses | None = None
        self._unsaved: _Unsaved | None = None

    def note(
        self, to_save: Callable[[], Any], metrics: Mapping[str, float | None] | None, watched: Any
    ) -> None:
        """`watched` is a state that has the weights of what `to_save` returns."""
        self._witnesses = self._witnesses or Witnesses(watched)
        step, look = self._restorer.newest_step, self._witnesses.look(watched)
        rng, thread = _rng.imported_states(), threading.get_ident()
        self._unsaved = _Unsaved(
            step, to_save, metrics, watched, look, self._progress(), rng, thread
        )

    def _progress(self) -> list[int]:
        """Changes if an optimizer steps, or loses its moments."""
        gradients = self._restorer.gradients
        states = (vars(one).get("state") for one in gradients.optimizers)
        have_moments = (isinstance(one, dict) and any(one.values()) for one in states)
        return [gradients.updates(), *have_moments]

    def forget(self) -> None:
        """After a save, or before a restore."""
        self._unsaved = self._witnesses = None

    def is_pending(self) -> bool:
        unsaved, restorer = self._unsaved, self._restorer
        saved = restorer.saves.saved_step()
        return unsaved is not None and saved < unsaved.step == restorer.newest_step

    def is_between_steps(self) -> bool:
        """Whether the caller is the thread that trains, so that no step is under way."""
        return self._unsaved is not None and self._unsaved.thread == threading.get_ident()

    def is_unchanged(self) -> bool:
        """Whether the weights are still those of the pending step."""
        unsaved, witnesses = self._unsaved, self._witnesses
        assert unsaved is not None
        assert witnesses is not None
        has_trained = self._progress() != unsaved.progress
        return not has_trained and unsaved.look.is_same(witnesses.look(unsaved.watched))

    def random_numbers(self) -> AbstractContextManager[None]:
        """For the save of the pending step."""
        assert self._unsaved is not None
        return _rng.as_they_were(self._unsaved.rng)

    def take(self) -> Left:
        """The pending step with the state as it is now."""
        unsaved = self._unsaved
        assert unsaved is not None
        self.forget()
        return Left(unsaved.step, unsaved.to_save(), numbers(unsaved.metrics))
