"""The key-value store behind the process group of torch or JAX. No other file reaches for it."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from typing import Any, Protocol

from tierkeep import _jax
from tierkeep._settings._versions import module_if_has


def until(is_so: Callable[[], object], seconds: float) -> bool:
    """Polls until `is_so`, less often as time goes on. False if `seconds` were too few."""
    begun = time.monotonic()
    while not is_so():
        waited = time.monotonic() - begun
        if waited >= seconds:
            return False
        time.sleep(min(0.001 + waited / 10, 0.2))
    return True


class Store(Protocol):
    #: The host of the store, as this rank has reached it.
    host: str | None

    def put(self, key: str, text: str) -> None: ...
    def get(self, key: str) -> str | None: ...
    def delete(self, key: str) -> None: ...

    def put_if_absent(self, key: str, text: str) -> str:
        """Returns the text that the key has afterwards."""


class _TorchStore:
    def __init__(self, store: Any, host: str | None) -> None:
        self._store, self.host = store, host

    def put(self, key: str, text: str) -> None:
        self._store.set(key, text)

    def get(self, key: str) -> str | None:
        # Unlike `get`, this does not wait for a missing key. It changes nothing.
        text: str = self._store.compare_set(key, "?", "?").decode()
        return None if text == "?" else text

    def delete(self, key: str) -> None:
        self._store.delete_key(key)

    def put_if_absent(self, key: str, text: str) -> str:
        first: str = self._store.compare_set(key, "", text).decode()
        return first


class _JaxStore:
    def __init__(self) -> None:
        state = jax_state()
        self._client = state.client
        self.host = str(state.coordinator_address or "").rpartition(":")[0].strip("[]") or None

    def put(self, key: str, text: str) -> None:
        self._client.key_value_set(f"{key}/text", text)

    def get(self, key: str) -> str | None:
        return next((str(text) for _, text in self._client.key_value_dir_get(key)), None)

    def delete(self, key: str) -> None:
        self._client.key_value_delete(f"{key}/text")

    def put_if_absent(self, key: str, text: str) -> str:
        try:
            self.put(key, text)
        except RuntimeError:  # JAX overwrites no key.
            return self.get(key) or text
        return text


def store_of(rank: int, size: int) -> Store | None:
    dist = distributed()
    if dist is not None and (dist.get_rank(), dist.get_world_size()) == (rank, size):
        store = inner = torch_store(dist)
        while isinstance(inner, dist.PrefixStore):
            inner = inner.underlying_store
        # MPI and the fake backends have no real store.
        if isinstance(inner, dist.TCPStore | dist.FileStore) and dist.get_backend() != "fake":
            return _TorchStore(store, getattr(inner, "host", os.environ.get("MASTER_ADDR")))
        return None
    return _JaxStore() if _jax.processes() == (rank, size) else None


def torch_store(dist: Any) -> Any:
    """The store of the default process group. `dist` is the module `torch.distributed`."""
    return dist.distributed_c10d._get_default_store()


def jax_state() -> Any:
    """JAX's connection to its coordinator, whose `client` is the store."""
    return sys.modules["jax._src.distributed"].global_state


def distributed() -> Any:
    """torch.distributed, if it is initialised."""
    module = module_if_has("torch.distributed", "is_available", "is_initialized")
    if module is None or not module.is_available() or not module.is_initialized():
        return None
    return module
