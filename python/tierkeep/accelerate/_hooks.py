"""Files that a script writes in an `Accelerator`'s hooks, as a part of the checkpoint.

A save hook gets what `save_state` would give it: the live models and weights and an empty folder,
or with FSDP and DeepSpeed a folder to which they have already saved.
"""

from __future__ import annotations

import logging
import shutil
import tempfile
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

from accelerate.utils import gather_object, save_fsdp_model, save_fsdp_optimizer

from tierkeep._job import carried_files
from tierkeep._state import _rng
from tierkeep._tierkeep import Found
from tierkeep.accelerate._common import numbered, share_of_files
from tierkeep.accelerate._compat import load_hooks, prepared, save_hooks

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
        self.files: carried_files.Files = []
        self._has_advised = False
        #: Whether FSDP or DeepSpeed saves for the hooks. All ranks agree on it at the first save.
        self._saves_shards: bool | None = None

    @property
    def savers(self) -> list[Callable[..., None]]:
        """The functions that run at each save."""
        return save_hooks(self._accelerator)

    def call(self, step: int) -> None:
        """Lets the script write its files for the save of `step`."""
        self.files = []
        acc = self._accelerator
        is_sharded = acc.distributed_type.name in _SHARDED
        if self._saves_shards is None:  # A script may register its hooks on one rank only.
            self._saves_shards = is_sharded and any(gather_object([bool(self.savers)]))
        size = 0
        if self._saves_shards:
            size = self._call_after_sharded_save(step)
        elif self.savers:
            weights = [] if is_sharded else [model.state_dict() for model in prepared(acc).models]
            with tempfile.TemporaryDirectory(prefix="tierkeep-") as parent:
                folder = _new_folder(Path(parent), step)
                self._call_savers(weights, folder)
                self.files = carried_files.read(str(folder))
            size = sum(data.nbytes for _, data in self.files)
        if size > _SMALL_BYTES and not self._has_advised:
            self._has_advised = True
            logger.info(
                "the hooks of register_save_state_pre_hook need %d bytes of files at each save, "
                "and the training waits for them. To avoid this, give an object with state_dict "
                "to accelerator.register_for_checkpointing: tierkeep copies it without files",
                size,
            )

    def _call_savers(self, weights: list[Any], folder: Path) -> None:
        for hook in self.savers:
            hook(list(prepared(self._accelerator).models), weights, str(folder))

    def _call_after_sharded_save(self, step: int) -> int:
        """All ranks use one folder. Returns the size of its files."""
        acc = self._accelerator
        root = acc.project_dir or tempfile.gettempdir()
        parent = gather_object([Path(root, f".tierkeep-{uuid.uuid4().hex}")])[0]
        parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            folder = _new_folder(parent, step)
            _save_sharded(acc, str(folder))
            acc.wait_for_everyone()
            theirs = {str(path.relative_to(folder)) for path in folder.rglob("*")}
            size = sum(path.stat().st_size for path in folder.rglob("*"))
            acc.wait_for_everyone()
            self._call_savers([], folder)
            acc.wait_for_everyone()
            self.files = share_of_files(folder, lambda name: name not in theirs)
        finally:
            shutil.rmtree(parent, ignore_errors=True)
        return size + sum(data.nbytes for _, data in self.files)

    def load(self, found: Found, first: Callable[[], Found]) -> None:
        """Gives the files of a checkpoint to the script's hooks: those of this rank, which are
        restored already, and those of the `first` rank, because often only that rank writes files.
        """
        hooks = load_hooks(self._accelerator)
        shard = first() if hooks else found
        files = [
            *(carried_files.saved(shard, "accelerator") if shard is not found else []),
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
        is_sharded = self._accelerator.distributed_type.name in _SHARDED
        # The random numbers are restored already, and a hook that creates a model draws some.
        with _rng.kept(), tempfile.TemporaryDirectory(prefix="tierkeep-") as folder:
            carried_files.write(folder, files)
            models = [] if is_sharded else list(prepared(self._accelerator).models)
            for hook in hooks:
                hook(models, folder)


def _new_folder(parent: Path, step: int) -> Path:
    """It is alone in `parent`, because a hook may delete the folders beside it as old ones."""
    folder = parent / f"checkpoint-{step}"
    folder.mkdir(exist_ok=True)
    return folder


def _save_sharded(acc: Any, folder: str) -> None:
    """Writes the files that exist when `save_state` calls the hooks."""
    if acc.distributed_type.name == "DEEPSPEED":
        for index, engine in enumerate(prepared(acc).models):
            engine.save_checkpoint(folder, numbered("pytorch_model", index))
        return
    plugin = acc.state.fsdp_plugin
    for index, model in enumerate(prepared(acc).models):
        save_fsdp_model(plugin, acc, model, folder, index)
    for index, (optimizer, model) in enumerate(
        zip(prepared(acc).optimizers, prepared(acc).models, strict=False)
    ):
        save_fsdp_optimizer(plugin, acc, optimizer, model, folder, index)
