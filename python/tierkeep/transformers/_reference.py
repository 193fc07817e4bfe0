"""The reference model with which TRL's trainers compare the model that they train.

# Invariants

- A reference that begins as a copy of the model is still one after `init_from` has filled the
  model. Any other reference keeps the script's weights.
- Checkpoints have the reference only if a restart could not load it again: if training changes it,
  or if it comes from `init_from`, which a restart does not read.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch

from tierkeep._state import _markers, _sharded
from tierkeep._state._types import is_a
from tierkeep._state.models._compat import was_loaded
from tierkeep._state.models._kinds import adapters_of, base_of, source_of
from tierkeep._state.torch import _modules, _wrappers
from tierkeep._tierkeep import Found
from tierkeep.accelerate._common import RankState, named
from tierkeep.errors import InvalidError
from tierkeep.torch._training import unwrapped

#: Its key in the state.
KEY = "ref_model"
#: For a model of PEFT, TRL keeps a copy of the adapter under this name instead.
_ADAPTER = "ref"


class Reference:
    """Adds the reference to `held` if that is needed. All ranks create it before the restore.

    Args:
        found: the run's checkpoint, if it has one.
    """

    def __init__(self, trainer: Any, held: RankState, found: Found | None) -> None:
        self._trainer, self._held = trainer, held
        synced = _synced(trainer)
        self._engine = getattr(trainer, KEY, None) if synced is None else synced
        self._model, self._module = unwrapped(trainer.model), _module_of(self._engine)
        if self._module is self._model:
            self._module = None
        self._is_initialized = (
            held.job.facts.init_from is not None and not trainer.state.global_step
        )
        self._is_initialized &= found is None
        self._follows = False
        if self._is_initialized and (self._module or _ADAPTER in adapters_of(self._model)):
            self._follows = held.job.decide(self._is_copy, all)
        #: The shard that has the reference.
        self._saved = found and held.first(found)
        if self._saved and _markers.at(self._saved.tree, KEY) is None:
            self._saved = None
        #: The paths that neither the checkpoint nor `init_from` fills.
        self.skipped: list[str] = []
        if self._module and (synced is not None or self._follows or self._saved):
            held.add(KEY, named([self._module], [], None)["model"])
            self.skipped = [] if self._saved else [KEY]
        elif self._saved:  # The script has dropped its reference.
            self.skipped = [KEY]
        elif self._follows:
            self.skipped = [f"model/*.{_ADAPTER}.*", f"model/*.{_ADAPTER}"]

    def _pairs(self) -> Iterator[tuple[Any, Any]]:
        """Each tensor of the reference, with the model's tensor of that name or None."""
        if self._module:
            ours = _tensors_of(base_of(self._model))
            ours = {name.replace(".base_layer.", "."): one for name, one in ours.items()}
            return ((one, ours.get(name)) for name, one in _tensors_of(self._module).items())
        ours = {f"{name}.": one for name, one in _tensors_of(self._model).items()}
        names = (name for name in ours if f".{_ADAPTER}." in name)
        return ((ours[at], ours.get(at.replace(f".{_ADAPTER}.", ".default."))) for at in names)

    def _is_copy(self) -> bool:
        pairs = list(self._pairs())
        if any(other is None or one.shape != other.shape for one, other in pairs):
            return False
        if all(_are_equal(one, other) for one, other in pairs):
            return True
        # For a model that was built from a config, TRL loads the weights beside that config.
        name = getattr(self._model, "name_or_path", None)
        is_namesake = bool(name) and name == getattr(self._module, "name_or_path", None)
        return is_namesake and not was_loaded(base_of(self._model))

    def after_restore(self) -> None:
        """Gives a copy of the model the weights that `init_from` has loaded.

        Raises:
            InvalidError: TRL has already used the weights from before.
        """
        if not self._is_initialized:
            return
        is_the_model = self._module is None and (
            not adapters_of(self._model) or source_of(self._model)
        )
        is_used = getattr(self._trainer.args, "precompute_ref_log_probs", False)
        if is_used and (self._follows or is_the_model):
            raise InvalidError(
                "with precompute_ref_log_probs=True, the trainer has evaluated its reference model "
                "before init_from could load it. Load these weights in the script instead of "
                "passing init_from, or turn precompute_ref_log_probs off"
            )
        if self._follows:
            for one, other in self._pairs():
                one.copy_(other)
            if self._engine is not None and hasattr(self._engine, "empty_partition_cache"):
                self._engine.empty_partition_cache()

    def after_own_checkpoint(self) -> None:
        """The Trainer's checkpoints have no reference, so this restores the run's newest one."""
        if self._saved and self._module:
            state = {KEY: self._held.big[KEY]}
            self._held.job.fill_part(self._saved, state, [KEY])


def _synced(trainer: Any) -> Any:
    """The model that a callback moves towards the trained one, or None."""
    for callback in trainer.callback_handler.callbacks:
        if is_a(callback, "trl.trainer.callbacks", "SyncRefModelCallback"):
            return callback.ref_model
    return None


def _module_of(reference: Any) -> Any:
    if is_a(reference, "deepspeed", "DeepSpeedEngine"):
        from tierkeep.deepspeed._partition import mark  # It imports DeepSpeed.

        mark(reference.module, reference.empty_partition_cache)
        reference = reference.module
    return unwrapped(reference) if isinstance(reference, torch.nn.Module) else None


def _tensors_of(module: Any) -> dict[str, Any]:
    """This rank's part of each tensor, by a name that wrappers do not change."""
    state = _modules.module_state(module)
    return {
        name: _sharded.local_of(state[full]).detach()
        for name, full in _wrappers.plain(state).items()
        if torch.is_tensor(state[full])
    }


def _are_equal(one: Any, other: Any) -> bool:
    """Mixed precision may have cast only one of the two."""
    dtype = min(one.dtype, other.dtype, key=lambda dtype: dtype.itemsize)
    return bool(one.to(dtype).equal(other.to(one.device, dtype)))
