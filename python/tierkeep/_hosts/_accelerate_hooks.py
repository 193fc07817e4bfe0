"""Files that a script writes in an `Accelerator`'s hooks, as a part of the checkpoint."""

from __future__ import annotations

import logging
import os
import tempfile
from collections.abc import Callable
from typing import Any

import numpy as np

from tierkeep._restore._builder import Builder
from tierkeep._rng import Rng
from tierkeep._state import _markers
from tierkeep._tierkeep import Found
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

#: The key of these files in the entry `accelerator` of the state.
FILES = "files"


class Hooks:
    """Calls the functions that a script gave to `register_save_state_pre_hook` and
    `register_load_state_pre_hook`.
    """

    def __init__(self, accelerator: Any) -> None:
        self._accelerator = accelerator
        #: (path, bytes) of each file, from the newest save or from a restore.
        self.files: list[tuple[str, np.ndarray[Any, Any]]] = []
        self._has_warned = False

    def call(self) -> None:
        """Lets the script write its files for the next save."""
        acc = self._accelerator
        hooks = list(acc._save_model_state_pre_hook.values())
        if not hooks:
            self.files = []
            return
        # The same arguments as from `save_state`. With FSDP, Accelerate has
        # saved the weights by then.
        is_fsdp = acc.distributed_type.name == "FSDP"
        weights = [] if is_fsdp else [model.state_dict() for model in acc._models]
        with tempfile.TemporaryDirectory(prefix="tierkeep-") as folder:
            for hook in hooks:
                hook(list(acc._models), weights, folder)
            self.files = [
                (os.path.relpath(os.path.join(parent, name), folder), _bytes(parent, name))
                for parent, _, names in os.walk(folder)
                for name in sorted(names)
            ]
        if self.files and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "the hooks of register_save_state_pre_hook write %d bytes to files at each save, "
                "and the training waits for them. To avoid this, give an object with state_dict "
                "to accelerator.register_for_checkpointing: tierkeep copies it without files",
                sum(data.nbytes for _, data in self.files),
            )

    def load(self, found: Found, first: Callable[[], Found]) -> None:
        """Gives the files of a checkpoint to the script's hooks: those of this rank, which are
        restored already, and those of the `first` rank, because often only that rank writes files.
        """
        hooks = list(self._accelerator._load_model_state_pre_hook.values())
        shard = first() if hooks else found
        files = dict([*(_files(shard) if shard is not found else []), *self.files])
        self.files = []
        if not (hooks and files):
            if hooks:
                logger.warning(
                    "the hooks of register_load_state_pre_hook were not called, because the "
                    "checkpoint has no files of register_save_state_pre_hook"
                )
            elif files:
                logger.warning(
                    "the files of register_save_state_pre_hook were not restored: call "
                    "accelerator.register_load_state_pre_hook(...) before you restore"
                )
            return
        # The random numbers are already restored. A hook that creates a model draws some, so
        # put them back afterwards.
        rng = Rng().state_dict()
        is_fsdp = self._accelerator.distributed_type.name == "FSDP"
        with tempfile.TemporaryDirectory(prefix="tierkeep-") as folder:
            for name, data in files.items():
                if os.path.isabs(name) or ".." in name.split("/"):
                    raise InvalidError(f"a path in the checkpoint leads out of its folder: {name}")
                path = os.path.join(folder, name)
                os.makedirs(os.path.dirname(path), exist_ok=True)
                data.tofile(path)
            models = [] if is_fsdp else list(self._accelerator._models)
            for hook in hooks:
                hook(models, folder)
        Rng().load_state_dict(rng)


def _bytes(parent: str, name: str) -> np.ndarray[Any, Any]:
    return np.fromfile(os.path.join(parent, name), dtype=np.uint8)


def _files(shard: Found) -> list[tuple[str, np.ndarray[Any, Any]]]:
    """The files that one rank saved."""
    saved: Any = shard.tree
    for key in ("accelerator", FILES):
        saved = saved.tree if isinstance(saved, _markers.Object) else saved
        saved = dict(saved.entries).get(key)
        if saved is None:
            return []
    builder = Builder(shard, set())
    make = builder.make(saved, ("accelerator", FILES))
    if builder.targets:
        builder.read(None)
    files: list[tuple[str, np.ndarray[Any, Any]]] = make()
    return files
