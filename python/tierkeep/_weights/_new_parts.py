"""Decides which tensors `init_from` may leave at their initial values without an error.

A model must be filled completely. Beside such a model, a counter or a module of which the source
has nothing is new. A copy of the model, such as an EMA, is not: it would keep random weights.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from tierkeep._state import _jax, _jax_refs, _tree
from tierkeep._state._paths import Keys
from tierkeep._state.torch import _tensors
from tierkeep._tierkeep import join_path
from tierkeep._weights import _live


def new_tensors(
    state: Any, weights: Mapping[Keys, Any], filled: Collection[Keys], source: Collection[str]
) -> set[Keys]:
    """The paths of the `weights` that need not be `filled`. `source` has the source's paths."""
    modules = _live.modules(state).keys()
    nodes = {at for at, live in _tree.leaves(state, is_leaf=_tree.is_node) if _tree.is_node(live)}
    models = modules | nodes
    owners = {keys: _part_of(keys, models) for keys in weights}
    parts: dict[Keys, list[Any]] = {}
    for keys, part in owners.items():
        parts.setdefault(part, []).append(weights[keys])
    loaded = {part for keys, part in owners.items() if keys in filled}
    has_model = any(part in models or any(map(_is_weight, parts[part])) for part in loaded)

    def is_new(part: Keys) -> bool:
        tensors = parts[part]
        if part not in loaded and any(_is_copy(tensors, parts[other]) for other in loaded):
            return False
        if part in models:
            prefix = f"{join_path(part)}/"
            is_saved = part in loaded or any(path.startswith(prefix) for path in source)
            return has_model and not is_saved
        if not loaded.isdisjoint(modules):
            return True
        # Without a module, these tensors may be the model or one of its layers.
        if part in loaded:
            return not any(tensor.shape for tensor in tensors)
        return not any(map(_is_weight, tensors))

    new = set(filter(is_new, {part for keys, part in owners.items() if keys not in filled}))
    return {keys for keys, part in owners.items() if part in new and _has_values(weights[keys])}


def _part_of(keys: Keys, models: Collection[Keys]) -> Keys:
    """The path of the model that has this tensor, or else of its entry in the state."""
    for depth in range(len(keys)):
        if keys[:depth] in models:
            return keys[:depth]
    is_state_dict = len(keys) == 1 and ("." in str(keys[0]) or keys[0] in ("weight", "bias"))
    return () if is_state_dict else keys[:1]


def _is_weight(tensor: Any) -> bool:
    """Whether a tensor outside of modules looks like a weight, rather than like a statistic."""
    if getattr(tensor, "requires_grad", False):
        return True
    return "float" in str(tensor.dtype) and tensor.ndim >= (1 if _jax.is_array(tensor) else 2)


def _has_values(tensor: Any) -> bool:
    """False for an abstract array of JAX."""
    return not _jax.is_array(tensor) or hasattr(_jax_refs.current(tensor), "devices")


def _is_copy(ours: Sequence[Any], theirs: Sequence[Any]) -> bool:
    """Whether two parts have the same values, and these are not just constants."""
    if len(ours) != len(theirs):
        return False
    is_random = False
    for pair in zip(ours, theirs, strict=True):
        if any(_tensors.is_lazy(tensor) or not _has_values(tensor) for tensor in pair):
            return False
        one, other = map(_sample, pair)
        if pair[0].shape != pair[1].shape or one != other:
            return False
        is_random |= len(set(one)) > 1
    return is_random


def _sample(tensor: Any) -> list[Any]:
    """The first values that this rank has of a tensor."""
    if _jax.is_array(tensor):
        tensor = _jax_refs.current(tensor).addressable_data(0)
    tensor = getattr(tensor, "_local_tensor", tensor)
    if _live.library(tensor) == "torch" and not _tensors.is_dense(tensor):
        return []
    return list(tensor.reshape(-1)[:16].tolist()) if "float" in str(tensor.dtype) else []
