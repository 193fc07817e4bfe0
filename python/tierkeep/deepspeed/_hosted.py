"""A DeepSpeed engine under the Trainer or Accelerate, as an entry of their state.

The model is an entry of its own, as without DeepSpeed. This one has the rest of DeepSpeed's files:
mainly the rank's partition of the optimizer and of the float32 weights.

# Invariants

- A save calls no collective and writes no file. `save_checkpoint` does both, and its barriers would
  hang the job if one rank missed a save of `every="auto"`.
- Outside our saves and restores the engine is unchanged, so the framework's own checkpoints work.
"""

from __future__ import annotations

import os
import tempfile
import types
from collections.abc import Callable, Collection, Iterable
from typing import Any

from tierkeep._base import _advice
from tierkeep._job.job import Job
from tierkeep._job.patches import replaced
from tierkeep._state._paths import Exclude, Keys
from tierkeep._state.torch import _rates
from tierkeep._tierkeep import Found
from tierkeep.deepspeed import _files, _values
from tierkeep.deepspeed._compat import check_hosted_engine, param_shapes, write_without_model
from tierkeep.deepspeed._partition import mark
from tierkeep.deepspeed._reading import HOSTED, CheckpointShards
from tierkeep.deepspeed._repartition import repartition
from tierkeep.errors import MismatchError

_TAG = "step"


def unsupported(engine: Any) -> str | None:
    """A feature with which the module's tensors are not the model, or a ZeRO 3 part of it."""
    offloads = (engine.zero_offload_optimizer(), engine.zero_offload_param())
    features = {
        "offloading to NVMe": any(one and one.device == "nvme" for one in offloads),
        "model parallelism": engine.mp_world_size > 1 or engine.pipeline_parallelism,
        "expert parallelism": engine.has_moe_layers,
        "zero_quantized_nontrainable_weights": engine.zero_quantized_nontrainable_weights(),
        "load_universal": engine.load_universal_checkpoint(),
    }
    return next((name for name, is_used in features.items() if is_used), None)


