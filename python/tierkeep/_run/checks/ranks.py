"""Warns if a rank that does not save (`ranks=`) has values that no checkpoint gets.

A saving rank publishes a `Fingerprint` of its state, and the ranks that would restore its shard
compare their own with it. It goes through the store of the process group, or without one through
the run's folder. A rank also records its differences in that folder, for the next resume.

# Invariants

- If all ranks save, nothing is compared or written.
- States are compared before a resume overwrites them, at the first step, and at `_CHECKED_SAVES`.
  Every other save only increments a counter.
- There is no collective, and training never waits for another rank: a background thread does the
  exchange. `closing` waits for it for at most `_CLOSE_SECONDS`.
- Only fingerprints of the same attempt and step are compared.
- A comparison that fails is logged, and fails nothing else.
"""

from __future__ import annotations

import copy
import json
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from tierkeep._base import _advice
from tierkeep._base._advice import some
from tierkeep._base._files import read, replace
from tierkeep._base.settings._address import is_url
from tierkeep._cluster.ranks.entries import SharedEntries
from tierkeep._cluster.ranks.store import until
from tierkeep._restore._plan import RestoreOptions
from tierkeep._restore._request import Request
from tierkeep._run.checks.base import Check, Facts, Saved
from tierkeep._run.checks.fingerprint import Fingerprint
from tierkeep._state._paths import Exclude, Keys, place
from tierkeep._state._rng import positions
from tierkeep._tierkeep import Found

logger = logging.getLogger("tierkeep")

#: Which saves of a process are compared. States may begin to differ after a warm-up.
_CHECKED_SAVES = (1, 2, 32, 1024)
_WAIT_SECONDS = 600.0
_CLOSE_SECONDS = 2.0
FOLDER = "_ranks"
_ADVICE = (
    "Leave out ranks= so that every rank saves (replicated= stores identical CPU tensors once), or "
    "remove these values from the state"
)


