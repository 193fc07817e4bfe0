"""The state of an external data loader, which Megatron writes to the folder `--dataloader-save`.

Megatron never loads that state: the script reads the file when it builds its loader. So tierkeep's
checkpoint carries the file, and a resume puts it into the folder until a step has been trained.
"""

from __future__ import annotations

import contextlib
import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch

from tierkeep._job import carried_files
from tierkeep._job.carried_files import Files
from tierkeep._job.patches import replaced, wrapped
from tierkeep.errors import InvalidError


def folder(arguments: Any) -> str | None:
    """Scripts add this flag themselves, and some set it only when they build the loader."""
    path = getattr(arguments, "dataloader_save", None)
    return os.fspath(path) if path else None


@contextlib.contextmanager
def taken(checkpointing: Any) -> Iterator[Files]:
    """A block in which this rank's file goes to the returned list, and not into the folder."""
    files: Files = []

    def save(original: Any, *args: Any, **kwargs: Any) -> None:
        name_in, buffers = checkpointing.get_checkpoint_name, dict[str, io.BytesIO]()

        def buffer_for(_folder: str, *args: Any, **kwargs: Any) -> io.BytesIO:
            return buffers.setdefault(name_in("", *args, **kwargs), io.BytesIO())

        silent = dict.fromkeys(("ensure_directory_exists", "print"), lambda *_, **__: None)
        with replaced(checkpointing, get_checkpoint_name=buffer_for, **silent):
            original(*args, **kwargs)
        for name, file in buffers.items():
            if data := file.getbuffer():  # Ranks may share the file of the first one.
                files.append((name, np.frombuffer(data, np.uint8)))

    with wrapped(checkpointing, "maybe_save_dataloader_state", save):
        yield files


def put_back(root: str, step_name: str, files: Files) -> None:
    """All ranks call this, because a rank may read the file of another."""
    for name, _ in files:
        if not name.startswith(f"{step_name}/"):
            raise InvalidError(f"a loader's file in the checkpoint is outside {step_name}: {name}")
    carried_files.write(root, files)
    torch.distributed.barrier()


def remove(root: str, names: list[str]) -> None:
    """The last rank to remove its file also removes the step's folder."""
    for name in names:
        with contextlib.suppress(OSError):
            os.remove(Path(root, name))
            for parent in Path(name).parents[:-1]:
                os.rmdir(root / parent)
