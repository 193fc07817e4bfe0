"""`View`: a source, with more tensors that are computed from it while they are read."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from tierkeep._restore._builder import Key, Part, Source, empty, key_of
from tierkeep._state import _markers, _types
from tierkeep._state.torch import _tensors
from tierkeep._weights._files import copy_box, entry_of, memory, name_of

Compute = Callable[[], Mapping[str, Any]]


class Piece(NamedTuple):
    """A tensor of the source, and its index in a larger tensor."""

    name: str
    index_in_full: tuple[int | range, ...]


class View:
    """Keeps only one computed result in memory at a time."""

    def __init__(self, base: Source) -> None:
        self.base = base
        self.tensors = dict(base.tensors)
        #: Maps the name of each added tensor to the names of the tensors that it is made of.
        self._inputs: dict[str, Sequence[str]] = {}
        self._computed: dict[str, tuple[Compute, str]] = {}
        #: The computed tensors that can be read piece by piece instead.
        self.pieces: dict[str, list[Piece]] = {}

    def add(
        self, results: Mapping[str, Any], compute: Compute, inputs: Sequence[str]
    ) -> dict[str, str]:
        """Adds the tensors that `compute` returns. `results` has their dtypes and shapes. Maps its
        keys to the new names.
        """
        names = {key: f"{key} (conversion {len(self.tensors)})" for key in results}
        for key, name in names.items():
            self.tensors[name], self._inputs[name] = entry_of(results[key]), inputs
            self._computed[name] = compute, key
        return names

    def cast(self, name: str, dtype: str) -> str:
        """Adds a tensor in another dtype, and returns its name."""
        new = f"{name} as {dtype}"
        self.tensors[new] = dtype, self.tensors[name][1]
        self._inputs[new] = self._inputs.get(name, [name])
        if name in self._computed:
            self._computed[new] = self._computed[name]
        return new

    def inputs(self, names: Iterable[str]) -> set[str]:
        """The tensors of the source that reading `names` uses."""
        return {one for name in names for one in self._inputs.get(name, [name])}

    def meta(self, name: str) -> Any:
        """A tensor of torch with the dtype and the shape of `name`, and without values."""
        dtype, shape = self.tensors[name]
        return empty("torch", dtype, (0,), (name,)).new_empty(shape, device="meta")

    def tensor(self, name: str, lib: str = "torch") -> Any:
        """One tensor in new memory."""
        made = empty(lib, *self.tensors[name], (name,))
        self.read([[(self._full_key(name), made)]])
        return made

    def are_equal(self, one: str, other: str) -> bool:
        """Whether two tensors have the same bytes."""
        import hashlib  # Only here: it loads OpenSSL.

        def digest(name: str) -> bytes:
            tensor = self.tensor(name)
            return hashlib.sha256(memory(tensor)).digest()

        is_identical = self.tensors[one] == self.tensors[other]
        return one == other or (is_identical and digest(one) == digest(other))

    def check(self, wanted: Mapping[Key, Any]) -> None:
        """Raises what `read` would raise later, if the source can tell."""
        rows = {key: target for key, target in wanted.items() if name_of(key) not in self._inputs}
        lib = "numpy" if _types.torch_if_imported() is None else "torch"
        for name in self.inputs(name_of(key) for key in wanted.keys() - rows.keys()):
            dtype, shape = self.tensors[name]
            rows[Part(name, shape, (0,) * len(shape), shape, None)] = empty(lib, dtype, (0,), ())
        if hasattr(self.base, "check"):
            self.base.check(rows)

    def read(
        self, turns: Iterable[Sequence[tuple[Key, Any]]], threads: int | None = None
    ) -> tuple[str, list[str]]:
        tier, damaged = "disk", []
        for rows in turns:
            if plain := [row for row in rows if name_of(row[0]) not in self._inputs]:
                tier, more = self.base.read([plain], threads)
                damaged += more
            computed: dict[Compute, list[tuple[Key, Any]]] = {}
            for key, target in rows:
                if self.pieces.get(name_of(key)):
                    self.read([list(self._by_piece(key, target))], threads)
                elif name_of(key) in self._computed:
                    computed.setdefault(self._computed[name_of(key)][0], []).append((key, target))
                elif name_of(key) in self._inputs:
                    self._read_cast(key, target, threads)
            for compute, targets in computed.items():
                results = compute()
                for key, target in targets:
                    copy_box(target, results[self._computed[name_of(key)][1]], key)
                del results
        return tier, damaged

    def _by_piece(self, key: Key, target: Any) -> Iterator[tuple[Key, Any]]:
        """The boxes of the source's tensors that `key` covers, each with its part of `target`."""
        corner = key.offset if isinstance(key, Part) else (0,) * target.ndim
        dtype = self.tensors[name_of(key)][0]
        for name, index in self.pieces[name_of(key)]:
            offset, inside = [], list[int | slice]()
            for at, begin, size in zip(index, corner, target.shape, strict=True):
                span = at if isinstance(at, range) else range(at, at + 1)
                low, high = max(span.start, begin), min(span.stop, begin + size)
                if low >= high:
                    break
                offset += [low - span.start] if at is span else []
                inside.append(slice(low - begin, high - begin) if at is span else low - begin)
            else:
                box, (saved, shape) = target.detach()[tuple(inside)], self.tensors[name]
                name = name if saved == dtype else self.cast(name, dtype)
                yield Part(name, shape, tuple(offset), tuple(box.shape), None), box

    def _read_cast(self, key: Key, target: Any, threads: int | None) -> None:
        [name] = self._inputs[name_of(key)]
        lib = "torch" if hasattr(target, "detach") else "numpy"
        saved = empty(lib, self.tensors[name][0], target.shape, (name,))
        there = key._replace(name=name) if isinstance(key, Part) else self._full_key(name)
        self.base.read([[(there, saved)]], threads)
        _tensors.copy(target, saved)

    def _full_key(self, name: str) -> Key:
        return key_of(_markers.Tensor(name, "torch", False), self.tensors[name][1])
