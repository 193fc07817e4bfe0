"""The private names of Lightning that tierkeep uses, and the differences between its releases."""

from __future__ import annotations

import inspect
from contextlib import AbstractContextManager
from typing import Any

from tierkeep._base.settings._versions import is_before, require, require_names
from tierkeep._job.patches import replaced

#: Names of objects that exist only later, or only in some jobs: loaders and their iterators,
#: callbacks, launchers, and the optimizer's wrapper.
_UNCHECKED = (
    *("_iterator", "_consumed", "_flattened", "_sampler"),
    *("_early_exit", "_internal_optimizer_metadata", "_scheduler_state", "_BatchNorm"),
    *("_optimizer", "_load_state", "_start_method"),
)

#: The methods of `ModelCheckpoint` and `EarlyStopping` that the callback wraps.
WRITE_FILE = "_save_checkpoint"
CHECK_EARLY_STOPPING = "_run_early_stopping_check"
#: The fields in which a `ModelCheckpoint` remembers its last save. Its own state lacks them.
LAST_STEP = "_last_global_step_saved"
LAST_PATH = "_last_checkpoint_saved"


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
        require_names(package, writer, WRITE_FILE, "_save_on_train_epoch_end", LAST_STEP, LAST_PATH)
    for early in trainer.early_stopping_callbacks:
        require_names(package, early, CHECK_EARLY_STOPPING)


def load_options(package: str, io: Any, weights_only: bool | None) -> dict[str, Any]:
    """The arguments for `TorchCheckpointIO.load_checkpoint`. Older releases unpickle anything."""
    if "weights_only" in inspect.signature(io.load_checkpoint).parameters:
        return {"weights_only": weights_only}
    if weights_only:
        require(package, "2.6", "weights_only=True")
    return {}


# -- the Trainer ---------------------------------------------------------------------------------


def checkpoint_connector(trainer: Any) -> Any:
    """The object that makes and loads Lightning's checkpoint dict."""
    return trainer._checkpoint_connector


def loaded_checkpoint(trainer: Any) -> dict[str, Any]:
    """The content of the file that `ckpt_path` names, until Lightning has restored it."""
    content: dict[str, Any] = trainer._checkpoint_connector._loaded_checkpoint
    return content


def set_loaded_checkpoint(trainer: Any, checkpoint: dict[str, Any]) -> None:
    """Sets the dict that the connector's `restore_` methods read."""
    trainer._checkpoint_connector._loaded_checkpoint = checkpoint


def requeue_path(trainer: Any) -> Any:
    """The file that Lightning has written before it requeued a Slurm job, or None."""
    return trainer._checkpoint_connector._hpc_resume_path


def cluster_environment(trainer: Any) -> Any:
    return trainer._accelerator_connector.cluster_environment


def is_spawned(trainer: Any) -> bool:
    """Whether `fit` trains in child processes, on copies of the callbacks, as with `ddp_spawn`."""
    return hasattr(trainer.strategy.launcher, "_start_method")


def remove_signal_handlers(trainer: Any) -> None:
    trainer._signal_connector.teardown()


def newest_metrics(trainer: Any) -> dict[str, Any]:
    """The dict behind `trainer.callback_metrics`, whose getter would compute more."""
    metrics: dict[str, Any] = trainer._logger_connector._callback_metrics
    return metrics


def logged_results(trainer: Any) -> Any:
    """What `self.log` has gathered in this epoch, by key."""
    return trainer.fit_loop.epoch_loop._results


def ends_epoch(trainer: Any) -> bool:
    """Whether the newest batch is the last one of its epoch."""
    return bool(trainer.fit_loop.epoch_loop._num_ready_batches_reached())


def stops(trainer: Any) -> bool:
    """Lightning ignores `should_stop` until `min_steps` and `min_epochs` are reached."""
    return bool(trainer.should_stop and trainer.fit_loop._can_stop_early)


def end_restart(trainer: Any) -> None:
    """Makes the loop treat the current epoch like any other."""
    trainer.fit_loop._restarting = False


def resume_between_epochs(trainer: Any) -> None:
    """All counts are at the end of an epoch, so this is no restart, whatever `max_steps` says."""
    loop = trainer.fit_loop
    loop._restarting = loop._resuming_from_checkpoint = False
    for count in (loop.epoch_progress.total, loop.epoch_progress.current):
        count.ready = count.started  # The save was after Lightning had counted the next epoch.
    loop.epoch_loop.restarting = False
    loop.epoch_loop.val_loop.restarting = True  # No sanity check in a resumed run.


