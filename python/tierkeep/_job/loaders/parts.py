"""The objects that decide the order of the data: loaders, samplers and data sets."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sized
from typing import Any

from tierkeep._state import _data_libraries
from tierkeep._state._variables import attributes

#: The attributes in which PyTorch, Accelerate and tqdm keep what they wrap. A loader counts under
#: any name.
_LINKS = ("batch_sampler", "sampler", "dataset", "base_dataloader", "iterable")
#: A longer list or dict has rows, and no loaders.
_LOADERS_MAX = 256
#: So many wrappers may lie between a part and a loader.
_WRAPPERS_MAX = 3


def loader_class() -> Any:
    """PyTorch's `DataLoader`. If the script has not imported it, `()`, which matches no class."""
    return getattr(sys.modules.get("torch.utils.data"), "DataLoader", ())


def is_loader(value: Any) -> bool:
    """Whether `value` is a `DataLoader` of any class, or Accelerate's wrapper around one."""
    return issubclass(type(value), loader_class()) or _data_libraries.is_of_accelerate(value)


def parts_of(
    data: Any, *, until: Callable[[Any], bool] | None = None, is_deep: bool = True
) -> dict[str, Any]:
    """`data` and what it wraps, by path, but nothing below a part for which `until` is true.
    Without `is_deep`, it leaves out loaders in lists and dicts, and those in further wrappers.
    """
    parts: dict[str, Any] = {}
    pending = [("", data)]
    for path, part in pending:
        if part is None or any(part is known for known in parts.values()):
            continue
        parts[path] = part
        if until is not None and until(part):
            continue
        for name, value in attributes(part).items():
            is_link = name in _LINKS or is_loader(value)
            if is_link or (is_deep and _wraps_loader(value, _WRAPPERS_MAX)):
                pending.append((f"{path}.{name}", value))
            elif is_deep:
                pending += [(f"{path}.{name}.{key}", one) for key, one in _loaders_in(value)]
    return parts


def _wraps_loader(value: Any, depth: int) -> bool:
    if depth == 0 or not hasattr(type(value), "__iter__"):
        return False
    members = attributes(value).values()
    return any(is_loader(member) or _wraps_loader(member, depth - 1) for member in members)


def _loaders_in(value: Any) -> Iterator[tuple[Any, Any]]:
    if type(value) in (list, tuple, dict) and len(value) <= _LOADERS_MAX:
        items = value.items() if isinstance(value, dict) else enumerate(value)
        yield from ((key, item) for key, item in items if is_loader(item))


def set_epoch(data: Any, epoch: int, *, is_deep: bool = True) -> None:
    """An object with a `set_epoch` of its own passes the call on to what it wraps. A loader that
    counts the epochs itself is left alone.
    """

    def is_last(part: Any) -> bool:
        return hasattr(part, "set_epoch") or _data_libraries.counts_epochs(part)

    for part in parts_of(data, until=is_last, is_deep=is_deep).values():
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


def length_of(data: Any) -> int | None:
    """None for a stream. Loaders raise errors of many kinds for those."""
    try:
        return len(data) if isinstance(data, Sized) else None
    except Exception:
        return None


def samplers_of(data: Any) -> dict[str, Any]:
    return {path: part for path, part in parts_of(data).items() if path.endswith("sampler")}


def has_only_samplers_of(data: Any, *packages: str) -> bool:
    """Whether the classes of all its samplers are from these packages."""
    prefixes = tuple(f"{package}." for package in packages)
    return all(type(one).__module__.startswith(prefixes) for one in samplers_of(data).values())


class Counters:
    """The integers in the attributes of some parts. One without `set_epoch` may count the epochs
    itself.
    """

    def __init__(self, parts: Callable[[], dict[str, Any]]) -> None:
        self._parts = parts
        self._first = self.now()

    def changed(self) -> dict[str, int]:
        """Those that have changed since the job began."""
        return {key: value for key, value in self.now().items() if value != self._first.get(key)}

    def of_epochs(self, epoch: int) -> dict[str, int]:
        """Those that have grown by one in each epoch before this one."""
        changed = self.changed().items()
        return {key: value for key, value in changed if value - epoch == self._first.get(key)}

    def load(self, changed: dict[str, int]) -> None:
        """Goes back to the moment of `changed`."""
        self.set(self._first | changed)

    def set(self, values: dict[str, int]) -> None:
        parts = self._parts()
        for key, value in values.items():
            path, _, name = key.rpartition(".")
            attributes(parts.get(path))[name] = value

    def now(self) -> dict[str, int]:
        found = {}
        for path, part in self._parts().items():
            for name, value in attributes(part).items():
                if type(value) is int:
                    found[f"{path}.{name}"] = value
        return found
