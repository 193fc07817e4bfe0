"""The private names of Lightning that tierkeep uses, and the differences between its releases."""

from __future__ import annotations

import inspect
from typing import Any

from tierkeep._settings._versions import is_before, require, require_names

#: Names of objects that exist only later, or only in some jobs: loaders and their iterators,
#: metrics, callbacks, and the optimizer's wrapper.
_UNCHECKED = (
    *("_iterator", "_load_state_dicts", "_next_index", "_sampler", "_send_idx", "_defaults"),
    *("_early_exit", "_internal_optimizer_metadata", "_scheduler_state", "_BatchNorm"),
    *("_optimizer", "_load_state"),
)


def check_trainer(package: str, trainer: Any, writers: list[Any]) -> None:
    """Raises if Lightning lacks a name that the callback uses. `writers` are the trainer's
    `ModelCheckpoint`s.
    """
    require_names(package, trainer, "_accelerator_connector", "_signal_connector")
    require_names(package, trainer, "_checkpoint_connector", "_logger_connector")
    require_names(package, trainer._logger_connector, "_callback_metrics")
    connector = trainer._checkpoint_connector
    require_names(package, connector, "dump_checkpoint", "_loaded_checkpoint", "_hpc_resume_path")
    require_names(package, trainer.strategy, "lightning_module_state_dict", "optimizer_state")
    loop = trainer.fit_loop
    require_names(package, loop, "run", "on_advance_end", "setup_data", "_restarting")
    require_names(package, loop, "_can_stop_early", "_combined_loader", "_data_fetcher")
    require_names(package, loop, "_combined_loader_states_to_load", "_last_train_dl_reload_epoch")
    if not is_before(package, "2.6"):
        require_names(package, loop, "_resuming_from_checkpoint")
    epoch_loop = loop.epoch_loop
    require_names(package, epoch_loop, "on_advance_end", "on_run_start", "restarting")
    require_names(package, epoch_loop, "_skip_next_val", "_num_ready_batches_reached", "_results")
    for writer in writers:
        require_names(package, writer, "_save_checkpoint", "_save_on_train_epoch_end")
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
