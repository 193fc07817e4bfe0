"""The state of a Lightning `Trainer`: live tensors, and everything else as Lightning dumps it.

The tree is Lightning's own checkpoint dict. For that dict, some strategies gather the model
and the optimizers or copy them to the CPU, so the state has the live ones instead. Hooks see
the dict as they know it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection
from typing import Any

from tierkeep._job.patches import replaced
from tierkeep._run.checks.base import Framework
from tierkeep._state import _encoded, _markers
from tierkeep._state._paths import Keys
from tierkeep._state.torch import _ddp
from tierkeep.errors import InvalidError
from tierkeep.lightning import _compat, _host, _own_files
from tierkeep.lightning._edits import Edits
from tierkeep.lightning._epoch_start import Draws
from tierkeep.lightning._hyperparameters import with_configs, without_code
from tierkeep.lightning._loaders import Loaders
from tierkeep.lightning._metrics import Metrics
from tierkeep.torch._training import training_state, unwrapped

# What a `ModelCheckpoint` knows of its newest file, and does not save.
_WRITTEN = (_compat.LAST_STEP, _compat.LAST_PATH, "tierkeep_step")

# Strategies that keep state outside the module's own tensors and the optimizers.
_REFUSED = {
    "FSDPStrategy": "it flattens parameters. Use ModelParallelStrategy (FSDP2)",
    "DeepSpeedStrategy": "DeepSpeed keeps its state itself",
    "XLAStrategy": "tierkeep cannot save XLA tensors",
    "XLAFSDPStrategy": "tierkeep cannot save XLA tensors",
    "SingleDeviceXLAStrategy": "tierkeep cannot save XLA tensors",
}


def state_of(
    trainer: Any, allow_pickle: Collection[str], trainable_only: bool, loaders: Loaders
) -> tuple[dict[str, Any], LightningState]:
    """The whole state of a training, and the part of it that belongs to Lightning.

    Raises:
        InvalidError: the strategy or an optimizer keeps state somewhere else.
    """
    for kind in type(trainer.strategy).__mro__:
        if kind.__name__ in _REFUSED:
            why = _REFUSED[kind.__name__]
            raise InvalidError(
                f"{kind.__name__} is not supported: {why}. To keep this strategy, let "
                "ModelCheckpoint write its files, and protect them with `tierkeep run RUN --folder "
                "DIR -- COMMAND` in place of the callback"
            )
    for optimizer in trainer.optimizers:
        if type(optimizer).__name__ == "ZeroRedundancyOptimizer":
            raise InvalidError(
                "ZeroRedundancyOptimizer is not supported: it gathers its state on one rank. Use "
                "ModelParallelStrategy (FSDP2), which keeps the state sharded"
            )
    rest = LightningState(trainer, allow_pickle, loaders)
    # `configure_optimizers` may return None. Then Lightning has a mock without state.
    optimizers = [one for one in trainer.optimizers if type(one).__name__ != "_MockOptimizer"]
    model = trainer.lightning_module
    _ddp.note(trainer.strategy.model, unwrapped(model))
    own = set(map(id, model.parameters()))
    trained = (
        param for one in optimizers for group in one.param_groups for param in group["params"]
    )
    # Parameters outside the model, such as master weights, have no names.
    named = optimizers if own.issuperset(map(id, trained)) else []
    state = training_state(model, named, trainable_only=trainable_only, lightning=rest)
    if optimizers and not named:
        state["optim"] = optimizers
    return state, rest


def framework_of(trainer: Any) -> Framework:
    """For the check for missing state. Call it before a callback has replaced a scheduler."""
    schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]

    def saves() -> list[Any] | None:
        if _is_seen(trainer):
            return None
        module = trainer.lightning_module
        callbacks = [one for one in trainer.callbacks if _host.is_overridden("state_dict", one)]
        return [module.optimizers(), trainer.datamodule, *schedulers, *callbacks]

    return Framework(
        "Save {} in the hook on_save_checkpoint, and load it in on_load_checkpoint",
        saves,
        is_trainer=True,
    )


class LightningState:
    """Lightning's part of the state: loops, callbacks, schedulers, precision,
    datamodule, and what hooks add.
    """

    def __init__(self, trainer: Any, allow_pickle: Collection[str], loaders: Loaders) -> None:
        self._trainer = trainer
        self._allow_pickle = allow_pickle
        #: Whether there is something to save. Hooks are called only after that.
        self.begun = False
        #: Whether the state is between two epochs, before any work of the next one.
        self.at_epoch_start = False
        self.loaders, self.metrics = loaders, Metrics(trainer)
        self.draws = Draws()
        #: Set during a restore.
        self.edits: Edits | None = None
        #: Whether the state that is being restored is that of another run.
        self.is_of_parent: Callable[[], bool] = lambda: False
        #: `StopRules.record`, if a callback or the module has stopped the job.
        self.stop_record: str | None = None
        #: The newest step of which the script, and no `ModelCheckpoint`, has written a file.
        self.step_of_script = 0
        self._warned: set[str] = set()

    def tierkeep_tuned(self, keys: Keys) -> dict[Keys, Any]:
        """The schedulers that this object loads, by path. `keys` is its own path."""
        configs = enumerate(self._trainer.lr_scheduler_configs)
        return {(*keys, "lr_schedulers", index): config.scheduler for index, config in configs}

    def state_dict(self) -> dict[str, Any]:
        """Lightning's checkpoint dict, without the model and the optimizers, which
        are elsewhere in the state.
        """
        if not self.begun:
            return {}
        dump = self._dump()
        averaging = (one for one in dump["callbacks"].values() if isinstance(one, dict))
        for state in (
            *dump.get("lr_schedulers", ()),
            *(one.get("scheduler_state") for one in averaging),
        ):
            if isinstance(state, dict) and callable(state.get("anneal_func")):
                del state["anneal_func"]  # SWALR of older PyTorch releases
        if self.stop_record is not None:
            dump["tierkeep_finished"] = self.stop_record
        for callback in writers_of(self._trainer):
            state = dump["callbacks"].get(_text(callback.state_key), {})
            state.update({name: getattr(callback, name, 0) for name in _WRITTEN})
        dump[_markers.PER_RANK] = {
            "rank": self._trainer.global_rank,
            "loaders": self.loaders.state_dict(self.at_epoch_start),
            "metrics": self.metrics.state_dict(),
        }
        if self.step_of_script:
            dump[_markers.PER_RANK]["step_of_script"] = self.step_of_script
        if self.draws.states:
            dump[_markers.PER_RANK]["draws"] = self.draws.states
        return {**dump, "at_epoch_start": self.at_epoch_start, "orders": []}

    def tierkeep_template(self, saved: Any) -> dict[str, Any]:
        """The live form of those entries of `saved` that contain objects, which a restore fills."""
        entries = (_markers.children(saved) or {}).items()
        names = {name for name, one in entries if any(_markers.find(one, _is_saved_object))}
        configs = self._trainer.lr_scheduler_configs
        like = {"lr_schedulers": [config.scheduler.state_dict() for config in configs]}
        if names - {*like, _markers.PER_RANK}:
            with contextlib.suppress(Exception):  # A hook may need the results of training steps.
                like = self._dump()
        return {name: one for name, one in like.items() if name in names}

    def _dump(self) -> dict[str, Any]:
        # The model is only in the dict for hooks that look at it.
        is_seen = _is_seen(self._trainer)
        model = self._trainer.lightning_module.state_dict() if is_seen else {}
        with replaced(self, step_of_script=self.step_of_script):  # This dump is for no file.
            dump = _dump_live(self._trainer, dict(model), is_seen)
        dump.pop(_own_files.MARK, None)
        dump.pop("optimizer_states")
        weights = dump["state_dict"]
        if weights.keys() == model.keys() and all(weights[k] is model[k] for k in model):
            del dump["state_dict"]  # No hook has replaced them, as WeightAveraging does.
        dump = without_code(dump, self._allow_pickle, self._warned)
        dump["callbacks"] = {_text(key): state for key, state in dump["callbacks"].items()}
        return dump

    def load_state_dict(self, tree: dict[str, Any]) -> None:
        """Lets Lightning load the dict. Model and optimizers are already restored."""
        trainer = self._trainer
        connector = _compat.checkpoint_connector(trainer)
        self.at_epoch_start = tree.pop("at_epoch_start")
        ours = tree.pop(_markers.PER_RANK, {"loaders": {"orders": tree.pop("orders")}})
        is_own = ours.get("rank") in (None, trainer.global_rank)
        self.draws.states = ours.get("draws", {})
        self.step_of_script = ours.get("step_of_script", 0)
        self.stop_record = tree.pop("tierkeep_finished", None)
        keys = {_text(callback.state_key): callback.state_key for callback in trainer.callbacks}
        tree["callbacks"] = {keys.get(key, key): state for key, state in tree["callbacks"].items()}
        for callback in trainer.early_stopping_callbacks:  # The script may have raised it.
            tree["callbacks"].get(callback.state_key, {})["patience"] = callback.patience
        for callback in writers_of(trainer):
            if self.is_of_parent():  # A branch has its own files, and its own best model.
                tree["callbacks"].pop(callback.state_key, None)
            state = tree["callbacks"].get(callback.state_key, {})
            # By default each start has a new folder, and Lightning would forget its files.
            state["dirpath"] = callback.dirpath
            # Earlier releases of tierkeep saved only this path.
            setattr(callback, _compat.LAST_PATH, state.get("last_model_path", ""))
            vars(callback).update({name: state.pop(name) for name in _WRITTEN if name in state})
        # Earlier releases of tierkeep saved the pruned weights of the last forward pass here.
        for path, layer in trainer.lightning_module.named_modules() if ours.get("pruned") else ():
            for name in ours["pruned"].get(path, {}).keys() & vars(layer).keys():
                getattr(layer, name).detach().copy_(ours["pruned"][path][name])
        model = {"state_dict": trainer.lightning_module.state_dict()}
        optimizers = [optimizer.state_dict() for optimizer in trainer.optimizers]
        checkpoint = {**model, **with_configs(tree), "optimizer_states": optimizers}
        _compat.set_loaded_checkpoint(trainer, checkpoint)
        assert self.edits is not None
        try:
            with self.edits.of_optimizers(checkpoint):
                with self.edits.of_weights(checkpoint, are_live="state_dict" not in tree):
                    trainer.lightning_module.on_load_checkpoint(checkpoint)
                connector.restore_datamodule()
                connector.restore_callbacks()
            for callback in _compat.finetuning_callbacks(trainer):
                _compat.keep_parameter_groups(callback)  # The optimizers have their groups already.
            connector.restore_precision_plugin_state()
            # Lightning would refuse the checkpoint of a later `fit` with more epochs.
            with replaced(trainer.fit_loop, max_epochs=-1):
                connector.restore_loops()
            _resume_averaging(trainer)
            connector.restore_lr_schedulers()
            self.loaders.load(ours["loaders"], is_own)
            if "metrics" in ours:
                self.metrics.load(ours["metrics"], is_own)
        finally:
            # Also drops what `fit(ckpt_path=...)` has loaded, because the run's own state is newer.
            _compat.set_loaded_checkpoint(trainer, {})


def _is_saved_object(saved: Any) -> bool:
    return type(saved) is _markers.Object or _encoded.kind_of(saved) is _encoded.State


def writers_of(trainer: Any) -> list[Any]:
    """Each `ModelCheckpoint`."""
    return [one for one in trainer.checkpoint_callbacks if hasattr(one, "best_k_models")]


def _resume_averaging(trainer: Any) -> None:
    """`StochasticWeightAveraging` installs its scheduler only when an epoch begins, and that
    changes the restored learning rates.
    """
    for callback in trainer.callbacks:
        if _compat.has_begun_averaging(callback) and trainer.current_epoch <= callback.swa_end:
            groups = [(group, dict(group)) for group in trainer.optimizers[0].param_groups]
            callback.on_train_epoch_start(trainer, trainer.lightning_module)
            for group, restored in groups:
                group.update(restored)


def _text(state_key: Any) -> Any:
    """The key of a callback's state as text. The key itself may be a class."""
    if isinstance(state_key, type):
        return f"{state_key.__module__}:{state_key.__qualname__}"
    return state_key


