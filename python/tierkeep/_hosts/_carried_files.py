"""Files that a script's own code writes at a save, as values in the checkpoint."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from tierkeep._restore._builder import Builder
from tierkeep._state import _markers
from tierkeep._tierkeep import Found
from tierkeep.errors import InvalidError

#: Their key in the adapter's entry of the state.
FILES = "files"

#: The relative path and the bytes of each file.
Files = list[tuple[str, np.ndarray[Any, Any]]]


def read(folder: str) -> Files:
    """All files below `folder`."""
    paths = sorted(filter(Path.is_file, Path(folder).rglob("*")))
    return [(str(path.relative_to(folder)), np.fromfile(path, dtype=np.uint8)) for path in paths]


def write(folder: str, files: Files) -> None:
    """Of two files with the same path, the later one stays."""
    for name, data in dict(files).items():
        if name.startswith("/") or ".." in name.split("/"):
            raise InvalidError(f"a path in the checkpoint leads out of its folder: {name}")
        Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
        data.tofile(Path(folder, name))


def saved(shard: Found, entry: str) -> Files:
    """The files that one rank saved in this entry of its state."""
    tree = _markers.at(shard.tree, entry, FILES)
    if tree is None:
        return []
    builder = Builder(shard, set())
    make = builder.make(tree, (entry, FILES))
    if builder.targets:
        builder.read(None)
    return list(make())
