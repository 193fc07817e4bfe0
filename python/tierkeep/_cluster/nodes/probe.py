"""Finds out whether the nodes of a job see the same folder, by a file that one of them creates.

The type of a file system does not tell: an NFS server sees its own export as local, and two nodes
may have mounted different exports at one path.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import IO, Literal

from tierkeep._base._files import is_locked, nearest
from tierkeep._cluster.ranks.store import until
from tierkeep._tierkeep import is_local_folder

#: "cached": the folder is shared, but this node does not see new files in time.
Sight = Literal["shared", "cached", "separate"]

#: A network file system may show another node's file this late.
_VISIBLE_SECONDS = 3.0


class Probe:
    """With a process group: all ranks create this, rank 0 calls `put`, and then all call `look`.

    The files are in the nearest folder that exists, so that a job that only reads creates no run.
    """

    def __init__(self, folder: str, name: str) -> None:
        self._folders = [Path(folder), *Path(folder).parents]
        self._asked, self._unasked = (f".tierkeep-{name}-{end}" for end in "ab")
        self._made: list[Path] = []
        self._locked: IO[bytes] | None = None
        # From here on, this node may remember that the name is missing.
        os.path.lexists(nearest(Path(folder)) / self._asked)

    def put(self) -> int | None:
        """Returns how many folders up the files are, or None if they cannot be written."""
        folder = nearest(self._folders[0])
        self._made = [folder / self._asked, folder / self._unasked]
        try:
            for file in self._made:
                file.touch()
        except OSError:
            return None
        with contextlib.suppress(OSError):
            self._locked = (folder / self._asked).open("r+b")
            fcntl.lockf(self._locked, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return self._folders.index(folder)

    def sees_lock(self, up: int | None) -> bool:
        """After `look`: whether rank 0's lock on the file reaches this node."""
        if self._made or up is None or up >= len(self._folders):
            return bool(self._made)
        with contextlib.suppress(OSError), (self._folders[up] / self._asked).open("rb") as file:
            return is_locked(file)
        return False

    def look(self, up: int | None) -> Sight:
        is_local = is_local_folder(self._folders[0])
        if up is None or up >= len(self._folders):
            return "separate" if is_local else "shared"

        def sees(name: str) -> bool:
            for folder in reversed(self._folders[up:]):
                with contextlib.suppress(OSError):
                    os.scandir(folder).close()  # NFS then asks the server again.
            return os.path.lexists(self._folders[up] / name)

        if until(lambda: sees(self._asked), 0 if is_local else _VISIBLE_SECONDS):
            return "shared"
        return "cached" if sees(self._unasked) else "separate"

    def remove(self) -> None:
        if self._locked is not None:
            with contextlib.suppress(OSError):
                self._locked.close()
        for file in self._made:
            with contextlib.suppress(OSError):
                file.unlink()


class Beacon:
    """Without a process group: a locked file by which ranks on other nodes see this one. It grows
    while the rank waits, which tells it from the file of a dead rank if the lock does not show.
    """

    def __init__(self, home: str, node: str, rank: int, world: int) -> None:
        self._world = world
        self._node = f"{zlib.crc32(os.fsencode(node)):08x}"
        self._path = Path(home, "_beacons", f"{self._node}-{rank}")
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._file = self._path.open("ab", buffering=0)
        fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def wait(
        self, seconds: float, stop: Callable[[], bool]
    ) -> Literal["locked", "unlocked"] | None:
        """How the file of a live rank on another node looks from here, if there is one."""
        sizes: dict[str, int] = {}
        seen: list[Literal["locked", "unlocked"]] = []

        def look() -> bool:
            self._beat()
            files = list(self._path.parent.iterdir())
            if all(
                f"{self._node}-{rank}" in {f.name for f in files} for rank in range(self._world)
            ):
                seen.append("locked")  # The launcher's nodes are all this one host.
            for other in files:
                if seen or other.name.startswith(self._node):
                    continue
                with contextlib.suppress(FileNotFoundError), other.open("r+b") as file:
                    size = len(file.read())
                    if is_locked(file):
                        seen.append("locked")
                    if sizes.setdefault(other.name, size) < size:
                        seen.append("unlocked")
            return bool(seen) or stop()

        until(look, seconds)
        if seen[:1] == ["unlocked"]:
            until(self._beat, _VISIBLE_SECONDS)  # So that the other ranks find the same.
        return seen[0] if seen else None

    def _beat(self) -> None:
        self._file.write(b".")
        os.fsync(self._file.fileno())

    def remove(self) -> None:
        self._file.close()
        with contextlib.suppress(OSError):
            self._path.unlink()