def _is_seen(trainer: Any) -> bool:
    """Whether any hook looks at the checkpoint dict before it is saved."""
    hook, overridden = "on_save_checkpoint", _host.is_overridden
    others = (one for one in trainer.callbacks if not hasattr(getattr(one, hook), "only_marks"))
    return (
        overridden(hook, trainer.lightning_module)
        or overridden(hook, trainer.precision_plugin, _host.CheckpointHooks)
        or any(overridden(hook, callback) for callback in others)
    )


def _dump_live(trainer: Any, model: dict[str, Any], is_seen: bool) -> dict[str, Any]:
    """Lightning's checkpoint dict with the live tensors, without a copy or a collective."""
    strategy = trainer.strategy
    connector = _compat.checkpoint_connector(trainer)
    dump = connector.dump_checkpoint

    def of(optimizer: Any) -> Any:
        return _compat.inner_optimizer(optimizer).state_dict() if is_seen else {}

    live: dict[str, Any] = {"lightning_module_state_dict": lambda: model, "optimizer_state": of}
    real = {name: getattr(strategy, name) for name in live}

    def dump_real(*args: Any, **kwargs: Any) -> Any:
        """A signal handler may save at any moment, as that of Lightning's requeue does."""
        with replaced(strategy, **real):
            return dump(*args, **kwargs)

    with replaced(connector, dump_checkpoint=dump_real), replaced(strategy, **live):
        return dict(dump(False))
