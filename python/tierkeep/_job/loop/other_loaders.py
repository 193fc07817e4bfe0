"""Keeps the script's other loaders, such as that for validation, from shifting its random numbers.

A loader with persistent workers draws their seed only at its first use. After a resume it would
draw one more, and all later numbers would differ. So a checkpoint lists the loaders that have drawn
theirs, and the next start gives these a seed from a generator of their own.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable, Iterable
from typing import Any

from tierkeep._base._changes import Changes
from tierkeep._base.settings._versions import module_if_has
from tierkeep._job.loaders.parts import length_of

_watching: weakref.WeakSet[OtherLoaders] = weakref.WeakSet()


class OtherLoaders:
    """Those that existed before the loop. One that a step creates draws its seed in every start."""

    def __init__(self, changes: Changes, own: Iterable[Any]) -> None:
        #: The ids of the loop's own loaders, and of those that were created since.
        self.ignored = set(map(id, own))
        #: Descriptions of those that have drawn their seed: in earlier starts only, and the rest.
        self.earlier: list[str] = []
        self._now: list[str] = []
        if module := module_if_has("torch.utils.data", "DataLoader"):
            _watching.add(self)
            changes.patch(module.DataLoader, "__init__", _noting_creation)
            changes.patch(module.DataLoader, "_get_iterator", _drawing_once)

    def started(self) -> list[str]:
        return self.earlier + self._now

    def note_start(self, loader: Any) -> bool:
        """Returns whether an earlier start of the job has drawn this loader's seed."""
        if id(loader) in self.ignored:
            return False
        description = f"{length_of(loader.dataset)} rows in batches of {loader.batch_size}"
        self._now.append(description)
        if description not in self.earlier:
            return False
        self.earlier.remove(description)
        return True


def _noting_creation(create: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(create)
    def method(self: Any, *args: Any, **options: Any) -> None:
        for watch in list(_watching):
            watch.ignored.add(id(self))
        create(self, *args, **options)

    return method


def _drawing_once(start: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(start)
    def method(self: Any) -> Any:
        has_drawn = [watch.note_start(self) for watch in list(_watching) if self.persistent_workers]
        if not any(has_drawn):
            return start(self)
        torch = sys.modules["torch"]
        generator = self.generator
        self.generator = torch.Generator(torch.empty(0).device)
        self.generator.manual_seed(int(torch.get_rng_state().sum()))
        try:
            return start(self)
        finally:
            self.generator = generator

    return method
