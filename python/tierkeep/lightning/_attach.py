"""`Trainer.fit` of Lightning under `tierkeep run`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tierkeep._advice import WayIn
from tierkeep._checkpointer import driver
from tierkeep._job import arguments, inputs, job, launcher
from tierkeep._job.arguments import Arguments, Effect
from tierkeep.lightning import CheckpointCallback, _compat
from tierkeep.lightning._results import ResultsCallback, beside_own

_LIMITS = ("max_steps", "max_epochs")
#: The Trainer's arguments that change the weights.
_OF_TRAINER = (
    *(*_LIMITS, "min_steps", "min_epochs", "limit_train_batches", "overfit_batches", "precision"),
    *("accumulate_grad_batches", "gradient_clip_val", "gradient_clip_algorithm"),
)
_OF_OPTIMIZER = ("lr", "weight_decay", "momentum", "betas", "eps")
#: Those of both that scripts compute from the number or the kind of the devices.
_SCALED = (
    *("max_steps", "min_steps", "limit_train_batches", "precision", "accumulate_grad_batches"),
    "lr",
)

#: Whether the Tuner has run, which may choose another rate or batch size at each start.
_is_tuned = False


class AttachedCallback(ResultsCallback):
    """Also checks that the run belongs to this model, data set and training arguments."""

    _is_attached = True
    _way_in = WayIn.ATTACHED

    def __init__(self, trainer: Any, model: Any) -> None:
        super().__init__(**launcher.options(model), rollback_to=launcher.rollback_to())
        self._inputs = inputs.of_model(model)
        # A second `fit` may have other arguments, but each start begins with the first.
        self._arguments = _known({name: getattr(trainer, name) for name in _OF_TRAINER})
        self._arguments.update(_hyperparameters(model, "model.hparams"))
        self.is_first_fit = True
        self._is_checked = False

    def exit_if_stopped(self) -> None:
        """After `fit`: the script would take a stopped job's model for finished."""
        if self.stopped:
            job.exit_with(self._exit_code)

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        launcher.begin()  # With `ddp_spawn`, this is another process.
        self._arguments.update(
            arguments.of_hardware(trainer.world_size, trainer.strategy.root_device)
        )
        if self.is_first_fit:
            self._arguments.update(_hyperparameters(trainer.datamodule, "datamodule.hparams"))
            self._arguments.update(_of_optimizers(trainer))
        super().on_fit_start(trainer, pl_module)
        self._is_checked = False
        if trainer.is_global_zero and self.checkpointer is not None:
            origin = f"step {trainer.global_step}" if trainer.global_step else trainer.ckpt_path
            launcher.announce(type(pl_module).__name__, origin)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        self._check(trainer, is_finished=self._has_no_steps)
        super().on_train_start(trainer, pl_module)

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        self._check(trainer, is_finished=True)  # A finished job has no `on_train_start`.
        super().on_fit_end(trainer, pl_module)

    def _check(self, trainer: Any, is_finished: bool) -> None:
        """Lightning creates the loaders only after the restore, and they may depend on it."""
        if self._is_checked or self.checkpointer is None:
            return
        data = getattr(trainer.train_dataloader, "dataset", None)
        has_state = trainer.datamodule is not None and trainer.datamodule.state_dict()
        if data is not None and not (has_state or trainer.reload_dataloaders_every_n_epochs):
            # A second `fit` may have other data, but each start begins with the first.
            self._inputs.setdefault("data set", inputs.of_data(data))
        script = driver(self.checkpointer).script
        inputs.check(script.saved_inputs, self._inputs)
        if self.is_first_fit:
            run = driver(self.checkpointer)
            changed = arguments.agreed_changes(run, script.saved_inputs, self._arguments)
            has_later_fit = self._is_ahead and changed.keys().isdisjoint(_LIMITS)
            arguments.report(
                changed,
                trainer.global_step,
                is_finished=is_finished and not has_later_fit,
                logs=trainer.is_global_zero,
            )
        script.record_inputs(self._inputs | arguments.stored(self._arguments))
        self._is_checked = True


def _known(values: dict[str, Any], prefix: str = "") -> Arguments:
    found = {}
    for name, value in values.items():
        effect = Effect.SCALED if name in _SCALED else Effect.TRAINING
        found.update(arguments.of_known({name: value}, effect, prefix))
    return found


def _hyperparameters(owner: Any, name: str) -> Arguments:
    given = getattr(owner, "hparams_initial" if _is_tuned else "hparams", None)
    return {} if given is None else arguments.of_unknown(name, given)


def _of_optimizers(trainer: Any) -> Arguments:
    """LightningCLI and many scripts keep these settings outside the hyperparameters."""
    if _is_tuned or any(map(_compat.is_tuner, trainer.callbacks)):
        return {}
    found = {}
    for index, optimizer in enumerate(trainer.optimizers):
        given = getattr(optimizer, "defaults", {})
        values = {name: given[name] for name in _OF_OPTIMIZER if name in given}
        found.update(_known(values, f"optimizer{index or ''}."))
    return found


def train(original: Callable[..., Any], trainer: Any, model: Any, *args: Any, **kwargs: Any) -> Any:
    """Calls `original` with the callback. After a signal it exits, because the script would take
    the model for finished.
    """
    global _is_tuned
    keeper = next((one for one in trainer.callbacks if isinstance(one, CheckpointCallback)), None)
    if any(map(_compat.only_tunes, trainer.callbacks)):
        launcher.begin()  # The Tuner tries some steps, and undoes them.
        _is_tuned = True
        return original(trainer, model, *args, **kwargs)
    if keeper is not None and not isinstance(keeper, AttachedCallback):
        launcher.refuse_rollback("the script's own callback: pass rollback_to= to that")
        with launcher.training(), beside_own(keeper, trainer):
            return original(trainer, model, *args, **kwargs)
    launcher.claim(trainer, continues=trainer.lightning_module is model)
    if keeper is None:
        trainer.callbacks.append(keeper := AttachedCallback(trainer, model))
    with launcher.training():
        result = original(trainer, model, *args, **kwargs)
        keeper.is_first_fit = False
        keeper.exit_if_stopped()
    return result
