"""`Request`: what a caller asks of a restore."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from tierkeep._restore._differences import Strict
from tierkeep._restore._rename import Rename


class Request(NamedTuple):
    """The arguments of `Checkpointer.restore` that decide what is filled, and how."""

    read_only: bool = False
    strict: Strict = True
    include: Iterable[str] | None = None
    exclude: Iterable[str] | None = None
    rename: Rename | None = None
    cast: bool = False
    grow: tuple[str, ...] = ()
    #: Whether `init_from` may lack tensors of the state, whatever `strict` is.
    partial_init: bool = False
    #: See `_run/_new_settings.py`.
    apply_changes: bool | None = None

    @property
    def is_training_state(self) -> bool:
        """Whether the script will save this state. With `include`, it may be only a part."""
        return not self.read_only and self.include is None
