"""Files that a script or its framework has written, as values in a checkpoint."""

from __future__ import annotations

import uuid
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


def read(root: str, is_mapped: bool = False) -> Files:
    """The file `root`, or all files below it. Mapped files take no memory, but must stay."""
    files: Files = []
    for path in sorted(filter(Path.is_file, (Path(root), *Path(root).rglob("*")))):
        maps = is_mapped and path.stat().st_size > 0
        data = np.memmap(path, mode="c") if maps else np.fromfile(path, dtype=np.uint8)
        files.append((str(path.relative_to(root)), np.asarray(data)))
    return files


def write(root: str, files: Files) -> None:
    """Of two files with the same path, the later one stays."""
    for name, data in dict(files).items():
        if name.startswith("/") or ".." in name.split("/"):
            raise InvalidError(f"a path in the checkpoint leads out of its folder: {name}")
        path = Path(root, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_name(f".{uuid.uuid4().hex}")  # Several ranks may write it.
        data.tofile(partial)
        partial.replace(path)


def saved(shard: Found, entry: str, key: str = FILES) -> Files:
    """The files that one rank saved in this entry of its state."""
    tree = _markers.at(shard.tree, entry, key)
    if tree is None:
        return []
    return list(Builder(shard, set()).build(tree, (entry, key), None))
