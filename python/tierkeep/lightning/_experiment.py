"""Describes a job of Lightning for `_job/experiment.py`."""

from __future__ import annotations

from typing import Any

from tierkeep._job import arguments
from tierkeep._job.arguments import Arguments
from tierkeep._job.edits import Effect
from tierkeep._job.experiment import Experiment

#: The Trainer's arguments that change the weights, and that scripts compute from the devices.
_SCALED = ("max_steps", "min_steps", "limit_train_batches", "precision", "accumulate_grad_batches")
#: The others that change the weights.
_TRAINING = (
    *("max_epochs", "min_epochs", "overfit_batches"),
    *("gradient_clip_val", "gradient_clip_algorithm"),
)
#: What `fit` puts in place of None. Earlier releases have recorded the None.
_FILLED_IN = {"max_epochs": (-1, 1000), "min_epochs": (0, 1)}


def of(trainer: Any, module: Any, is_tuned: bool) -> Experiment:
    """Call it before Lightning loads `ckpt_path` into the module."""
    given: Arguments = {}
    for names, effect in ((_SCALED, Effect.SCALED), (_TRAINING, Effect.TRAINING)):
        given |= arguments.of_known({name: getattr(trainer, name) for name in names}, effect)
    for name, filled_in in _FILLED_IN.items():
        if getattr(trainer, name) in filled_in:
            given[name].descriptions.append(str(None))
    given |= arguments.of_hardware(trainer.world_size, trainer.strategy.root_device)

    for name, owner in (("model", module), ("datamodule", trainer.datamodule)):
        values = getattr(owner, "hparams_initial" if is_tuned else "hparams", None)
        given |= {} if values is None else arguments.of_unknown(f"{name}.hparams", values)
    return Experiment(module, given)


def note_data(experiment: Experiment, trainer: Any) -> None:
    """Lightning creates the loaders only after the restore, and they may depend on it."""
    data = getattr(trainer.train_dataloader, "dataset", None)
    has_state = trainer.datamodule is not None and trainer.datamodule.state_dict()
    if data is not None and not (has_state or trainer.reload_dataloaders_every_n_epochs):
        experiment.note_data(data)
        size = {"batch_size": getattr(trainer.train_dataloader, "batch_size", None)}
        experiment.arguments = arguments.of_known(size, Effect.SCALED) | experiment.arguments
