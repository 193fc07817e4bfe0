"""`Refs`: writes restored arrays into the mutable arrays of JAX that a state has."""

from __future__ import annotations

from typing import Any

from tierkeep._state import _jax
from tierkeep._state._paths import Keys, place
from tierkeep.errors import MismatchError


class Refs:
    """The refs of one restore."""

    def __init__(self) -> None:
        #: The refs that the restore will write to, by id.
        self.planned: dict[int, Any] = {}
        self._written: dict[int, Keys] = {}

    def add(self, ref: Any) -> None:
        """Registers a ref before anything is written, so that the backup has it."""
        self.planned[id(ref)] = ref

    def write(self, ref: Any, array: Any, keys: Keys) -> Any:
        """Gives the ref at `keys` the values of `array`, and returns the ref."""
        first = self._written.setdefault(id(ref), keys)
        if first == keys:
            ref[...] = array
        elif not _jax.are_equal(ref, array):
            what = f"{place(first)} and {place(keys)}: saved with different values"
            raise MismatchError(
                f"{what}, but they are one ref in the state, which is now partly restored. Create "
                "a separate ref for each path, with jax.new_ref",
                [what],
            )
        return ref
