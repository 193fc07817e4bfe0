"""Lets the nodes of a job prove to each other that they can read a private file in its folder.

The job's keys travel through a store that anybody on the network may write to. Without this proof,
such a process could pose as a node and get them, or hand out keys of its own.

# Invariants

- The file exists only while the agents start, and its content never leaves the nodes.
- Only somebody who may write to the run's folder can supply the file, and they can forge
  checkpoints anyway.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import secrets
from pathlib import Path

from tierkeep._ranks.store import until
from tierkeep.errors import UnavailableError

_KEY_BYTES = 32
#: A network file system may show another node's file this late.
_VISIBLE_SECONDS = 10.0


class FolderKey:
    """Rank 0 calls `create`, and then one rank of each node calls `read` with the result."""

    def __init__(self, home: str) -> None:
        self._home = Path(home)
        self._created: Path | None = None
        self._key = b""

    def create(self) -> str:
        """Returns the random part of the file's name."""
        name = secrets.token_hex(8)
        self._home.mkdir(parents=True, exist_ok=True)
        self._created = self._path(name)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        with open(os.open(self._created, flags, 0o600), "wb") as file:
            file.write(secrets.token_bytes(_KEY_BYTES))
        return name

    def read(self, name: str) -> None:
        path = self._path(bytes.fromhex(name).hex())

        def is_complete() -> bool:
            for folder in (self._home.parent, self._home):
                with contextlib.suppress(OSError):
                    os.scandir(folder).close()  # NFS then asks the server again.
            with contextlib.suppress(FileNotFoundError):
                self._key = path.read_bytes()
            return len(self._key) == _KEY_BYTES

        if not until(is_complete, _VISIBLE_SECONDS):
            raise UnavailableError(
                f"{os.uname().nodename} cannot read {path}, by which the job's agents recognise "
                "each other: check that all nodes have mounted the same folder"
            )

    def remove(self) -> None:
        if self._created is not None:
            with contextlib.suppress(OSError):
                self._created.unlink()

    def proof(self, text: str) -> str:
        """Only a reader of the file can compute this."""
        return hmac.new(self._key, text.encode(), "sha256").hexdigest()

    def check(self, text: str, proof: str) -> None:
        if not hmac.compare_digest(self.proof(text), proof):
            raise UnavailableError(
                f"a process that cannot read the private files in {self._home} has taken part in "
                "the start of the job's agents, so it got no keys. Let only the job's nodes reach "
                "the launcher's master port"
            )

    def _path(self, name: str) -> Path:
        return self._home / f".tierkeep-key-{name}"
