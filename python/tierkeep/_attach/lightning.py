"""`Trainer.fit` of Lightning under `tierkeep run`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tierkeep import _attach
from tierkeep._attach import inputs
from tierkeep._attach.lightning_results import ResultsCallback
from tierkeep._checkpointer import driver
from tierkeep._hosts._unfinished import EXIT_CODE
from tierkeep.lightning import CheckpointCallback


class AttachedCallback(ResultsCallback):
    """Also checks that the run belongs to this model and data set."""

    def __init__(self, model: Any) -> None:
        super().__init__(**_attach.options(model), stop_on_sigterm=True)
        self._inputs = inputs.of_model(model)
        self._is_checked = False

    def _named_signals(self) -> frozenset[int]:
        return frozenset()  # Those in the options are defaults, and not the script's choice.

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        _attach.begin()  # With `ddp_spawn`, this is another process.
        super().on_fit_start(trainer, pl_module)
        self._is_checked = False
        if trainer.is_global_zero and self.checkpointer is not None:
            origin = f"step {trainer.global_step}" if trainer.global_step else trainer.ckpt_path
            _attach.announce(type(pl_module).__name__, origin)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        self._check(trainer)
        super().on_train_start(trainer, pl_module)

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        self._check(trainer)  # A finished job has no `on_train_start`.
        super().on_fit_end(trainer, pl_module)

    def _check(self, trainer: Any) -> None:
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
        script.record_inputs(self._inputs)
        self._is_checked = True


def train(original: Callable[..., Any], trainer: Any, model: Any, *args: Any, **kwargs: Any) -> Any:
    """Calls `original` with the callback. After a signal it exits, because the script would take
    the model for finished.
    """
    keeper = next((one for one in trainer.callbacks if isinstance(one, CheckpointCallback)), None)
    if any(getattr(one, "_early_exit", False) for one in trainer.callbacks):
        _attach.begin()  # The Tuner tries some steps, and undoes them.
        return original(trainer, model, *args, **kwargs)
    if keeper is not None and not isinstance(keeper, AttachedCallback):
        if trainer.is_global_zero:
            _attach.announce_own(keeper._destination)  # noqa: SLF001
        with _attach.training():
            return original(trainer, model, *args, **kwargs)
    _attach.claim(trainer, continues=trainer.lightning_module is model)
    if keeper is None:
        trainer.callbacks.append(keeper := AttachedCallback(model))
    with _attach.training():
        result = original(trainer, model, *args, **kwargs)
        if keeper.stopped:
            raise SystemExit(EXIT_CODE)
    return result