class HostedEngine:
    """The state of `engine` without its model. `suffix` ends the keys of a second engine."""

    def __init__(self, engine: Any, suffix: str) -> None:
        check_hosted_engine(engine)
        self._engine, self.optimizer = engine, engine.basic_optimizer
        self.key = HOSTED + suffix
        self._model_key, self._optimizer_key = f"model{suffix}", f"optimizer{suffix}"
        self._groups = [_settings(group) for group in getattr(self.optimizer, "param_groups", ())]
        mark(engine.module, self.refresh)

    def entries(self) -> dict[str, Any]:
        """Its entries in the state. The optimizer's settings have the same paths as without
        DeepSpeed, for `exclude` and for the warning about changed settings.
        """
        settings = {"param_groups": [dict(group) for group in self._groups]}
        return {self._optimizer_key: settings, self.key: self}

    def reset_settings(self, state: dict[str, Any]) -> None:
        """Puts the script's settings back into the restored `entries`, for `apply_changes`."""
        state[self._optimizer_key].update(self.entries()[self._optimizer_key])

    def tierkeep_tuned(self, keys: Keys) -> dict[Keys, Any]:
        """The optimizer that this object loads, by the path of its settings."""
        return {(self._optimizer_key,): self.optimizer}

    def state_dict(self) -> dict[str, Any]:
        """The content of this rank's files, by name."""
        engine, files = self._engine, {}

        def save(state_dict: Any, path: str) -> None:
            files[os.path.basename(path)] = _values.plain(state_dict)

        if self.optimizer is not None:
            write_without_model(engine, _TAG, save)
        return files

    def load_state_dict(self, state: Any) -> None:
        raise NotImplementedError("the files of other ranks may be needed: use `plan`")

    def refresh(self) -> None:
        """Updates DeepSpeed's copies of the weights, after the model's tensors were written."""
        optimizer = self._engine.optimizer
        for name in (
            "checkpoint_event_prologue",
            "checkpoint_event_epilogue",
            "refresh_fp32_params",
        ):
            if hasattr(optimizer, name):
                getattr(optimizer, name)()

    def plan(
        self,
        job: Job,
        threads: int | None,
        found: Found | None,
        exclude: Exclude,
        schedulers: Iterable[Any],
    ) -> Callable[[], None]:
        """Checks that `found` fits. Returns the function to call after the model is restored."""
        if found is None and job.facts.init_from is None:
            return lambda: None
        if (
            found is None
            or self.optimizer is None
            or exclude.covers((self._optimizer_key, "state"))
        ):
            return self.refresh
        engine, allowed = self._engine, job.facts.allow_pickle
        shards = CheckpointShards("the run", found, job.reader(found), self.key)
        names = shards.names()

        def read(name: str, keys: Collection[str] = ()) -> Any:
            return shards.load(name, names.get(name), allowed, threads, keys)

        file = next((name for name in names if name.endswith("model_states.pt")), None)
        if why := self._differs(file, read, exclude):
            sentence = ". To resume with a new optimizer, use {}"
            what = why + _advice.offer_exclusion(sentence, self._optimizer_key)
            raise MismatchError(f"DeepSpeed cannot load step {found.step}: {what}", [why])
        resized = repartition(engine, shards.own_names(), read)

        def load_file(path: str, **_: Any) -> Any:
            return (resized.load if resized else read)(os.path.basename(path))

        def load() -> None:
            files = types.SimpleNamespace(load=load_file)
            with tempfile.TemporaryDirectory() as folder, replaced(engine, checkpoint_engine=files):
                _files.lay(f"{folder}/{_TAG}", None, resized.names(names) if resized else names)
                engine.load_checkpoint(
                    folder, _TAG, load_lr_scheduler_states=False, custom_load_fn=lambda **_: None
                )
            self._keep_settings(exclude, schedulers)

        return load

    def _differs(self, file: str | None, read: Callable[..., Any], exclude: Exclude) -> str | None:
        """DeepSpeed would copy its flat tensors without a look at what their elements are."""
        engine = self._engine
        if file is None:
            return "it was saved without DeepSpeed"
        saved = read(file, ("param_shapes", "dp_world_size", "ds_config"))
        stage = saved["ds_config"].get("zero_optimization", {}).get("stage", 0)
        now = int(engine.zero_optimization_stage())
        if stage != now and {stage, now} != {1, 2}:
            return f"it was saved with ZeRO {stage}, and the job has ZeRO {now}"
        if _is_bf16(saved["ds_config"]) != _is_bf16(engine.config):
            return "bf16 has changed"
        trained = (name for name, param in engine.module.named_parameters() if param.requires_grad)
        if name := next((n for n in trained if exclude.covers((self._model_key, n))), None):
            return f"its optimizer has a copy of {name}, which is excluded"
        if saved["param_shapes"] and saved["dp_world_size"] == engine.seq_dp_world_size:
            is_same = saved["param_shapes"] == param_shapes(engine)
            return (
                None if is_same else "the names, shapes or order of the trained parameters differ"
            )
        return None

    def _keep_settings(self, exclude: Exclude, schedulers: Iterable[Any]) -> None:
        for index, group in enumerate(self.optimizer.param_groups):
            for name, value in self._groups[index].items():
                keys = (self._optimizer_key, "param_groups", index, name)
                if not any(exclude.covers((*keys, item)) for item in (0, 1)):  # As in `betas/1`.
                    continue
                if name == "lr" and (
                    rate := _rates.kept(None, index, {"initial_lr": value}, group)
                ):
                    for one in filter(_rates.is_scheduler, schedulers):
                        _rates.put([rate._replace(optimizer=one.optimizer)], [one])
                else:
                    group[name] = value


def _is_bf16(config: dict[str, Any]) -> bool:
    return bool(config.get("bf16", {}).get("enabled"))


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    settings = {name: value for name, value in group.items() if isinstance(value, float | tuple)}
    if "initial_lr" in settings:
        settings["lr"] = settings.pop("initial_lr")
    return settings