def cancel_repeated_batch_end(trainer: Any) -> bool:
    """Whether a resumed loop was about to repeat the end of the last batch, without validation."""
    loop = trainer.fit_loop.epoch_loop
    repeats = bool(loop._skip_next_val)
    loop._skip_next_val = False
    return repeats


# -- loaders -------------------------------------------------------------------------------------


class TrainingData:
    """The training loaders of a `fit_loop`."""

    def __init__(self, fit_loop: Any) -> None:
        self._loop = fit_loop

    @property
    def combined(self) -> Any:
        """The `CombinedLoader`, or None before the loaders are created."""
        return self._loop._combined_loader

    @property
    def reads_ahead(self) -> bool:
        """Without a length, Lightning reads one batch ahead, to know which one is the last."""
        fetcher = self._loop._data_fetcher
        return fetcher.length is None and hasattr(fetcher, "batches")

    @property
    def has_read_ahead(self) -> bool:
        return bool(getattr(self._loop._data_fetcher, "batches", None))

    @property
    def cycled(self) -> list[bool]:
        """In the mode `max_size_cycle`: whether each loader has ended once in this epoch."""
        return getattr(getattr(self.combined, "_iterator", None), "_consumed", [])

    @property
    def created_in_epoch(self) -> Any:
        return self._loop._last_train_dl_reload_epoch

    @created_in_epoch.setter
    def created_in_epoch(self, epoch: Any) -> None:
        self._loop._last_train_dl_reload_epoch = epoch

    def take_pending_states(self) -> list[dict[str, Any]]:
        """The states of the loaders from a checkpoint, which Lightning then no longer loads."""
        states: list[dict[str, Any]] = self._loop._combined_loader_states_to_load
        self._loop._combined_loader_states_to_load = []
        return states


def iterating_over(combined: Any, sources: list[Any]) -> AbstractContextManager[None]:
    """An iterator that `combined` creates in this block reads `sources` in place of its loaders."""
    return replaced(combined, _flattened=sources)


def has_state(loader: Any) -> bool:
    """Whether Lightning's own checkpoint has the state of this loader."""
    return hasattr(type(loader), "state_dict") and hasattr(type(loader), "load_state_dict")


def samplers_of(loader: Any) -> tuple[Any, Any]:
    of_batches = getattr(loader, "batch_sampler", None)
    return getattr(loader, "sampler", None), getattr(of_batches, "sampler", None)


def sampler_wrappers(loader: Any) -> list[Any]:
    """Lightning wraps a sampler in such a data set to divide its rows among the ranks."""
    datasets = (getattr(sampler, "dataset", None) for sampler in samplers_of(loader))
    wrappers = (one for one in datasets if type(one).__name__ == "_DatasetSamplerWrapper")
    return list(dict.fromkeys(wrappers))


def wrapped_sampler(dataset: Any) -> Any:
    return getattr(dataset, "_sampler", None)


# -- callbacks and modules -----------------------------------------------------------------------


def is_tuner(callback: Any) -> bool:
    """Whether this is a `LearningRateFinder` or a `BatchSizeFinder`."""
    return hasattr(callback, "_early_exit")


def only_tunes(callback: Any) -> bool:
    """Whether such a callback ends `fit` after its search, as it does under the `Tuner`."""
    return bool(getattr(callback, "_early_exit", False))


def finetuning_callbacks(trainer: Any) -> list[Any]:
    return [one for one in trainer.callbacks if hasattr(one, "_internal_optimizer_metadata")]


def pruning_callbacks(trainer: Any) -> list[Any]:
    return [one for one in trainer.callbacks if hasattr(one, "apply_pruning")]


def keep_parameter_groups(finetuning: Any) -> None:
    """Keeps a restored `BaseFinetuning` from adding its groups to the optimizers again."""
    finetuning._restarting = False


def has_begun_averaging(callback: Any) -> bool:
    """Whether this is a `StochasticWeightAveraging` with the saved state of its scheduler."""
    return hasattr(callback, "swa_end") and bool(getattr(callback, "_scheduler_state", None))


def saves_only_after_validation(writer: Any) -> bool:
    return writer._save_on_train_epoch_end is False


def inner_optimizer(optimizer: Any) -> Any:
    return getattr(optimizer, "_optimizer", optimizer)


def module_from(saving: Any, cls: type, checkpoint: dict[str, Any], **options: Any) -> Any:
    """The second half of `load_from_checkpoint`. `saving` is the module that has it."""
    return saving._load_state(cls, checkpoint, **options)
