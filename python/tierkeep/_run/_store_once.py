"""`StoreOnce`: under DDP, each node stores one copy of the tensors that are identical on all ranks.

They are stored like replicated DTensors, so the ranks divide the work, and readers know the format.

# Invariants

- A tensor is marked only if all ranks have reported the checksum that it has now. DDP alone proves
  nothing: hooks, `no_sync` and per-rank optimizers make replicas differ, at any step.
- All ranks mark the same tensors in a step. If a rank is late, they mark none.
- If one rank stops comparing, all do, for the rest of the attempt.
- A rank relies only on ranks with the same RAM tier, so a resume needs no other node.
- A tensor that has differed is compared again only when another one begins to differ. Until then
  each rank sends one word for each save.
"""

from __future__ import annotations

import functools
import hashlib
import logging
from collections.abc import Collection, Mapping
from typing import Any

from tierkeep._cluster.nodes import Nodes
from tierkeep._cluster.ranks.entries import SharedEntries
from tierkeep._cluster.ranks.group import Group
from tierkeep._cluster.ranks.store import distributed
from tierkeep._device import sums as word_sums
from tierkeep._state.torch import _ddp
from tierkeep._state.torch._expanded import Expanded

logger = logging.getLogger("tierkeep")

#: Well below the 30 s that torchrun leaves for the last save.
_WAIT_SECONDS = 10.0
#: For a rank 0 that is sure to come, because all ranks enter a scheduled save (`Agreement`). The
#: others would wait for it in their next step anyway.
_EVALUATION_SECONDS = 1800.0
#: After so many late saves in a row, the ranks no longer wait: the script may save them in turns.
_LATE_SAVES_MAX = 2


class StoreOnce:
    """One rank's part. The methods return what to give to the core in place of `state`."""

    def __init__(self, nodes: Nodes, settings: Mapping[str, Any], allow_pickle: set[str]) -> None:
        self._nodes = nodes
        self._settings = settings
        self._allow_pickle = allow_pickle
        #: Whether the arguments of the Checkpointer allow it.
        self.is_allowed = False
        #: Whether rank 0 saves each step that another rank saves, and waits for none before that.
        self.expects_rank_0 = False
        self._late_saves = 0
        # The last comparison: its attempt and step, and the checksums that all ranks had.
        self._compared_at = (-1, -1)
        self._common: set[str] = set()
        self._differing: set[str] = set()

    def expected(self, state: Any) -> Any:
        """Only for reserving memory: assumes that tensors are identical until they differ."""
        if not self.applies_to(state):
            return state
        expanded = Expanded(state, self._allow_pickle)
        return expanded.marked(expanded.tensors.keys() - self._differing, self._nodes.neighbours)

    def for_save(self, attempt: int, step: int, state: Any) -> Any:
        """Compares the state with those of the other ranks."""
        if (attempt, step) <= self._compared_at:  # A single rank may repeat a save, to add a tag.
            return self.as_last_saved(state)
        if attempt != self._compared_at[0]:
            self._late_saves = 0
        if not self.applies_to(state):
            self._common = set()
            return state
        expanded = Expanded(state, self._allow_pickle)
        series = f"{self._settings['attempt_id']}/identical-{attempt}"
        identical = self._compare(series, step, expanded.tensors)
        if identical is None:
            identical = {}
            self._note_late(series, step)
        else:
            self._late_saves = 0
            self._differing = expanded.tensors.keys() - identical.keys()
        self._common = set(identical.values())
        self._compared_at = (attempt, step)
        return expanded.marked(identical, self._nodes.neighbours)

    def as_last_saved(self, state: Any) -> Any:
        """Marks what the last save has marked, if it is unchanged. Waits for no rank."""
        if not self._common:
            return state
        expanded = Expanded(state, self._allow_pickle)
        own = _checksums(expanded.tensors, expanded.tensors.keys() - self._differing)
        unchanged = [name for name, checksum in own.items() if checksum in self._common]
        return expanded.marked(unchanged, self._nodes.neighbours)

    def applies_to(self, state: Any) -> bool:
        """Whether the ranks compare such a state."""
        size = self._settings["world_size"]
        return (
            self.is_allowed
            and self._late_saves < _LATE_SAVES_MAX
            and len(self._settings["savers"]) == size
            and bool(self._nodes.neighbours)
            and _ddp.is_in(state)
            and distributed() is not None
            and self._entries().exists()
        )

    def _entries(self) -> SharedEntries:
        return SharedEntries(self._settings["rank"], self._settings["world_size"])

    def _has_any_left(self, series: str) -> bool:
        """Whether some rank has stopped comparing."""
        try:
            return self._entries().read(f"tierkeep/{series}/left") is not None
        except RuntimeError:
            return False

    def _words_of_all(self, series: str, name: str, words: list[str]) -> set[str] | None:
        """The words that all ranks have. None if a rank is late."""
        group = Group.named(self._settings["rank"], self._settings["world_size"], series)
        if group is None:
            return None
        waits_for_evaluation = self.expects_rank_0 and group.rank != 0
        seconds = _EVALUATION_SECONDS if waits_for_evaluation else _WAIT_SECONDS
        is_in_vain = functools.partial(self._has_any_left, series)
        common = group.try_decide(name, words, _intersection, seconds, is_in_vain)
        return None if common is None else set(common)

    def _compare(self, series: str, step: int, tensors: dict[str, Any]) -> dict[str, str] | None:
        """The checksums of the tensors that all ranks have. None if a rank is late."""
        own = _checksums(tensors, tensors.keys() - self._differing)
        summary = hashlib.sha256(" ".join(sorted(own.values())).encode()).hexdigest()
        common = self._words_of_all(series, f"{step}/all", [summary])
        if common is None:
            return None
        if summary in common:
            return own
        own |= _checksums(tensors, tensors.keys() - own.keys())
        common = self._words_of_all(series, f"{step}/each", [*own.values()])
        if common is None:
            return None
        return {name: checksum for name, checksum in own.items() if checksum in common}

    def _note_late(self, series: str, step: int) -> None:
        self._late_saves += 1
        is_for_good = self._late_saves == _LATE_SAVES_MAX or self._has_any_left(series)
        if is_for_good:
            self._late_saves = _LATE_SAVES_MAX
            self._entries().post(f"tierkeep/{series}/left", "yes")
        if self._settings["rank"] == 0:
            logger.log(
                logging.WARNING if is_for_good else logging.INFO,
                "the ranks did not all save step %d within %g s, so each stores its own copy of "
                "the model%s. To store one copy, save before work that only some ranks do",
                step,
                _WAIT_SECONDS,
                " from now on" if is_for_good else "",
            )


def _intersection(reports: list[list[str]]) -> list[str]:
    return [*set(reports[0]).intersection(*reports[1:])]


def _checksums(tensors: dict[str, Any], names: Collection[str]) -> dict[str, str]:
    """For each name, a checksum of that name and of its tensor's bytes."""
    try:
        totals = word_sums.of([tensors[name] for name in names])
    except RuntimeError as error:  # Such as a device without free memory, which a save can bear.
        logger.info("could not compare the ranks' tensors, so each stores its own: %s", error)
        return {}
    return {
        name: hashlib.blake2b(f"{name} {total}".encode(), digest_size=12).hexdigest()
        for name, total in zip(names, totals, strict=True)
    }
