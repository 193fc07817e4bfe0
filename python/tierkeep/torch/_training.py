"""`training_state` and `OptimizerState`: all that a run needs to resume bit for bit."""

from __future__ import annotations

import operator
from collections.abc import Collection, Iterable
from typing import Any

import torch

from tierkeep._rng import Rng
from tierkeep._state._tree import is_object
from tierkeep._torch import _ddp, _optimizers, _trained, _wrappers
from tierkeep._torch._named_optimizer import NamedOptimizer
from tierkeep.errors import InvalidError


def training_state(
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer | Iterable[torch.optim.Optimizer] = (),
    *,
    scheduler: Any = None,
    loader: Any = None,
    trainable_only: bool = False,
    **more: Any,
) -> dict[str, Any]:
    """Returns the state of a training job for a `Checkpointer`: create it once, then restore and
    save it.

        state = tierkeep.torch.training_state(model, optimizer, scheduler=sched)
        with tierkeep.Checkpointer("/ckpt/gpt", every=50) as ckpt:
            for step, batch in ckpt.loop(state, total, data=loader):
                train(state, batch)

    The keys are `model`, `optim`, `scheduler`, `loader`, and `rng` for the random number generators
    of Python, NumPy, PyTorch and CUDA. The optimizer's state is stored by parameter name
    (`OptimizerState`), so it can be restored with another mesh, number of ranks or pipeline split.

    Args:
        model: a module; if it is wrapped (DDP, `torch.compile`), the state has the inner one. Pass
            the DDP wrapper, so that each node stores the ranks' identical tensors only once.
        optimizer: one or several optimizers of this model.
        scheduler, loader: anything with `state_dict` and `load_state_dict`, as torchdata's
            `StatefulDataLoader`, whose position is restored too.
        trainable_only: leave out the parameters that are frozen now, as the base model of LoRA, for
            as long as they stay unchanged. Load them before this call, at every start: a restore
            compares their hash. If they are sharded, call this on all ranks.
        more: other entries of the state, such as `scaler=`, `ema=`, or plain values.

    Raises:
        InvalidError: an optimizer has parameters that the model does not have.
    """
    _ddp.note(model, unwrapped(model))
    model = unwrapped(model)
    given_as: Any = optimizer
    single = is_object(optimizer)
    optimizers = [given_as] if single else list(given_as)
    named = [one if _is_container(one) else OptimizerState(model, one) for one in optimizers]
    state: dict[str, Any] = {"model": model, "rng": Rng()}
    if trainable_only:
        state.update(_trained.split("model", model))
    if named:
        state["optim"] = named[0] if single else named
    given = {"scheduler": scheduler, "loader": loader, **more}
    for name, value in given.items():
        if value is None:
            continue
        if name in state:
            raise InvalidError(f"{name}: the state already has this name, choose another one")
        state[name] = value
    return state


def _is_container(optimizer: Any) -> bool:
    """Whether `optimizer` has a state of its own form, as several optimizers behind one have."""
    if not hasattr(optimizer, "param_groups"):
        return True
    state = _optimizers.optimizer_state(optimizer)
    return isinstance(state, dict) and not _optimizers.is_standard(state)


def unwrapped(model: torch.nn.Module) -> torch.nn.Module:
    """The module inside `torch.compile` and DistributedDataParallel."""
    for name in ("_orig_mod", "module"):
        inner = getattr(model, name, None)
        wraps = name == "_orig_mod" or isinstance(model, torch.nn.parallel.DistributedDataParallel)
        if wraps and isinstance(inner, torch.nn.Module):
            return unwrapped(inner)
    return model


class OptimizerState(NamedOptimizer):
    """Saves and restores an optimizer's state by the names of its parameters, not by their order.

    Activation checkpointing and `torch.compile` of layers do not change these names.

    Args:
        model: the module whose parameters the optimizer updates.
        optimizer: a PyTorch optimizer, or one with the same `state_dict` format.

    Raises:
        InvalidError: the optimizer has parameters that the model does not have.
    """

    def __init__(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        super().__init__(optimizer, [])
        self._model = model
        #: The parameters that `_names` was made for.
        self._params: list[list[Any]] = []
        self.names()

    def names(self) -> list[list[str]]:
        """The names of the parameters of each group. Groups may join during the training."""
        params = [group["params"] for group in self.optimizer.param_groups]
        if _are_same(params, self._params):
            return self._names
        known = {id(param): name for name, param in self.model_params().items()}
        for index, group in enumerate(params):
            if any(id(param) not in known for param in group):
                raise InvalidError(
                    f"group {index} of the optimizer has a parameter that the model does not have: "
                    "create the optimizer after you wrap or shard the model. If it trains other "
                    "parameters too, pass one module that has all, such as an nn.ModuleDict"
                )
        self._names = [[known[id(param)] for param in group] for group in params]
        self._params = [list(group) for group in params]
        return self._names

    def known_names(self) -> Collection[str]:
        """The names of all parameters of the model."""
        return self.model_params()

    def model_params(self) -> dict[str, Any]:
        """The model's parameters by name. A tied parameter has its first name."""
        params = dict(self._model.named_parameters())
        return {name: params[full] for name, full in _wrappers.as_in_torch(params).items()}


def _are_same(one: list[list[Any]], other: list[list[Any]]) -> bool:
    return len(one) == len(other) and all(
        len(a) == len(b) and all(map(operator.is_, a, b)) for a, b in zip(one, other, strict=True)
    )
