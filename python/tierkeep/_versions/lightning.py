"""The differences between the supported releases of Lightning."""

from __future__ import annotations

import inspect
from typing import Any

from tierkeep._versions import is_before, require, require_names


def check_trainer(package: str, trainer: Any, writers: list[Any]) -> None:
    """Raises if Lightning lacks a name that the callback writes. `writers` are the trainer's
    `ModelCheckpoint`s.
    """
    loop = trainer.fit_loop
    require_names(package, loop, "run", "on_advance_end", "setup_data", "_restarting")
    require_names(package, loop, "_combined_loader_states_to_load", "_last_train_dl_reload_epoch")
    if not is_before(package, "2.6"):
        require_names(package, loop, "_resuming_from_checkpoint")
    epoch_loop = loop.epoch_loop
    require_names(package, epoch_loop, "on_advance_end", "on_run_start")
    require_names(package, epoch_loop, "restarting", "_skip_next_val")
    require_names(package, trainer._checkpoint_connector, "dump_checkpoint", "_loaded_checkpoint")
    require_names(package, trainer.strategy, "lightning_module_state_dict", "optimizer_state")
    for writer in writers:
        require_names(package, writer, "_save_checkpoint")
        require_names(package, writer, "_last_global_step_saved", "_last_checkpoint_saved")
    for early in trainer.early_stopping_callbacks:
        require_names(package, early, "_run_early_stopping_check")


def load_options(package: str, io: Any, weights_only: bool | None) -> dict[str, Any]:
    """The arguments for `TorchCheckpointIO.load_checkpoint`. Older releases unpickle anything."""
    if "weights_only" in inspect.signature(io.load_checkpoint).parameters:
        return {"weights_only": weights_only}
    if weights_only:
        require(package, "2.6", "weights_only=True")
    return {}
