"""`SharedEntries`: entries that the ranks make and read without waiting for each other."""

from __future__ import annotations

import collections
import contextlib
import threading
from collections.abc import Callable

from tierkeep._cluster.ranks.store import Store, store_of

#: How many of its entries a rank leaves in the store, for ranks that are behind.
_ENTRIES_KEPT = 256


class SharedEntries:
    """One rank's view. The first entry under a key counts, so a key must name the job's start.

    Without a store, or once it has ended with rank 0, a rank sees no entries of others.
    """

    def __init__(self, rank: int, size: int) -> None:
        self._rank = rank
        self._size = size
        self._held: Store | None = None
        self._own: collections.deque[str] = collections.deque()

    def exists(self) -> bool:
        """Whether the ranks have a store."""
        return self._store() is not None

    def hold(self) -> None:
        """Keeps the store, even if the script ends its process group."""
        self._held = self._store()

    def post(self, key: str, text: str) -> str:
        """Returns the text that counts."""
        first = text
        store = self._store()
        if store is None:
            return first
        with contextlib.suppress(RuntimeError):
            first = store.put_if_absent(key, text)
            if first == text and key not in self._own:
                self._own.append(key)
            if len(self._own) > _ENTRIES_KEPT:
                store.delete(self._own.popleft())
        return first

    def read(self, key: str) -> str | None:
        """Raises `RuntimeError` if the store has ended, so that a caller stops asking."""
        store = self._store()
        return None if store is None else store.get(key)

    def withdraw(self, key: str) -> None:
        """Removes the entry, if it is this rank's."""
        store = self._store()
        if key in self._own and store is not None:
            self._own.remove(key)
            with contextlib.suppress(RuntimeError):
                store.delete(key)

    def _store(self) -> Store | None:
        return self._held or store_of(self._rank, self._size)


class Requests:
    """Runs requests to the store in the background and in order, because a request has no time
    limit, and an outage may have cut the store's host off.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        # The first one is running.
        self._requests: collections.deque[Callable[[], object]] = collections.deque()

    def add(self, request: Callable[[], object]) -> None:
        """Drops `request` if the interpreter is ending, and starts no thread."""
        with self._changed, contextlib.suppress(RuntimeError):
            if not self._requests:
                threading.Thread(target=self._run, name="tierkeep-store", daemon=True).start()
            self._requests.append(request)

    def are_done(self, within: float = 0.0) -> bool:
        """Waits for so many seconds at most."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._requests, within)

    def _run(self) -> None:
        while True:
            with self._changed:
                request = self._requests[0]
            request()
            with self._changed:
                self._requests.popleft()
                if not self._requests:
                    self._changed.notify_all()
                    return
