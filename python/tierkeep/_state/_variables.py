"""Finds the objects of the training script by its variables, on the stack of the calling thread.

The garbage collector's list would have them too. But it has no names, takes seconds in a process
with a large dataset, and includes objects that the script has dropped.

# Invariants

- A search visits a bounded number of values, and calls no property or `__getattr__`.
- It keeps no value alive.
"""

from __future__ import annotations

import collections
import inspect
import itertools
import random
import sys
import types
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from tierkeep._state import _tree

_VISITS_MAX = 5000
_DEPTH_MAX = 3
_ITEMS_MAX = 32
_ATTRIBUTES_MAX = 256
_CODE = (type, types.ModuleType, types.FunctionType, types.MethodType, types.BuiltinFunctionType)

#: (module, class, kind). Each module is looked at only if the script has imported it.
_KINDS = (
    ("torch", "Tensor", "tensor"),
    ("torch.nn", "Module", "module"),
    ("torch.optim", "Optimizer", "optimizer"),
    ("torch.optim.lr_scheduler", "LRScheduler", "scheduler"),
    ("torch.amp", "GradScaler", "gradient scaler"),
    ("torch.utils.data", "DataLoader", "data loader"),
    ("torch", "Generator", "random number generator"),
    ("numpy.random", "Generator", "random number generator"),
    ("numpy.random", "RandomState", "random number generator"),
    ("flax.nnx", "Optimizer", "optimizer"),
    ("flax.nnx", "Module", "module"),
    ("flax.nnx", "Rngs", "random number generator"),
)

Named = tuple[str, Any]


def kind_of(value: Any) -> str | None:
    """The role of `value` in training, as messages name it; None if it has no known one."""
    cls = type(value)
    if cls in _tree.SCALARS or cls in _tree.DICTS or cls in _tree.SEQUENCES:
        return None
    if cls is random.Random:
        return "random number generator"
    for module, name, kind in _KINDS:
        if getattr(sys.modules.get(module), name, None) in cls.__mro__:
            return kind
    if hasattr(cls, "state_dict") and hasattr(cls, "load_state_dict"):
        return "data loader" if hasattr(cls, "__iter__") or hasattr(cls, "__next__") else "object"
    return None


def attributes(value: Any) -> dict[str, Any]:
    """`vars(value)`; empty if it has none."""
    try:
        found = object.__getattribute__(value, "__dict__")
    except (AttributeError, TypeError):
        return {}
    return found if isinstance(found, dict) else {}


def frames() -> Iterator[types.FrameType]:
    """The stack, from the caller outwards."""
    frame = inspect.currentframe()
    while frame is not None and (frame := frame.f_back) is not None:
        yield frame


def script_frames() -> Iterator[types.FrameType]:
    """tierkeep's caller, and the script's other functions on the stack."""
    is_caller = True
    for frame in frames():
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package == "tierkeep" or package in sys.stdlib_module_names:
            continue
        if is_caller or package == "__main__" or "-packages/" not in frame.f_code.co_filename:
            yield frame
        is_caller = False


def variables() -> Iterator[Named]:
    """The local and global variables of `script_frames`. Of two with one name, the inner one."""
    seen: set[str] = set()
    for frame in script_frames():
        for name, value in (*locals_of(frame), *frame.f_globals.items()):
            if name not in seen and not name.startswith("__") and _is_data(value):
                seen.add(name)
                yield name, value


def locals_of(frame: types.FrameType) -> list[Named]:
    snapshot, code = frame.f_locals, frame.f_code
    found = list(snapshot.items())
    # Before Python 3.13, a function's frame keeps this copy, and so the tensors of an old step.
    # Empty it, unless a debugger or a caller of `locals()` uses it.
    is_copy = type(snapshot) is dict and code.co_flags & inspect.CO_OPTIMIZED
    if is_copy and frame.f_trace is None and sys.getrefcount(snapshot) <= 3:
        for name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
            snapshot.pop(name, None)
    return found


def _is_data(value: Any) -> bool:
    return not issubclass(type(value), _CODE)


def is_ours(value: Any) -> bool:
    """Whether the class of `value` is part of tierkeep."""
    return str(type(value).__module__).startswith("tierkeep.")


def reachable(roots: Iterable[Named], enters: Callable[[Any], bool]) -> Iterator[Named]:
    """The objects in `roots` and in their items and attributes, each under its shortest name."""
    queue = collections.deque((name, value, 0) for name, value in roots)
    seen: set[int] = set()
    while queue and len(seen) < _VISITS_MAX:
        name, value, depth = queue.popleft()
        if id(value) in seen or type(value) in _tree.SCALARS or not _is_data(value):
            continue
        seen.add(id(value))
        yield name, value
        if depth == _DEPTH_MAX or len(queue) > _VISITS_MAX or not enters(value):
            continue
        if type(value) in _tree.DICTS or type(value) in _tree.SEQUENCES:
            items = list(itertools.islice(_tree.items(value), _ITEMS_MAX))
            queue += ((f"{name}[{k!r}]", v, depth + 1) for k, v in items if type(k) in (str, int))
        else:
            items = list(itertools.islice(attributes(value).items(), _ATTRIBUTES_MAX))
            queue += ((f"{name}.{key}", item, depth + 1) for key, item in items)


def training_objects() -> list[tuple[str, str, Any]]:
    """(name, kind, object) for the script's modules, optimizers, loaders and the like."""

    def enters(value: Any) -> bool:
        return not is_ours(value) and kind_of(value) in (None, "object", "scheduler")

    found = list(reachable(variables(), enters))
    known = {id(value) for _, value in found}
    found += [(name, value) for name, value in _held_by_modules(found) if id(value) not in known]
    kinds = ((name, kind_of(value), value) for name, value in found)
    return [(n, kind, v) for n, kind, v in kinds if kind and kind != "tensor" and not is_ours(v)]


def _held_by_modules(found: list[Named]) -> Iterator[Named]:
    """The optimizers and schedulers in attributes of the script's own modules, which `state_dict`
    leaves out. A library's module, such as DeepSpeed's engine, saves those in its own way.
    """
    members = (
        (f"{name}.{key}", member)
        for name, value in found
        if kind_of(value) == "module" and "-packages/" not in _file_of(type(value))
        for key, member in attributes(value).items()
    )
    held = reachable(members, lambda value: type(value) in (*_tree.DICTS, *_tree.SEQUENCES))
    return (one for one in held if kind_of(one[1]) in ("optimizer", "scheduler"))


def _file_of(kind: type) -> str:
    return getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
