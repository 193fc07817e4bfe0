"""`Expanded`: a copy of a state's structure, in which tensors can be marked as replicated.

# Invariants

- Apart from the marks, a save stores the same tree for the copy as for the state
  (`python/src/tree/walk.rs`). Each `state_dict` is called once. No tensor is copied.
- A tensor is marked at all its paths or at none, so tied tensors stay tied.
- A marked tensor is stored as one box, which has no strides and no `requires_grad`. Outside modules
  a checkpoint records both, so tensors that need them are not marked.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Any

from tierkeep._base._notes import add_note
from tierkeep._state import _markers, _tree, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state._rng import Rng
from tierkeep._state._sharded import Box, Pieces
from tierkeep._state.torch import _data_position, _modules, _tensors

#: Comparing and listing a smaller tensor costs more than storing it.
_BYTES_MIN = 4096
#: A longer sequence holds data, such as a replay buffer, and is not searched.
_ITEMS_MAX = 4096


class StandIn:
    """Stands for an object whose `state_dict` has been called."""

    state: Any

    def state_dict(self) -> Any:
        return self.state

    def load_state_dict(self, state: Any) -> None:
        raise TypeError("this copy of a state can only be saved")


@functools.cache
def _module_class() -> Any:
    """The same for a module, whose parameters a save stores as plain tensors."""
    return type("_Module", (StandIn, sys.modules["torch"].nn.Module), {})


def stand_in(live: Any, keys: Keys) -> Any:
    """An object that a save stores like `live`. Its attribute `state` has the `state_dict()`."""
    is_module = _types.is_module(live)
    try:
        state = _modules.module_state(live) if is_module else live.state_dict()
    except Exception as error:
        add_note(error, f"(while saving {place(keys)})")
        raise
    copy = _module_class()() if is_module else StandIn()
    vars(copy)["state"] = state
    return copy


@dataclass(slots=True)
class _Uses:
    """The occurrences of one tensor."""

    tensor: Any
    paths: list[Keys] = field(default_factory=list)
    #: (container in the copy, key)
    entries: list[tuple[Any, Any]] = field(default_factory=list)
    may_mark: bool = True


class Expanded:
    """`allow_pickle` names the types that a save does not look into."""

    def __init__(self, state: Any, allow_pickle: Collection[str]) -> None:
        self._torch = sys.modules["torch"]
        self._allow_pickle = allow_pickle
        self._by_address: dict[tuple[Any, int], _Uses] = {}
        # By id: a container and its copy. Holding the former keeps its id from being reused.
        self._copies: dict[int, tuple[Any, Any]] = {}
        self._has_unseen_objects = False
        self._root = [state]
        self._expand(self._root, 0, (), 0, in_module=False)
        self._uses = {
            ascii((uses.paths, _form(uses.tensor), uses.tensor.device.type)): uses
            for uses in self._by_address.values()
            if uses.may_mark and not self._has_unseen_objects
        }
        #: The tensors that can be marked, by a name that includes their paths, dtype and shape.
        self.tensors = {name: uses.tensor for name, uses in self._uses.items()}

    def marked(self, names: Iterable[str], ranks: tuple[int, ...]) -> Any:
        """The copy, in which one of `ranks` stores each of these tensors for all of them."""
        for name in names:
            uses = self._uses[name]
            pieces = Pieces(tuple(uses.tensor.shape), uses.tensor.dtype)
            pieces.boxes.append(Box((0,) * uses.tensor.ndim, uses.tensor, ranks))
            for container, key in uses.entries:
                container[key] = pieces
        return self._root[0]

    def _expand(self, parent: Any, key: Any, keys: Keys, depth: int, *, in_module: bool) -> None:
        """Replaces `parent[key]`, the value at the path `keys`, by its copy."""
        live = parent[key]
        kind = type(live)
        if kind in _tree.SCALARS or depth > _tree.DEPTH_MAX:  # The save refuses such a depth.
            return
        if kind in _types.plain_tensor_types():
            if (uses := self._uses_of(live)) is not None:
                uses.paths.append(keys)
                uses.entries.append((parent, key))
                uses.may_mark &= in_module or self._has_no_attributes(live)
            return
        is_pickled = _types.name_of(kind) in self._allow_pickle
        is_data = kind in _tree.SEQUENCES and len(live) > _ITEMS_MAX
        if is_pickled or is_data or key == _markers.PER_RANK:
            return
        if kind in _tree.DICTS or kind is list:
            parent[key] = self._container(live, keys, depth, in_module=in_module)
        elif _tree.is_object(live) and not _tree.is_tensor(live):
            parent[key] = self._object(live, keys, depth)
        elif issubclass(kind, tuple) and hasattr(kind, name := _markers.GRADIENTS):
            fields = {name: getattr(live, name)}
            self._expand(fields, name, (*keys, name), depth + 1, in_module=True)
            parent[key] = live._replace(**fields)
        else:
            self._leave(live, keys)

    def _container(self, live: Any, keys: Keys, depth: int, *, in_module: bool) -> Any:
        if id(live) in self._copies:
            return self._copies[id(live)][1]
        if _tree.are_scalars(live if type(live) is list else live.values()):
            return live
        copy = live.copy()
        self._copies[id(live)] = live, copy
        for key, _ in list(_tree.items(copy)):
            self._expand(copy, key, (*keys, key), depth + 1, in_module=in_module)
        return copy

    def _object(self, live: Any, keys: Keys, depth: int) -> Any:
        copy = stand_in(live, keys)
        is_per_rank = isinstance(live, Rng) or _data_position.is_loader(live)
        if not is_per_rank:
            self._expand(vars(copy), "state", keys, depth + 1, in_module=_types.is_module(live))
        return copy

    def _leave(self, live: Any, keys: Keys) -> None:
        """For a value that is not copied, such as a tuple: nothing in it can be marked."""
        for _, leaf in _tree.leaves(live, keys):
            if type(leaf) not in _types.plain_tensor_types():
                self._has_unseen_objects |= _tree.is_object(leaf)  # It may hold any tensor.
            elif (uses := self._uses_of(leaf)) is not None:
                uses.may_mark = False

    def _uses_of(self, tensor: Any) -> _Uses | None:
        """None for a small tensor, and for one whose bytes cannot be read in place."""
        is_dense = tensor.layout == self._torch.strided and not tensor.is_nested
        if not is_dense or tensor.is_quantized or tensor.nbytes < _BYTES_MIN:
            return None
        if tensor.device.type not in ("cpu", "cuda", "xpu") or _tensors.lacks_storage(tensor):
            return None
        uses = self._by_address.setdefault((tensor.device, tensor.data_ptr()), _Uses(tensor))
        if _form(tensor) != _form(uses.tensor) or tensor.is_conj() or tensor.is_neg():
            uses.may_mark = False
        return uses

    def _has_no_attributes(self, tensor: Any) -> bool:
        is_trained = type(tensor) is self._torch.nn.Parameter or tensor.requires_grad
        return not is_trained and bool(tensor.is_contiguous())


def _form(tensor: Any) -> tuple[Any, ...]:
    return tensor.dtype, tensor.shape, tensor.stride()
