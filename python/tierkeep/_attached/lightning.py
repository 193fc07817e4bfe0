"""`Trainer.fit` of Lightning under `tierkeep run`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tierkeep._base._advice import WayIn
from tierkeep._job import launcher
from tierkeep.lightning import CheckpointCallback, _compat
from tierkeep.lightning._results import ResultsCallback, beside_own

#: Whether the Tuner has run, which may choose another rate or batch size at each start.
_is_tuned = False


class AttachedCallback(ResultsCallback):
    """The callback that `tierkeep run` adds."""

    _way_in = WayIn.ATTACHED

    def __init__(self, model: Any) -> None:
        super().__init__(**launcher.options(model), rollback_to=launcher.rollback_to())
        self._earlier.has_tuner = _is_tuned

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        launcher.begin()  # With `ddp_spawn`, this is another process.
        super().on_fit_start(trainer, pl_module)
        if trainer.is_global_zero and self.checkpointer is not None:
            origin = f"step {trainer.global_step}" if trainer.global_step else trainer.ckpt_path
            launcher.announce(type(pl_module).__name__, origin)


def train(original: Callable[..., Any], trainer: Any, model: Any, *args: Any, **kwargs: Any) -> Any:
    """Calls `original` with the callback."""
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
        trainer.callbacks.append(AttachedCallback(model))
    with launcher.training():
        return original(trainer, model, *args, **kwargs)
