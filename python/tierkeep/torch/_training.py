"""`training_state` and `OptimizerState`: all that a run needs to resume bit for bit."""

from __future__ import annotations

import operator
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import torch

from tierkeep._state._rng import Rng
from tierkeep._state._tree import is_object
from tierkeep._state.torch import _ddp, _optimizers, _trained, _wrappers
from tierkeep._state.torch._named_optimizer import NamedOptimizer
from tierkeep.errors import InvalidError
from tierkeep.torch._parts import Parts


def training_state(
    model: torch.nn.Module | Sequence[torch.nn.Module],
    optimizer: torch.optim.Optimizer | Iterable[torch.optim.Optimizer] = (),
    *,
    scheduler: Any = None,
    loader: Any = None,
    trainable_only: bool = False,
    **more: Any,
) -> dict[str, Any]:
    """Builds the state of a PyTorch training job, for use with a `Checkpointer`. Call it once, and
    use the result for both restoring and saving.

        state = tierkeep.torch.training_state(model, optimizer, scheduler=sched)
        with tierkeep.Checkpointer("/ckpt/gpt", every=50) as ckpt:
            for step, batch in ckpt.loop(state, total, data=loader):
                train(state, batch)

    The result is a dict with the keys `model`, `optim`, `scheduler`, `loader` and `rng`. The entry
    `rng` covers the random number generators of Python, NumPy and PyTorch, also on GPUs. The
    optimizer's state is stored by parameter name (see `OptimizerState`), so you can restore it with
    another device mesh, number of ranks or pipeline split.

    You can switch an existing run between this function's result and a plain state such as
    `{"model": model, "optimizer": optimizer}`. A checkpoint of either form restores into the other,
    and you need no further arguments for that.

    With `trainable_only=True`, the checkpoints lack the frozen parameters, so your script must load
    those itself at every start, before it calls this function. A restore checks by a hash that they
    are the same as when the checkpoint was saved. If the frozen parameters are sharded, call this
    function on all ranks.

    With pipeline parallelism, pass the list of this rank's model parts as `model`. tierkeep merges
    the parts without adding a prefix to their names, so each layer needs a name that no other stage
    uses.

    Args:
        model: The module to save, or a list of pipeline parts. If it is wrapped by DDP or
            `torch.compile`, tierkeep saves the inner module. Under DDP, pass the wrapper anyway: it
            shows tierkeep which tensors are identical on all ranks, so that each node stores them
            only once.
        optimizer: The optimizer of this model, or several of them, such as one for each part.
        scheduler, loader: The learning rate scheduler and the data loader. Each can be any object
            that has `state_dict` and `load_state_dict`. torchdata's `StatefulDataLoader` is such an
            object, so its position in the data is restored too.
        trainable_only: If True, the parameters that are frozen at the time of this call, such as
            the base model under LoRA, are left out of the checkpoints (see above). If such a
            parameter changes later, it is saved from then on.
        more: Other keyword arguments become further entries of the state, such as `scaler=`,
            `ema=`, or plain values.

    Raises:
        InvalidError: An optimizer has parameters that the model does not have, or two parts use the
            same name for different tensors.
    """
    if isinstance(model, Sequence) and not isinstance(model, torch.nn.Module):
        model = _joined(model)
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


def _joined(parts: Sequence[Any]) -> Parts:
    if not parts:
        raise InvalidError("the model's list of parts is empty: pass the modules of this rank")
    for index, part in enumerate(parts):
        if not isinstance(part, torch.nn.Module):
            raise InvalidError(
                f"part {index} of the model is a {type(part).__name__}: pass modules, such as the "
                "`submod` of each pipeline stage"
            )
    return Parts([unwrapped(part) for part in parts])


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
    """Wraps an optimizer, so that its state is saved and restored by the names of its parameters,
    and not by their order.

    The names stay the same if you wrap layers in activation checkpointing or `torch.compile`.

    Args:
        model: The module whose parameters the optimizer updates.
        optimizer: A PyTorch optimizer, or another one whose `state_dict` has the same format.

    Raises:
        InvalidError: The optimizer has parameters that the model does not have.
    """

    def __init__(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        super().__init__(optimizer, [])
        self._model = model
        self.is_of_stage = isinstance(model, Parts)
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
        """The names of all parameters of the model. Those of the optimizer have kept theirs from
        before a pruning.
        """
        own = {id(param): name for name, param in self.tierkeep_params().items()}
        return {own.get(id(param), name): None for name, param in self.model_params().items()}

    def model_params(self) -> dict[str, Any]:
        """The model's parameters by name. A tied parameter has its first name."""
        params = dict(self._model.named_parameters())
        return {name: params[full] for name, full in _wrappers.as_in_torch(params).items()}


def _are_same(one: list[list[Any]], other: list[list[Any]]) -> bool:
    return len(one) == len(other) and all(
        len(a) == len(b) and all(map(operator.is_, a, b)) for a, b in zip(one, other, strict=True)
    )
