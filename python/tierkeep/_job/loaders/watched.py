"""`Watch`: notices the loaders that a generator reads, and what it does with their batches.

A generator has no attributes that lead to its loaders. But while it is asked for a batch,
`iter(loader)` in that thread goes to the watch, which gives each loader a `Follower`.

# Invariants

- The generator gets the batches, and draws the random numbers, that it does without tierkeep.
- Loaders are numbered in the order in which the generator first reads them.
- A loader that the script has dropped is released.
"""

from __future__ import annotations

import functools
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from tierkeep._base._changes import Changes
from tierkeep._job.loaders.checksums import Sample
from tierkeep._job.loaders.passes import Follower, Passes
from tierkeep._job.loaders.readers import Reader

#: The classes whose `__iter__` is watched, by module.
_LOADERS = (
    ("torch.utils.data", "DataLoader"),
    ("torchdata.stateful_dataloader", "StatefulDataLoader"),
    ("accelerate.data_loader", "DataLoaderShard"),
    ("accelerate.data_loader", "DataLoaderDispatcher"),
)
#: So many batches of each loader are checked for changes in place.
_CHECKED = 3


class _Thread(threading.local):
    #: The watch whose generator is running. None while a loader is, which may have loaders inside.
    watch: Watch | None = None


_thread = _Thread()


def _watching(owner: type, original: Callable[[Any], Any]) -> Callable[[Any], Any]:
    @functools.wraps(original)
    def method(self: Any) -> Any:
        watch = _thread.watch
        if watch is None:
            return original(self)
        _thread.watch = None
        try:
            # A reader would call the `__iter__` of a subclass, which is running already.
            is_outermost = type(self).__iter__ is owner.__iter__  # type: ignore[attr-defined]
            found = watch.begin_pass(self) if is_outermost else None
            return original(self) if found is None else found
        finally:
            _thread.watch = watch

    return method


class _Pass:
    """What the generator gets in place of a loader's iterator."""

    def __init__(self, watch: Watch, follower: Follower, batches: Iterator[Any]) -> None:
        self._watch = watch
        self._follower = follower
        self._number = follower.passes
        self._batches = batches

    def __iter__(self) -> _Pass:
        return self

    def __next__(self) -> Any:
        follower, running = self._follower, _thread.watch
        is_newest = self._number == follower.passes
        now = follower.now if is_newest else Passes(drawn={})
        if now.drawn is None:
            follower.note_first_batch()
        if is_newest and follower.rest is not None:
            self._batches, follower.rest = follower.rest, None
        _thread.watch = None
        try:
            batch = next(self._batches)
        except StopIteration:
            now.has_ended = True
            self._watch.release_dropped()
            raise
        finally:
            _thread.watch = running
        now.given += 1
        now.batches += 1
        if is_newest and running is self._watch:
            self._watch.note(batch, is_checked=follower.passes == 1 and now.given <= _CHECKED)
        else:
            self._watch.is_unchanged = False
        return batch

    def __len__(self) -> int:
        return len(self._follower.reader.data)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_batches"), name)


class _Followed:
    """A follower, and whether the script still has its loader."""

    def __init__(self, number: int, loader: Any, follow: Callable[[Any], Follower]) -> None:
        self.number = number
        before = sys.getrefcount(loader)
        self.follower = follow(loader)
        self._own_references = sys.getrefcount(loader) - before
        self.newest: Callable[[], _Pass | None] = lambda: None

    def is_dropped(self) -> bool:
        is_open = self.newest() is not None and not self.follower.now.has_ended
        return (
            not is_open and sys.getrefcount(self.follower.reader.data) <= self._own_references + 1
        )


class Watch:
    """`reader_of` creates the reader of a loader that `follows` accepts."""

    def __init__(
        self, changes: Changes, follows: Callable[[Any], bool], reader_of: Callable[[Any], Reader]
    ) -> None:
        self._follows = follows
        self._reader_of = reader_of
        self._followed: dict[int, _Followed] = {}
        #: By number: the passes of the loaders that were released, and None for the others.
        self._released: list[Passes | None] = []
        #: Is called with the number of each new loader, and with its follower.
        self.on_loader: Callable[[int, Follower], None] | None = None
        #: How many batches the generator has yielded.
        self.yielded = 0
        #: Whether each of those, since the first loader, was the one batch that it had just read.
        self.is_unchanged = True
        #: What the generator has read for its next batch, and perhaps a checksum of that.
        self._read = 0
        self._batch: Any = None
        self._checksum: int | None = None
        for module, name in _LOADERS:
            if owner := getattr(sys.modules.get(module), name, None):
                changes.patch(owner, "__iter__", functools.partial(_watching, owner), layer="watch")

    def followers(self) -> dict[int, Follower]:
        """Those whose loaders the script still has, by number."""
        return {one.number: one.follower for one in list(self._followed.values())}

    def saved(self) -> list[Passes]:
        followers = self.followers()
        return [
            released or followers[number].saved(is_unchanged=self.is_unchanged)
            for number, released in enumerate(self._released)
        ]

    def next(self, generator: Iterator[Any]) -> Any:
        outer, _thread.watch = _thread.watch, self
        self._read = 0
        try:
            batch = next(generator)
        finally:
            _thread.watch = outer
            read, self._batch = self._batch, None
        self.yielded += 1
        if self._released and self.is_unchanged:
            self.is_unchanged = self._read == 1 and batch is read
            if self.is_unchanged and self._checksum is not None:
                self.is_unchanged = self._checksum == Sample(batch).checksum()
        return batch

    def note(self, batch: Any, *, is_checked: bool) -> None:
        """The generator has read `batch`."""
        self._read += 1
        self._batch = batch
        self._checksum = Sample(batch).checksum() if is_checked else None

    def begin_pass(self, loader: Any) -> _Pass | None:
        if id(loader) not in self._followed:
            if not self._follows(loader):
                return None
            self.release_dropped()
            new = _Followed(len(self._released), loader, lambda one: Follower(self._reader_of(one)))
            self._followed[id(loader)] = new
            self._released.append(None)
            if self.on_loader is not None:
                self.on_loader(new.number, new.follower)
        followed = self._followed[id(loader)]
        found = _Pass(self, followed.follower, followed.follower.begin_pass(self.yielded))
        followed.newest = weakref.ref(found)
        return found

    def release_dropped(self) -> None:
        """A generator may create a loader for each pass, or for each file that it has loaded."""
        for key, one in list(self._followed.items()):
            if one.is_dropped():
                self._released[one.number] = one.follower.now
                del self._followed[key]
