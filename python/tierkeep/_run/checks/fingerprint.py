"""Checksums of the values in a live state that replicas must have in common (`ranks.py`).

Values that differ in any data-parallel job are skipped: buffers of modules, the seeds that loaders
draw for their workers, and single floats outside objects, such as a loss or a time. The generators
of an `Rng` are compared only between ranks with the same seed, because the others get a new one.
"""

from __future__ import annotations

import contextlib
import enum
import marshal
import numbers
import pathlib
import zlib
from collections.abc import Callable
from typing import Any

from tierkeep._state import _encoded, _jax, _jax_refs, _markers, _tree, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state._rng import Rng
from tierkeep._state.torch import _tensors
from tierkeep._state.torch._trained import Base, Trained

#: About this many elements of a tensor or a list of numbers are read.
_SAMPLES = 256
#: JAX would compile a slice for each shape, so only arrays up to this size are read, in full.
_JAX_ELEMENTS_MAX = 1 << 16
_VISITS_MAX = 200_000
# The buffers are named for objects that hold a module's state, such as a weight average.
_SKIPPED_KEYS = {"_base_seed", "_shared_seed", "running_mean", "running_var", "num_batches_tracked"}
_SKIPPED_KEYS |= {_markers.PER_RANK}


class Fingerprint:
    """The checksums of `state`. Skips the paths that `skips` matches, and without `tensors` also
    tensors and modules.

    Raises:
        OverflowError: the state has too many values or levels.
    """

    def __init__(self, state: Any, tensors: bool, skips: Callable[[Keys], bool] | None) -> None:
        #: Maps the checksum of a path and its value to the path.
        self.paths: dict[int, Keys] = {}
        #: Maps the checksum of a generator in `paths` to the checksum of its seed.
        self.seeds: dict[int, int] = {}
        #: Where the state has an `Rng`.
        self.rng: Keys | None = None
        self._tensors, self._skips, self._visits = tensors, skips, 0
        self._torch = torch = _types.torch_if_imported()
        # A loader that has not started draws a random number in `state_dict`.
        generator = torch and torch.get_rng_state()
        try:
            self._visit(state, (), False)
        finally:
            if torch:
                torch.set_rng_state(generator)

    def add_generators(self, positions: dict[str, tuple[int, int]]) -> None:
        """Adds `_rng.positions`, if the state has an `Rng`."""
        if self.rng is None:
            return
        for name, (seed, position) in positions.items():
            checksum = zlib.crc32(f"{name} {seed} {position}".encode())
            self.paths[checksum] = (*self.rng, name)
            self.seeds[checksum] = zlib.crc32(f"{name} {seed}".encode())

    def words(self) -> list[int]:
        """What another rank needs for `differences`."""
        return [*self.paths, *self.seeds.values()]

    def differences(self, theirs: set[int]) -> list[Keys]:
        """The paths that have other values on the rank whose `words` these are."""
        differing = (checksum for checksum in self.paths if checksum not in theirs)
        return [self.paths[c] for c in differing if c not in self.seeds or self.seeds[c] in theirs]

    def _visit(self, live: Any, keys: Keys, in_object: bool) -> None:
        self._visits += 1
        if self._visits > _VISITS_MAX or len(keys) > _tree.DEPTH_MAX:
            raise OverflowError("the state has too many values or levels")
        if self._skips and self._skips(keys):
            return
        if isinstance(live, Rng):
            self.rng = keys
            return
        below = _tree.children(live)
        if below is None:
            if _tree.is_object(live) or _encoded.accessors(live):
                self._visit(self._state_of(live), keys, True)
            elif (data := self._bytes_of(live, in_object)) is not None:
                self.paths[zlib.crc32(data, zlib.crc32(ascii(place(keys)).encode()))] = keys
        elif not isinstance(below, dict) and below and type(below[0]) in _tree.SCALARS:
            for index in range(0, len(below), len(below) // _SAMPLES + 1):
                self._visit(below[index], (*keys, index), in_object)
        else:
            for key, value in _tree.items(below):
                if not (isinstance(key, str) and key.rpartition(".")[2] in _SKIPPED_KEYS):
                    self._visit(value, (*keys, key), in_object)

    def _state_of(self, live: Any) -> Any:
        if isinstance(live, Base):
            return live.sha256  # Only a rank that saves finds out which tensors have changed.
        live = live.model if isinstance(live, Trained) else live
        if self._torch and isinstance(live, self._torch.nn.Module):
            if not self._tensors:
                return None
            return dict(live.named_parameters()) | {
                f"{name}._extra_state".lstrip("."): part.get_extra_state()
                for name, part in live.named_modules()
                if type(part).get_extra_state is not self._torch.nn.Module.get_extra_state
            }
        # ZeroRedundancyOptimizer raises on all ranks but the one that has gathered its state.
        with contextlib.suppress(Exception):
            accessors = None if _tree.is_object(live) else _encoded.accessors(live)
            return (accessors or live).state_dict()
        return None

    def _bytes_of(self, live: Any, in_object: bool) -> bytes | None:
        """None for a value that is not compared."""
        if _tree.is_tensor(live):
            is_loss = not in_object and live.ndim == 0 and "float" in str(live.dtype)
            if not self._tensors or is_loss:
                return None
            # Version 2 does not depend on which objects are shared.
            return marshal.dumps((tuple(live.shape), self._sample(live)), 2)
        if isinstance(live, numbers.Number):
            return repr(live).encode() if in_object or hasattr(live, "__index__") else None
        if isinstance(live, str | bytes):
            return ascii(live[:: len(live) // _SAMPLES**2 + 1]).encode()
        if isinstance(live, set | frozenset) and live:
            return ascii(sorted(map(repr, live)) if len(live) <= _SAMPLES else len(live)).encode()
        return ascii(live).encode() if isinstance(live, enum.Enum | pathlib.PurePath) else None

    def _sample(self, tensor: Any) -> Any:
        """Evenly spaced elements. None for a sharded, sparse, quantized or offloaded tensor."""
        with contextlib.suppress(RuntimeError, TypeError):
            if _jax.is_array(tensor):
                tensor = _jax_refs.current(tensor)
                is_cheap = tensor.is_fully_addressable and tensor.size <= _JAX_ELEMENTS_MAX
                return _types.library("numpy").asarray(tensor).tobytes() if is_cheap else None
            per_axis = round(_SAMPLES ** (1 / max(tensor.ndim, 1)))
            grid = tuple(slice(None, None, -(-size // per_axis) or 1) for size in tensor.shape)
            if not hasattr(tensor, "detach"):
                return tensor[grid].tobytes()
            if type(tensor) in _types.plain_tensor_types() and not _tensors.lacks_storage(tensor):
                return tensor.detach()[grid].tolist()
        return None
