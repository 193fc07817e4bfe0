"""The gradients that FSDP2 keeps out of sight after `set_requires_gradient_sync(False)`.

PyTorch has no public way to them, so this module has the private names.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from tierkeep._state._variables import attributes

#: Older versions of PyTorch keep a gradient here if it has another dtype than its parameter.
_ACCUMULATED = "unsharded_accumulated_grad"


def is_sharded(module: Any) -> bool:
    """Whether `fully_shard` was applied to this module itself."""
    return hasattr(type(module), "_get_fsdp_state")


def _groups(module: Any) -> Iterator[Any]:
    found = attributes(module._get_fsdp_state())
    return filter(None, found.get("_fsdp_param_groups") or [found.get("_fsdp_param_group")])


def managed(modules: Iterable[Any]) -> dict[int, Any]:
    """FSDP2's objects for the parameters of these modules, by the ids of both their forms."""
    found = (one for module in modules for group in _groups(module) for one in group.fsdp_params)
    forms = ((one, form) for one in found for form in (one.sharded_param, unsharded(one)))
    return {id(form): one for one, form in forms if form is not None}


def unsharded(one: Any) -> Any:
    """The unsharded form of a parameter. None until it is first gathered."""
    return attributes(one).get("_unsharded_param")


def unreduced(modules: Iterable[Any]) -> dict[int, Any]:
    """Maps the ids of sharded parameters to this rank's unsharded gradients. None stands for one
    that is half reduced, after `set_requires_all_reduce(False)`.
    """
    found: dict[int, Any] = {}
    for group in (group for module in modules for group in _groups(module)):
        is_half_reduced = attributes(group).get("_partial_reduce_output") is not None
        for one in group.fsdp_params:
            gradient = attributes(one).get(_ACCUMULATED)
            gradient = getattr(unsharded(one), "grad", None) if gradient is None else gradient
            if gradient is not None or (is_half_reduced and one.sharded_param.requires_grad):
                found[id(one.sharded_param)] = None if is_half_reduced else gradient
    return found


def gather_once(modules: Iterable[Any], wanted: Iterable[Any]) -> None:
    """Creates the unsharded forms of the `wanted` parameters. All ranks must call this."""
    missing = {id(one) for one in wanted if unsharded(one) is None}
    for module in modules:
        if any(id(one) in missing for group in _groups(module) for one in group.fsdp_params):
            module.unshard()
            module.reshard()


def set_unreduced(one: Any, gradient: Any) -> None:
    """Gives a parameter the gradient that the next backward pass adds to, or None."""
    param = unsharded(one)
    has_attribute = _ACCUMULATED in attributes(one)
    is_apart = has_attribute and gradient is not None and gradient.dtype != param.dtype
    if has_attribute:
        setattr(one, _ACCUMULATED, gradient if is_apart else None)
    if is_apart or gradient is None:
        param.grad = None
    else:
        param.grad = gradient.to(getattr(param, "grad_dtype", None) or param.dtype)
