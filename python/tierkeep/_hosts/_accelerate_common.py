"""The code that `tierkeep.accelerate` and `tierkeep.transformers` share, because the
Trainer runs on Accelerate.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from tierkeep._checkpointer import Checkpointer, driver
from tierkeep._facts import Restored
from tierkeep._tierkeep import Found
from tierkeep._torch import _trained
from tierkeep._versions.accelerate import is_fsdp2
from tierkeep.errors import InvalidError, TierkeepError
from tierkeep.torch import OptimizerState
from tierkeep.torch._training import unwrapped

State = dict[str, Any]

#: Distributed types that are not supported, with the reason that the error gives.
_REFUSED = {
    "DEEPSPEED": "DeepSpeed keeps its state itself",
    "MEGATRON_LM": "Megatron-LM keeps its state itself",
    "XLA": "torch_xla tensors are not supported",
}


def check(accelerator: Any) -> None:
    """Refuses trainings that tierkeep would save wrongly, or only after gathering the state.

    Raises:
        InvalidError: the state is not in the model's own parameters.
    """
    kind = accelerator.distributed_type.name
    if kind in _REFUSED:
        raise InvalidError(
            f"tierkeep cannot save this job: {_REFUSED[kind]}. Use accelerator.save_state(), "
            "or the Trainer's own checkpoints (save_steps=)"
        )
    if kind == "FSDP" and not is_fsdp2(accelerator):
        raise InvalidError(
            "tierkeep cannot save FSDP1, which flattens parameters: set fsdp_version=2"
        )


def named(
    models: Sequence[Any], optimizers: Sequence[Any], trained: dict[int, State] | None
) -> State:
    """Models and optimizers under the names that Accelerate gives its files: `model`, `model_1`.

    `trained`: None saves whole models. Otherwise it remembers what is trained of each model,
    because the base must be hashed before the training begins.
    """
    inner = [unwrapped(model) for model in models]
    state: State = {numbered("model", index): model for index, model in enumerate(inner)}
    # An optimizer may step several models, so the parameters of all models share one namespace.
    known = inner[0] if len(inner) == 1 else torch.nn.ModuleDict(state)
    if trained is not None:
        for name, model in list(state.items()):
            if id(model) not in trained:
                trained[id(model)] = _trained.split(name, model)
            state.update(trained[id(model)])
    ours = {id(param) for param in known.parameters()}
    for index, wrapped in enumerate(optimizers):
        optimizer = own(wrapped)
        params = [param for group in optimizer.param_groups for param in group["params"]]
        # Parameters that are in no model have no name. Then save by number, as torch does.
        by_name = all(id(param) in ours for param in params)
        state[numbered("optimizer", index)] = (
            OptimizerState(known, optimizer) if by_name else optimizer
        )
    return state


def numbered(name: str, index: int) -> str:
    """`model`, `model_1`, `model_2`."""
    return f"{name}_{index}" if index else name


def own(optimizer: Any) -> Any:
    """torch's optimizer inside Accelerate's wrapper."""
    inside = getattr(optimizer, "optimizer", None)
    return own(inside) if isinstance(inside, torch.optim.Optimizer) else optimizer


class RankState:
    """The state that a rank restores, and the part of it that the rank saves.

    With DistributedDataParallel, all ranks have the same model and optimizer. The first rank saves
    them, as in Accelerate, and all ranks read them from its shard. If they are sharded (DTensors),
    each rank saves its own part.

    Args:
        ckpt: the Checkpointer of this rank.
        big: models and optimizers.
        rest: the state that each rank has for itself.
        internal: the keys of `rest` that are the adapter's bookkeeping.
    """

    def __init__(
        self, ckpt: Checkpointer, big: State, rest: State, internal: Sequence[str] = ()
    ) -> None:
        self.ckpt = ckpt
        self.big = big
        self.rest = rest
        # `init_from` fills only `saved`. So with it, `saved` needs the models on all ranks.
        apart = ckpt.rank > 0 and driver(ckpt).init_from is None and not _is_sharded(big)
        self.saved = rest if apart else {**big, **rest}
        self._apart, self._internal = apart, internal

    def fill(self, found: Found | None, exclude: Iterable[str] | None = None) -> Restored | None:
        """Restores `found`, the checkpoint that all ranks have agreed on."""
        shared = (lambda own: (self.first(own), self.big)) if self._apart else None
        return driver(self.ckpt).fill(
            found, self.saved, shared=shared, exclude=exclude, internal=self._internal
        )

    def first(self, found: Found) -> Found:
        """The first rank's shard of the same checkpoint."""
        first = min([found.rank, *found.other_ranks])
        if found.rank == first:
            return found
        # Read the manifest of one rank instead of all. If this node does not have it, because each
        # node has its own directory, ask all ranks.
        with contextlib.suppress(TierkeepError):
            return driver(self.ckpt).reader().choose_for(first, found.step, found.attempt)
        return next(shard for shard in found.others() if shard.rank == first)


def _is_sharded(state: State) -> bool:
    parts = (part.model if isinstance(part, _trained.Trained) else part for part in state.values())
    models = (part for part in parts if isinstance(part, torch.nn.Module))
    return any(isinstance(param, DTensor) for model in models for param in model.parameters())


class Order:
    """The order of a loader's rows, if its sampler has a seed (`use_seedable_sampler`)."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    @property
    def sampler(self) -> Any:
        """The sampler inside Accelerate's wrappers."""
        batches = self._loader.batch_sampler
        if isinstance(self._loader.sampler, torch.utils.data.BatchSampler):
            batches = self._loader.sampler
        while hasattr(batches, "batch_sampler"):
            batches = batches.batch_sampler
        return getattr(batches, "sampler", None)

    def state_dict(self) -> State:
        """The sampler's seed; None if it has none."""
        return {"seed": getattr(self.sampler, "initial_seed", None)}

    def load_state_dict(self, state: State) -> None:
        """Sets the saved seed. The sampler draws a new order from it at the
        beginning of each epoch.
        """
        if state["seed"] is not None and hasattr(self.sampler, "initial_seed"):
            self.sampler.initial_seed = state["seed"]
