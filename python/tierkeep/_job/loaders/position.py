"""A place in the data, and the same place for other ranks or another batch size. Pure functions."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tierkeep._job.loaders.generators import States


@dataclass
class Position:
    """A place in the data, as a checkpoint stores it."""

    epoch: int = 0
    #: How many batches of this epoch were handed out.
    batches: int = 0
    #: The generators as they were before this epoch.
    start: States = field(default_factory=dict)
    #: What the reader needs besides.
    details: dict[str, Any] = field(default_factory=dict)
    #: `Reader.kind`, `rows`, `replicas` and `batch_size` at the save. 0 is an unknown number.
    kind: str = ""
    rows: int | None = None
    replicas: int = 1
    batch_size: int = 1
    #: The number of batches in an epoch.
    length: int | None = None

    @classmethod
    def of(cls, saved: dict[str, Any]) -> Position:
        """A later release may have stored more."""
        return cls(**{name: saved[name] for name in vars(cls()).keys() & saved.keys()})

    @property
    def is_at_end(self) -> bool:
        return self.length is not None and self.batches >= self.length


class Change(NamedTuple):
    """How this rank differs from the one that has saved a position."""

    is_other_rank: bool = False
    #: The numbers of ranks at the save and now, if they differ.
    worlds: tuple[int, int] | None = None
    #: Whether a batch of all ranks together has another number of rows.
    has_other_batches: bool = False
    #: The saved generators that this rank may take over. None: all.
    shared: Container[str] | None = None
    #: The generators that an earlier release has not saved. Only a replay can advance them.
    unsaved: Container[str] = ()
    #: Whether another length of the epoch moves the position, also with the same ranks.
    follows_length: bool = False

    @property
    def is_none(self) -> bool:
        """Whether the batches must be those of the earlier start."""
        return not (self.is_other_rank or self.worlds or self.has_other_batches)

    def taken(self, states: States) -> States:
        if self.shared is None:
            return states
        return {name: state for name, state in states.items() if name in self.shared}

    def in_words(self) -> str:
        """Only for other ranks or other batches."""
        if self.worlds:
            return "the number of ranks has changed from {} to {}".format(*self.worlds)
        return "the batch size has changed"


def change_of(
    saved: tuple[int | None, int],
    now: tuple[int, int],
    origins: dict[str, int],
    own: dict[str, int],
) -> Change:
    """`saved` and `now` are a rank and the number of ranks. A rank takes over another rank's
    generator only if it has the same checksum in the saved `origins` and in its `own`.
    """
    worlds = None if saved[1] == now[1] else (saved[1], now[1])
    if saved[0] == now[0]:
        return Change(worlds=worlds)
    shared = {name for name, origin in origins.items() if origin == own.get(name)}
    return Change(is_other_rank=True, worlds=worlds, shared=shared)


def strides(saved: Position, now: Position) -> tuple[int, int]:
    """By how many rows a batch of each rank advances the epoch, at the save and now."""
    before = (saved.replicas or now.replicas) * (saved.batch_size or now.batch_size)
    return before, now.replicas * now.batch_size


def is_divided_otherwise(saved: Position, now: Position) -> bool:
    """Whether the length of an epoch has changed by more than `strides` explain."""
    if not saved.length or not now.length:
        return False
    before, after = strides(saved, now)
    # Samplers that fill batches up to a number of tokens vary a little from start to start.
    rounding = before + after if before != after else max(saved.length // 20, 1) * before
    return abs(saved.length * before - now.length * after) > rounding


def batches_done(saved: Position, now: Position, change: Change) -> int:
    """How many of today's batches the rows before `saved` fill. An epoch that had ended has still
    ended, and any other one has a batch left.
    """
    before, after = strides(saved, now)
    if (change.worlds or change.follows_length) and is_divided_otherwise(saved, now):
        before, after = now.length or 1, saved.length or 1
    if before == after and (saved.length == now.length or not change.follows_length):
        return saved.batches
    batches = saved.batches * before // after
    if saved.length is None or not now.length:
        return batches
    return now.length if saved.is_at_end else min(batches, now.length - 1)


def affected_rows(saved: Position) -> str:
    """A sentence about the rows that are at risk if the rest of the epoch has another order."""
    if not saved.rows or not saved.length:
        return (
            f"The rows of the {saved.batches} batches before the restart may come again in this "
            "epoch, and as many others may be left out"
        )
    read = min(saved.rows * saved.batches // saved.length, saved.rows)
    return (
        f"About {read} of its {saved.rows} rows had been read, so up to "
        f"{min(read, saved.rows - read)} of those may come again, and as many of the others may "
        "be left out"
    )
