"""Checks that the Trainer's own checkpoints fill its model, and converts those that would not.

`save_pretrained` writes some models in another layout than they have in memory, such as a mixture
of experts with a tensor for each expert. Only `from_pretrained` converts that layout back. The
Trainer calls `load_state_dict` instead, and continues with whatever the unfilled tensors had.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from tierkeep._job.patches import replaced, wrapped
from tierkeep._state.models._kinds import adapters_of, is_transformer
from tierkeep._state.torch import _modules
from tierkeep._weights import _matching, _sources, _trees
from tierkeep._weights._files import Weights
from tierkeep._weights._view import View
from tierkeep.errors import TierkeepError
from tierkeep.torch._training import unwrapped
from tierkeep.transformers._compat import AFTER_LOAD


class _Attributes:
    """Stands for the object whose `__dict__` it is given."""


def converting(trainer: Any, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Calls `load`, a method with which the Trainer loads weights. What that cannot place is loaded
    with the conversions of `init_from`, before the method returns to a subclass that has called it.
    """
    if _is_sharded(trainer):
        return load(*args, **kwargs)
    model, load_state_dict = trainer.model, trainer.model.load_state_dict
    # A large model has several files, and one of its tensors may need entries of each.
    unplaced: dict[str, Any] = {}

    def note(state_dict: Mapping[str, Any], *rest: Any, **how: Any) -> Any:
        result = load_state_dict(state_dict, *rest, **how)
        if getattr(result, "unexpected_keys", None):
            unplaced.update(state_dict)
        return result

    def convert(warn: Callable[[Any], None], result: Any) -> None:
        if unplaced and result.unexpected_keys:
            weights = _trees.of_tree(dict(unplaced))
            weights.is_published = is_transformer(unwrapped(model))
            view, found = _matched(weights, model)
            for key, name in found.names.items():
                if key != name:
                    load_state_dict({key: view.tensor(name)}, strict=False)
            used = view.inputs(found.names.values())
            result = type(result)(
                [key for key in result.missing_keys if key not in found.names],
                [key for key in result.unexpected_keys if key not in used],
            )
        unplaced.clear()
        warn(result)

    # A compiled model passes `setattr` on to the model inside it.
    attributes = _Attributes()
    attributes.__dict__ = vars(model)
    with replaced(attributes, load_state_dict=note), wrapped(trainer, AFTER_LOAD, convert):
        return load(*args, **kwargs)


def fills_model(trainer: Any, folder: str) -> bool:
    """Whether the checkpoint in `folder` has all parameters that are trained. The files of adapters
    and of sharded models are not examined.
    """
    model = trainer.model
    if _is_sharded(trainer) or adapters_of(model):
        return True
    try:
        weights = _sources.opened(folder)
        names = {} if weights is None else _matched(weights, model)[1].names
    except TierkeepError:
        return False
    # A file has only one name of a tied parameter.
    filled = {id(tensor) for name, tensor in _modules.own_tensors(model).items() if name in names}
    return all(id(param) in filled for param in model.parameters() if param.requires_grad)


def _matched(weights: Weights, model: Any) -> tuple[View, _matching.Match]:
    view = View(weights)
    names = _matching.grouped({name: name for name in weights.tensors}).get("", {})
    return view, _matching.match(view, names, model, _modules.module_state(model))


def _is_sharded(trainer: Any) -> bool:
    """DeepSpeed and FSDP load files of their own, which have the names of the live model."""
    return bool(trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled)
