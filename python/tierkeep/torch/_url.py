"""Makes torch use tierkeep's writer and reader for `checkpoint_id="tierkeep://..."`.

torch has a fixed list of storages: the file system, then fsspec. So torch's classes for both
create ours instead if a path begins with `tierkeep://`. `tierkeep.fsspec` is the file system that
they look for. Saving through that file system alone would need a second copy and torch's
serialisation, and would have no commit.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from tierkeep.torch import _titan
from tierkeep.torch._compat import fsspec_storage
from tierkeep.torch._reader import StorageReader
from tierkeep.torch._writer import StorageWriter

SCHEME = "tierkeep://"


def register() -> None:
    """Registers the URL scheme. Does nothing if fsspec is not installed."""
    try:
        import fsspec
    except ImportError:
        return
    from torch.distributed.checkpoint import filesystem

    fsspec_filesystem = fsspec_storage()
    # The entry point of the package registers the same class.
    fsspec.register_implementation("tierkeep", "tierkeep.fsspec.FileSystem", clobber=True)
    for theirs, ours in (
        (filesystem.FileSystemWriter, _writer),
        (filesystem.FileSystemReader, StorageReader),
        (fsspec_filesystem.FsspecWriter, _writer),
        (fsspec_filesystem.FsspecReader, StorageReader),
    ):
        theirs.__new__ = staticmethod(_chosen(theirs, ours))  # type: ignore[method-assign]


def _writer(path: str, *args: Any, **kwargs: Any) -> StorageWriter:
    return StorageWriter(path, *args, **{**_titan.options(path), **kwargs})


def _chosen(theirs: type, ours: Callable[..., Any]) -> Any:
    def new(cls: type, path: Any = None, *args: Any, **kwargs: Any) -> Any:
        named = isinstance(path, str | os.PathLike) and os.fsdecode(path).startswith(SCHEME)
        # Subclasses of torch's classes stay as they are, because they expect files.
        return ours(path, *args, **kwargs) if named and cls is theirs else object.__new__(cls)

    return new
