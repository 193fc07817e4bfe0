"""Keeps a `save(total, state)` after a stopped loop from marking a half-trained job as finished.

# Invariants

- A save is left out only if, on every saving rank, the tensors are those that the stop has saved,
  so nothing was trained since. In a state without weights, the plain values must be the same too.
  The caller gets that `Save`, which has its own step. If in doubt, the state is stored.
- Only a save that directly follows the stop's save is compared. That depends only on the order of
  calls, so it is the same on all ranks. No other save reads or waits for anything here.
- A rank whose state has changed waits for no other rank.
"""

from __future__ import annotations

import contextlib
import logging
import os
from pathlib import Path
from typing import Any

from tierkeep._nodes.group import store_of, until
from tierkeep._nodes.place import read, replace
from tierkeep._rng import Rng, imported_states
from tierkeep._run._rank_check import FOLDER
from tierkeep._run._session import Session
from tierkeep._tierkeep import Save

logger = logging.getLogger("tierkeep")

_WAIT_SECONDS = 120.0
_SAME = "same"
_STORE = "store"


class AfterStop:
    """Made when `stop_requested` ends a loop right after the save `last`."""

    def __init__(self, session: Session, last: Save) -> None:
        self.last = last
        self._session = session
        self._generators = imported_states()
        self._comparisons = 0

    def repeats(self, step: int, state: Any) -> bool:
        """Whether `last` stands for this save of a later `step`. Logs the outcome."""
        session = self._session
        savers = session.settings["savers"]
        is_same = session.rank not in savers or self._is_unchanged(state)
        # Scripts count from 0 or from 1, and the next number is the place for a final state.
        if step == self.last.step + 1:
            if is_same and session.rank == min(savers):
                logger.warning(
                    "training has stopped at step %d, and the script saves the same weights as "
                    "step %d. If that step was not trained, the next start skips it: put the final "
                    "save into the loop's `else`",
                    *(self.last.step, step),
                )
            return False
        if session.world_size > 1:
            self._comparisons += 1
            is_same = _all_agree(session, f"{self.last.step}-{self._comparisons}", is_same)
        if session.rank != min(savers):
            return is_same
        if is_same:
            logger.warning(
                "training has stopped at step %d, and the weights have not changed since, so the "
                "state is not saved as step %d: the next start would skip the steps in between. "
                "Put the final save into the loop's `else`",
                *(self.last.step, step),
            )
        else:
            logger.warning(
                "stop_requested() was true at step %d, and the script now saves step %d, so the "
                "next start resumes from there. If the steps in between were not trained, put the "
                "final save into the loop's `else`, and restore step %d with rollback=True",
                *(self.last.step, step, self.last.step),
            )
        return is_same

    def _is_unchanged(self, state: Any) -> bool:
        """Random numbers that were drawn after the stop, as by an evaluation, do not count."""
        now = imported_states()
        Rng().load_state_dict(self._generators)
        try:
            state = self._session.store_once.as_last_saved(state)
            return self._session.handle.is_saved_as(self.last.step, state)
        finally:
            Rng().load_state_dict(now)


class _Folder:
    """Takes the place of the store for ranks without a process group."""

    def __init__(self, run: str) -> None:
        self._path = Path(run, FOLDER)

    def put(self, key: str, text: str) -> None:
        self._path.mkdir(exist_ok=True)
        replace(self._path / os.path.basename(key), text)

    def get(self, key: str) -> str | None:
        return read(self._path / os.path.basename(key))


def _all_agree(session: Session, name: str, is_same: bool) -> bool:
    """Whether `is_same` is true on all saving ranks. The first of them collects the votes."""
    group_store = store_of(session.rank, session.world_size)
    if group_store is None and not os.path.isdir(session.run):
        return False
    store = group_store or _Folder(session.run)
    answer = f"tierkeep/{session.shared_id or session.run}/stop-{session.handle.attempt}-{name}"
    leader, *voters = sorted(session.settings["savers"])

    def is_decided() -> bool:
        if store.get(answer) is not None:
            return True
        if session.rank != leader:
            return False
        while voters and store.get(f"{answer}-{voters[-1]}") is not None:
            voters.pop()
        if not voters:
            store.put(answer, _SAME)
        return not voters

    if is_same:
        try:
            if session.rank in voters:
                store.put(f"{answer}-{session.rank}", _SAME)
            if until(is_decided, _WAIT_SECONDS):
                return store.get(answer) == _SAME
        except RuntimeError:
            return True  # The store has ended with rank 0, which waits for no further shard.
        except OSError as error:
            logger.warning("could not compare the state with the other ranks: %s", error)
    with contextlib.suppress(OSError, RuntimeError):  # The others then store it after their wait.
        store.put(answer, _STORE)
    return False
