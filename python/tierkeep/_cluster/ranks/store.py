"""The key-value store behind the process group of torch or JAX. No other file reaches for it."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from typing import Any, Protocol

from tierkeep._base.settings._versions import module_if_has
from tierkeep._cluster.ranks import jax_job


def until(
    is_so: Callable[[], object], seconds: float, pause: float = 0.0, backoff: float = 0.2
) -> bool:
    """Polls until `is_so`. The time between two polls grows from `pause` by up to `backoff`
    seconds. False if `seconds` were too few.

    The ranks poll torch's store although it can block. Its `wait` also blocks signal handlers and
    every other thread that uses the store, and logs a warning at each timeout.
    """
    begun = time.monotonic()
    while not is_so():
        waited = time.monotonic() - begun
        if waited >= seconds:
            return False
        time.sleep(min(0.0001 + waited / 10, backoff) + pause)
    return True


class Store(Protocol):
    #: The host of the store, as this rank has reached it.
    host: str | None

    def put(self, key: str, text: str) -> None: ...
    def get(self, key: str) -> str | None: ...
    def delete(self, key: str) -> None: ...

    def put_if_absent(self, key: str, text: str) -> str:
        """Returns the text that the key has afterwards."""

    def get_all(self, keys: list[str]) -> list[str]:
        """The keys must exist."""

    def count_in(self, key: str, rank: int) -> None:
        """Adds `rank` to those that `count` counts. Each rank calls this once for a key."""

    def count(self, key: str) -> int: ...


class _TorchStore:
    def __init__(self, store: Any, host: str | None) -> None:
        self._store = store
        self.host = host

    @property
    def timeout_s(self) -> float:
        return float(self._store.timeout.total_seconds())

    def put(self, key: str, text: str) -> None:
        self._store.set(key, text)

    def get(self, key: str) -> str | None:
        # Unlike `get`, this does not wait for a missing key. It changes nothing.
        text: str = self._store.compare_set(key, "?", "?").decode()
        return None if text == "?" else text

    def delete(self, key: str) -> None:
        self._store.delete_key(key)

    def put_if_absent(self, key: str, text: str) -> str:
        return self.replace(key, "", text)

    def replace(self, key: str, old: str, new: str) -> str:
        """Returns the text that the key has afterwards. `old` is empty for a missing key."""
        text: str = self._store.compare_set(key, old, new).decode()
        return text

    def get_all(self, keys: list[str]) -> list[str]:
        return [text.decode() for text in self._store.multi_get(keys)]

    def count_in(self, key: str, rank: int) -> None:
        self._store.add(key, 1)

    def count(self, key: str) -> int:
        return int(self._store.add(key, 0))


class NetworkStore(_TorchStore):
    """torch's usual store. It needs no file server, and is fast enough for a request per step."""


class _ForeignStore(_TorchStore):
    """A store that the script has brought, which may have only `set`, `get` and `add`."""

    def put(self, key: str, text: str) -> None:
        self._store.set(key, text)
        self._store.add(f"{key}/exists", 1)

    def get(self, key: str) -> str | None:
        text: str = self._store.get(key).decode() if self.count(f"{key}/exists") else ""
        return text or None

    def delete(self, key: str) -> None:
        if self.get(key) is not None:
            self._store.set(key, "")

    def put_if_absent(self, key: str, text: str) -> str:
        if self._store.add(f"{key}/claims", 1) == 1:
            self.put(key, text)
        first: str = self._store.get(key).decode()
        return first

    def get_all(self, keys: list[str]) -> list[str]:
        return [self._store.get(key).decode() for key in keys]


class _JaxStore:
    def __init__(self) -> None:
        state = sys.modules["jax._src.distributed"].global_state
        self._client = state.client
        self.host = str(state.coordinator_address or "").rpartition(":")[0].strip("[]") or None

    def put(self, key: str, text: str) -> None:
        self._client.key_value_set(f"{key}/text", text)

    def get(self, key: str) -> str | None:
        return next((str(text) for _, text in self._client.key_value_dir_get(key)), None)

    def delete(self, key: str) -> None:
        self._client.key_value_delete(key)  # JAX deletes the keys below it too.

    def put_if_absent(self, key: str, text: str) -> str:
        try:
            self.put(key, text)
        except RuntimeError:  # JAX overwrites no key.
            return self.get(key) or text
        return text

    def get_all(self, keys: list[str]) -> list[str]:
        return [self.get(key) or "" for key in keys]

    def count_in(self, key: str, rank: int) -> None:
        self._client.key_value_set(f"{key}/{rank}", "here")

    def count(self, key: str) -> int:
        return len(self._client.key_value_dir_get(key))


def store_of(rank: int, size: int) -> Store | None:
    """None if these ranks have no process group, or only one without a usual store."""
    dist = distributed()
    if dist is not None and (dist.get_rank(), dist.get_world_size()) == (rank, size):
        store = torch_store(dist)
        is_usual = not isinstance(store, _ForeignStore) and dist.get_backend() != "fake"
        return store if is_usual else None
    return _JaxStore() if jax_job.processes() == (rank, size) else None


def torch_store(dist: Any) -> _TorchStore:
    """The store of the default process group. `dist` is the module `torch.distributed`."""
    store = inner = dist.distributed_c10d._get_default_store()
    while isinstance(inner, dist.PrefixStore):
        inner = inner.underlying_store
    if not isinstance(inner, dist.TCPStore | dist.FileStore):
        return _ForeignStore(store, None)
    kind = NetworkStore if isinstance(inner, dist.TCPStore) else _TorchStore
    return kind(store, getattr(inner, "host", os.environ.get("MASTER_ADDR")))


def collectives() -> int:
    """How many collectives torch's default group has begun; 0 if its backend does not count."""
    try:
        return int(distributed().group.WORLD._get_sequence_number_for_group())
    except (AttributeError, RuntimeError):
        return 0


def distributed() -> Any:
    """torch.distributed, if it is initialised."""
    module = module_if_has("torch.distributed", "is_available", "is_initialized")
    if module is None or not module.is_available() or not module.is_initialized():
        return None
    return module