class RankCheck(Check):
    """One rank's part in the comparison."""

    def __init__(self, facts: Facts) -> None:
        super().__init__(facts)
        session = facts.session
        self._positions: dict[str, tuple[int, int]] = {}
        self._session, savers = session, session.settings["savers"]
        self._is_on, self._saves = len(savers) < session.world_size, session.rank in savers
        self._save_count = 0
        self._threads: list[threading.Thread] = []
        self._deadline = math.inf
        self._lock = threading.Lock()
        # Paths that have differed during this training run; top-level keys that a warning named.
        self._differing: dict[Keys, None] = {}
        self._reported: set[Keys] = set()

    def resuming(self, found: Found, state: Any, request: Request, options: RestoreOptions) -> None:
        """Warns if the resume will replace this rank's own values with those of another rank."""
        # They record their matches.
        included, excluded = copy.deepcopy((options.include, options.exclude or Exclude()))

        def is_restored(keys: Keys) -> bool:
            parents = [keys[:depth] for depth in range(len(keys) + 1)]
            return any(map(included, parents)) and not any(map(excluded, parents))

        advice = _advice.offer(" {} keeps the script's values at every start.", "exclude=...")

        def report(paths: list[Keys]) -> None:
            if named := self._name_new(filter(is_restored, paths)):
                logger.warning(
                    "rank %d resumes with rank %d's values of %s, although its own were different: "
                    "it did not save step %d.%s %s",
                    *(self._session.rank, found.rank, named, found.step, advice, _ADVICE),
                )

        is_foreign = found.rank != self._session.rank
        if is_foreign:
            report(self._recorded())
        if self._is_on and (self._saves or is_foreign):
            # Without tensors: a new model may be random on each rank, which a resume repairs.
            self._start("resume", found.step, lambda: Fingerprint(state, False, excluded), report)

    def skipped(self, step: int, state: Any) -> None:
        if self._is_on and not self._save_count:
            self._compare(step, state, is_saved=False)

    def saved(self, save: Saved) -> None:
        self._save_count += 1
        if self._is_on and self._save_count in _CHECKED_SAVES:
            self._compare(save.step, save.state, is_saved=True)

    def _compare(self, step: int, state: Any, *, is_saved: bool) -> None:
        def report(paths: list[Keys]) -> None:
            session = self._session
            if named := self._name_new(paths):
                logger.warning(
                    "rank %d does not save, but at step %d it differs from rank %d in %s. A resume "
                    "will lose these values and give it those of that rank. %s",
                    *(session.rank, step, session.shard_rank, named, _ADVICE),
                )
            if is_saved:
                self._record(paths)

        self._start(f"save-{self._save_count}", step, lambda: self._fingerprint(state), report)

    def _fingerprint(self, state: Any) -> Fingerprint:
        taken = Fingerprint(state, True, None)
        before, now = self._positions, positions(self.facts.script.seeds)
        # A generator that only the saving rank uses, as for an evaluation, is no loss.
        used = {name: at for name, at in now.items() if self._saves or before.get(name, at) != at}
        taken.add_generators(used)
        self._positions = now
        return taken

    def closing(self) -> None:
        """Gives comparisons in progress a moment to finish."""
        now = time.monotonic()
        self._deadline = now + _CLOSE_SECONDS / 2
        for thread in self._threads:
            thread.join(max(0.0, now + _CLOSE_SECONDS - time.monotonic()))

    def _start(
        self,
        name: str,
        step: int,
        take: Callable[[], Fingerprint],
        report: Callable[[list[Keys]], None],
    ) -> None:
        session = self._session
        if session.opened is None or (attempt := session.opened.attempt) is None:
            return
        name, label = f"{session.shard_rank}-{name}", f"{attempt}-{step}"
        key = f"tierkeep/{session.shared_id or session.run}/{name}-{label}"

        entries = SharedEntries(session.rank, session.world_size)

        def exchange(own: Fingerprint, has_store: bool) -> None:
            try:
                if self._saves:
                    text = " ".join([label, *map(str, own.words())])
                    if has_store:
                        entries.post(key, text)
                    else:
                        self._write(name, text)
                    return
                theirs = self._wait(
                    lambda: entries.read(key) if has_store else read(self._file(name)), label
                )
                report(own.differences(theirs))
            except Exception as error:
                _log_failure(error)

        try:
            entries.hold()
            arguments = (take(), entries.exists())
            thread = threading.Thread(None, exchange, "tierkeep-ranks", arguments, daemon=True)
            thread.start()
            self._threads.append(thread)
        except Exception as error:
            _log_failure(error)

    def _wait(self, get: Callable[[], str | None], label: str) -> set[int]:
        """The checksums that the saving rank publishes under `label`."""
        words: list[str] = []

        def has_arrived() -> bool:
            words[:] = (get() or "").split()
            return words[:1] == [label]

        until(lambda: has_arrived() or time.monotonic() > self._deadline, _WAIT_SECONDS)
        if words[:1] != [label]:
            raise TimeoutError(f"the checksums of rank {self._session.shard_rank} did not arrive")
        return set(map(int, words[1:]))

    def _name_new(self, paths: Iterable[Keys]) -> str:
        """Lists the entries of the state that no warning has named yet, each with one path."""
        groups: dict[Keys, list[Keys]] = {}
        with self._lock:
            for keys in paths:
                if keys[:1] not in self._reported:
                    groups.setdefault(keys[:1], []).append(keys)
            self._reported.update(groups)
        rows = groups.values()
        return some(
            [place(one) + f" (and {len(more)} more)" * bool(more) for one, *more in rows], 8
        )

    # -- files in the run's folder -----------------------------------------------------------

    def _file(self, name: str) -> Path:
        if is_url(self._session.run):
            raise FileNotFoundError("the run has no folder")
        return Path(self._session.run, FOLDER, name)

    def _write(self, name: str, text: str) -> None:
        self._file(name).parent.mkdir(exist_ok=True)  # No parents: a deleted run stays deleted.
        replace(self._file(name), text)

    def _record(self, paths: list[Keys]) -> None:
        if is_url(self._session.run):
            return
        with self._lock:
            self._differing.update(dict.fromkeys(paths))
            differing = list(self._differing)
        name = f"{self._session.rank}-differences"
        if differing:
            self._write(name, json.dumps(differing, default=str))
        else:
            self._file(name).unlink(missing_ok=True)

    def _recorded(self) -> list[Keys]:
        try:
            text = self._file(f"{self._session.rank}-differences").read_text()
            return [
                tuple(k if type(k) is int else str(k) for k in keys) for keys in json.loads(text)
            ]
        except (OSError, ValueError, TypeError):
            return []


def _log_failure(error: Exception) -> None:
    # A saving rank that is slower than `close` waits is no fault.
    level = logging.INFO if isinstance(error, TimeoutError) else logging.WARNING
    logger.log(level, "could not check that the ranks have identical states: %s", error)
