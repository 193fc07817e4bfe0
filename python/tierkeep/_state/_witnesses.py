"""`Witnesses`: proves, without a copy of its tensors, that a state is still that of a step.

torch's count of writes misses those through `.data`, which is how averaged weights are swapped in.
So this sums all bytes. An array of JAX cannot change, and only has to be the same object. All other
values, such as the position of a loader, are pickled. Nothing ever loads that pickle.

# Invariants

- `look` waits for no device. It calls `state_dict` of no module or optimizer, and of no object that
  has a module as an attribute.
- In a job with several ranks, it calls only a `state_dict` that is known not to communicate, and
  raises for any other. Each rank decides by itself when to look, so a collective would hang.
- A `Look` keeps no tensor alive.
"""

from __future__ import annotations

import io
import pickle
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple

from tierkeep._device import sums as word_sums
from tierkeep._state import _encoded, _jax, _jax_refs, _tree, _types
from tierkeep._state._rng import Rng, is_generator
from tierkeep._state._variables import attributes
from tierkeep._state.torch import _tensors
from tierkeep._state.torch._trained import local_part
from tierkeep.errors import InvalidError

#: The modules whose `state_dict` methods read only their object and its parts.
_LOCAL = (
    "accelerate.scheduler",
    "datasets.",
    "torch.amp.grad_scaler",
    "torch.optim.lr_scheduler",
    "torchdata.stateful_dataloader.",
)


class Look(NamedTuple):
    """A state at one moment."""

    values: bytes
    sums: word_sums.Sums
    arrays: list[weakref.ref[Any]]

    def is_same(self, other: Look) -> bool:
        """Waits for the devices."""
        if self.values != other.values or len(self.arrays) != len(other.arrays):
            return False
        arrays = zip(self.arrays, other.arrays, strict=True)
        return all(a() is b() for a, b in arrays) and self.sums.totals() == other.sums.totals()


class _Pickler(pickle.Pickler):
    """Pickles plain values, and collects modules and tensors in their place."""

    def __init__(self, file: io.BytesIO, has_other_ranks: bool) -> None:
        super().__init__(file)
        self._has_other_ranks = has_other_ranks
        self.fast = True  # Otherwise the bytes would show which equal values are one object.
        self.modules: list[Any] = []
        self.tensors: list[Any] = []
        self._seen: set[int] = set()

    def reducer_override(self, live: Any) -> Any:
        """Called for all values but numbers, strings and the built-in containers."""
        if live is tuple:
            return NotImplemented
        if _jax_refs.is_ref(live):
            raise InvalidError("a mutable array of JAX does not show whether it has changed")
        if _tree.is_tensor(live):
            if getattr(live.dtype, "hasobject", False):  # Its bytes are only addresses.
                return tuple, (live.tolist(),)
            self.tensors.append(live)
        elif _types.is_module(live):
            self.modules.append(live)
        elif _tree.is_object(live):
            return tuple, (self._of_object(live),)
        elif (children := _tree.children(live)) is not None:
            return tuple, (dict(children) if isinstance(children, dict) else list(children),)
        elif (accessors := _encoded.accessors(live)) is not None:
            self._check_call(live)
            return tuple, (accessors.state_dict(),)
        elif not _encoded.is_code(live):
            return NotImplemented
        return tuple, ()

    def _of_object(self, live: Any) -> Any:
        if id(live) in self._seen or isinstance(live, Rng):  # The caller keeps the global numbers.
            return None
        self._seen.add(id(live))
        own = attributes(live)
        if _types.is_optimizer(live):
            moments = own.get("state")
            return [*(moments.values() if isinstance(moments, dict) else ()), *live.param_groups]
        is_our_wrapper = self._has_other_ranks and type(live).__module__.startswith("tierkeep.")
        if not is_our_wrapper and not any(map(_types.is_module, own.values())):
            self._check_call(live)
            return live.state_dict()
        return [one for one in own.values() if type(one) in _tree.SCALARS or _has_state(one)]

    def _check_call(self, live: Any) -> None:
        if self._has_other_ranks and not _is_local(live):
            raise InvalidError(f"reading a {type(live).__name__} could wait for other ranks")


def _is_local(live: Any) -> bool:
    """Whether reading the state of `live` is known to involve no other rank."""
    if not _tree.is_object(live):
        return is_generator(live)
    if not str(getattr(live.state_dict, "__module__", "")).startswith(_LOCAL):
        return False
    own = attributes(live)
    parts = filter(_tree.is_object, (*own.values(), *own.get("_schedulers", ())))
    return all(_types.is_optimizer(part) or _is_local(part) for part in parts)


def _has_state(live: Any) -> bool:
    return _tree.is_object(live) or _tree.is_tensor(live) or _encoded.accessors(live) is not None


class Witnesses:
    """Looks at the states of one job."""

    def __init__(self) -> None:
        #: This rank's part of each sharded parameter, by layer and name. After an evaluation, FSDP2
        #: may leave a gathered copy in the parameter's place.
        self._parts: weakref.WeakValueDictionary[tuple[int, str], Any]
        self._parts = weakref.WeakValueDictionary()

    def look(self, state: Any, *, has_other_ranks: bool) -> Look:
        """Raises whatever the state's objects or a device without memory raise."""
        pickler = _Pickler(values := io.BytesIO(), has_other_ranks)
        pickler.dump(state)
        dense: list[Any] = []
        arrays: list[Any] = []
        tensors = (*pickler.tensors, *self._weights(pickler.modules))
        for live in {id(live): live for live in map(_tensors.local, tensors)}.values():
            if _tensors.has_bytes(live):
                dense.append(live)
            elif _jax.is_array(live):
                arrays.append(weakref.ref(live))
            else:
                dense += _dense_parts(live)
        return Look(values.getvalue(), word_sums.Sums(dense), arrays)

    def _weights(self, layers: list[Any]) -> Iterator[Any]:
        """The parameters and stored buffers of modules, five times as fast as `parameters()`."""
        seen = set()
        for layer in layers:
            if layer is None or id(layer) in seen:
                continue
            seen.add(id(layer))
            own = vars(layer)
            layers += own["_modules"].values()
            for name, value in own["_parameters"].items():
                if hasattr(value, "_local_tensor"):
                    self._parts[id(layer), name] = _tensors.local(value)
                yield self._parts.get((id(layer), name), value) if self._parts else value
            unsaved = own["_non_persistent_buffers_set"]
            yield from (value for name, value in own["_buffers"].items() if name not in unsaved)


def _dense_parts(live: Any) -> list[Any]:
    """The memory of a sharded, quantized or sparse tensor, or of any other."""
    if not _types.is_torch_tensor(live):
        return [live] if _tree.is_tensor(live) else []
    if _tensors.is_lazy(live) or (local := local_part(live)) is None:
        return []
    if not _encoded.is_composite(local):
        return [local] if _tensors.has_bytes(local) else []
    return [part for _, one in _tree.leaves(_encoded.encode(local)) for part in _dense_parts(one)]
