"""Files that a script writes in an `Accelerator`'s hooks, as a part of the checkpoint."""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Callable
from typing import Any

from tierkeep._hosts import _carried_files
from tierkeep._rng import Rng
from tierkeep._tierkeep import Found

logger = logging.getLogger("tierkeep")

#: Files up to this size cost a save little time.
_SMALL_BYTES = 64 << 20

#: With these, Accelerate handles the models before it calls the hooks, and does not pass them on.
_SHARDED = ("FSDP", "DEEPSPEED")


class Hooks:
    """Calls the functions that a script gave to `register_save_state_pre_hook` and
    `register_load_state_pre_hook`.
    """

    def __init__(self, accelerator: Any) -> None:
        self._accelerator = accelerator
        #: From the newest save or from a restore.
        self.files: _carried_files.Files = []
        self._has_warned = False

    def call(self) -> None:
        """Lets the script write its files for the next save."""
        acc = self._accelerator
        hooks = list(acc._save_model_state_pre_hook.values())
        if not hooks:
            self.files = []
            return
        weights = (
            []
            if acc.distributed_type.name in _SHARDED
            else [model.state_dict() for model in acc._models]
        )
        with tempfile.TemporaryDirectory(prefix="tierkeep-") as folder:
            for hook in hooks:
                hook(list(acc._models), weights, folder)
            self.files = _carried_files.read(folder)
        size = sum(data.nbytes for _, data in self.files)
        if size > _SMALL_BYTES and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "the hooks of register_save_state_pre_hook write %d bytes to files at each save, "
                "and the training waits for them. To avoid this, give an object with state_dict "
                "to accelerator.register_for_checkpointing: tierkeep copies it without files",
                size,
            )

    def load(self, found: Found, first: Callable[[], Found]) -> None:
        """Gives the files of a checkpoint to the script's hooks: those of this rank, which are
        restored already, and those of the `first` rank, because often only that rank writes files.
        """
        hooks = list(self._accelerator._load_model_state_pre_hook.values())
        shard = first() if hooks else found
        files = [
            *(_carried_files.saved(shard, "accelerator") if shard is not found else []),
            *self.files,
        ]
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
        is_sharded = self._accelerator.distributed_type.name in _SHARDED
        with tempfile.TemporaryDirectory(prefix="tierkeep-") as folder:
            _carried_files.write(folder, files)
            models = [] if is_sharded else list(self._accelerator._models)
            for hook in hooks:
                hook(models, folder)
        Rng().load_state_dict(rng)
