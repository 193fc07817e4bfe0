"""The objects that decide the order of the data: samplers, data sets and their generators."""

from __future__ import annotations

import contextlib
import importlib
import random
import sys
from collections.abc import Iterator
from typing import Any

from tierkeep._loop.values import decode, encode
from tierkeep._rng import is_generator
from tierkeep._state import _encoded, _tree
from tierkeep._state._variables import attributes

#: The attributes in which PyTorch, Accelerate and tqdm keep what they wrap. A `DataLoader` counts
#: under any name.
_LINKS = ("batch_sampler", "sampler", "dataset", "base_dataloader", "iterable")

#: Encoded states by name. The name of a generator of the data is its path, and begins with a dot.
States = dict[str, Any]


def parts_of(data: Any, *, until: str = "") -> dict[str, Any]:
    """`data` and what it wraps, by path, but nothing below an object with the method `until`."""
    parts: dict[str, Any] = {}
    pending = [("", data)]
    loader = getattr(sys.modules.get("torch.utils.data"), "DataLoader", ())
    for path, part in pending:
        if part is None or any(part is known for known in parts.values()):
            continue
        parts[path] = part
        if not (until and hasattr(part, until)):
            for name, value in attributes(part).items():
                if name in _LINKS or issubclass(type(value), loader):
                    pending.append((f"{path}.{name}", value))
    return parts


def set_epoch(data: Any, epoch: int) -> None:
    """An object with a `set_epoch` of its own passes the call on to what it wraps."""
    for part in parts_of(data, until="set_epoch").values():
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


class Generators:
    """The global generators on the CPU, and those in the attributes of the parts of `data`."""

    def __init__(self, data: Any) -> None:
        self._data = data

    def own(self) -> dict[str, Any]:
        found = {}
        for path, part in parts_of(self._data).items():
            for name, value in attributes(part).items():
                if type(value) not in _tree.SCALARS and is_generator(value):
                    found[f"{path}.{name}"] = value
        return found

    def states(self) -> States:
        return {name: encode(one.state_dict()) for name, one in self._all().items()}

    def load(self, states: States) -> None:
        for name, one in self._all().items():
            if name in states:
                one.load_state_dict(decode(states[name]))

    @contextlib.contextmanager
    def kept(self) -> Iterator[None]:
        """Undoes the block's draws."""
        before = self.states()
        try:
            yield
        finally:
            self.load(before)

    def _all(self) -> dict[str, Any]:
        found: dict[str, Any] = {"python": _encoded.Accessors(random.getstate, random.setstate)}
        if sys.modules.get("numpy"):
            module = importlib.import_module("numpy.random")
            found["numpy"] = _encoded.Accessors(lambda: module.get_state(False), module.set_state)
        if torch := sys.modules.get("torch"):
            found["torch"] = _encoded.Accessors(torch.get_rng_state, torch.set_rng_state)
        return found | {name: _encoded.accessors(one) for name, one in self.own().items()}


def differing(states: States, others: States) -> States:
    """Those of `states` that `others` does not have."""
    return {name: state for name, state in states.items() if state != others.get(name)}
