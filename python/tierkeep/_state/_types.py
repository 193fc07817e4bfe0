"""Finds the types that a checkpoint names, and never runs code that a checkpoint names.

A type is used in two cases: the live state has an instance of it in the same place, or its module
is already imported and the type is what the checkpoint says (a NamedTuple, a dataclass with these
fields, an enum with this member). Instances are made without `__init__`. For every other type,
tierkeep makes a generic stand-in with the same fields.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import importlib
import importlib.util
import sys
import types
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from tierkeep._base.settings._versions import module_if_has
from tierkeep._state import _markers
from tierkeep._tierkeep import ml_dtypes, numpy_dtypes, torch_dtypes
from tierkeep.errors import InvalidError, UnavailableError

TORCH_DTYPES: dict[str, str] = torch_dtypes()
NUMPY_DTYPES: dict[str, str] = numpy_dtypes()
ML_DTYPES: dict[str, str] = ml_dtypes()
#: The dtypes between which a restore may cast.
FLOATS = frozenset({"F64", "F32", "F16", "BF16"})
_DTYPE_NAMES = {
    of: name for it in (TORCH_DTYPES, NUMPY_DTYPES, ML_DTYPES) for name, of in it.items()
}


class Missing(enum.Enum):
    """The type of `MISSING`, which means that there is no value: None is a value."""

    MISSING = enum.auto()


MISSING = Missing.MISSING


class UnknownEnum(NamedTuple):
    """A member of an enum whose class this process does not have."""

    type_name: str
    name: str


def torch_if_imported() -> Any:
    """torch, if the script has imported it."""
    return module_if_has("torch", "optim")  # `import torch` defines the tensors and `nn` before it.


def is_a(value: Any, module: str, name: str) -> bool:
    """`isinstance` for a class of a library that may not be imported."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def is_torch_tensor(value: Any) -> bool:
    return is_a(value, "torch", "Tensor")


def is_module(value: Any) -> bool:
    return is_a(value, "torch.nn", "Module")


def is_optimizer(live: Any) -> bool:
    """Whether `live` is an optimizer of torch. Some wrappers only inherit from its class."""
    return is_a(live, "torch.optim", "Optimizer") and hasattr(live, "param_groups")


def plain_tensor_types() -> tuple[type, ...]:
    """torch's `Tensor` and `Parameter`. Their subclasses may be sharded, lazy or quantized."""
    torch = torch_if_imported()
    return () if torch is None else (torch.Tensor, torch.nn.Parameter)


def dtype_name(tensor: Any) -> str:
    """The name in safetensors of the dtype of a tensor or an array."""
    name = str(tensor.dtype).removeprefix("torch.")
    return _DTYPE_NAMES.get(name, name)


def library(name: str) -> Any:
    """A library such as torch; imported if necessary, None if not installed.

    Only for reading, because a tensor that was saved from torch comes back as a torch tensor.
    """
    if name in sys.modules:
        return sys.modules[name]
    if importlib.util.find_spec(name) is None:
        return None
    return importlib.import_module(name)


def name_of(cls: type) -> str:
    """`module:QualName`, as manifests name types."""
    return f"{cls.__module__}:{cls.__qualname__}"


def find_type(type_name: str, live: object = MISSING) -> type | None:
    """The class of that name. If its module no longer has it, `live` may show where it has gone."""
    if live is not MISSING and name_of(type(live)) == type_name:
        return type(live)
    module, _, qualname = type_name.partition(":")
    found: Any = sys.modules.get(module)
    for part in qualname.split("."):
        # Not getattr, because a module's `__getattr__` may import something.
        found = vars(found).get(part) if isinstance(found, type | types.ModuleType) else None
    if isinstance(found, type):
        return found
    return type(live) if live is not MISSING and type(live).__qualname__ == qualname else None


def make_named_tuple(saved: _markers.NamedTuple, values: list[Any], live: object = MISSING) -> Any:
    cls = find_type(saved.type_name, live)
    names = tuple(saved.fields)
    if cls is not None and issubclass(cls, tuple) and getattr(cls, "_fields", None) == names:
        return tuple.__new__(cls, values)
    name = saved.type_name.rpartition(":")[2].rpartition(".")[2]
    name = name if name.isidentifier() else "Generic"
    generic = collections.namedtuple(name, names, rename=True)  # type: ignore[misc]
    return tuple.__new__(generic, values)


def make_dataclass(saved: _markers.Dataclass, values: list[Any], live: object = MISSING) -> Any:
    cls = dataclass_type(saved, live)
    if cls is None:
        return types.SimpleNamespace(**dict(zip(saved.fields, values, strict=True)))
    made: Any = object.__new__(cls)
    for name, value in zip(saved.fields, values, strict=True):
        object.__setattr__(made, name, value)
    return made


def dataclass_type(saved: _markers.Dataclass, live: object = MISSING) -> type | None:
    cls = find_type(saved.type_name, live)
    if cls is None or not dataclasses.is_dataclass(cls):
        return None
    if cls.__new__ is not object.__new__ or {f.name for f in dataclasses.fields(cls)} != set(
        saved.fields
    ):
        return None
    return cls


def make_enum(saved: _markers.Enum, live: object = MISSING) -> Any:
    cls = find_type(saved.type_name, live)
    if cls is not None and issubclass(cls, enum.Enum):
        member = cls.__members__.get(saved.name)
        if member is not None:
            return member
    return UnknownEnum(saved.type_name, saved.name)


_FACTORIES: dict[str, Callable[[], Any]] = {
    name_of(cls): cls
    for cls in (int, float, complex, bool, str, bytes, list, tuple, dict, set, frozenset)
} | {name_of(cls): cls for cls in (collections.OrderedDict, collections.Counter, collections.deque)}


def make_mapping(
    saved: _markers.Mapping, entries: Mapping[Any, Any], live: object = MISSING
) -> Any:
    if saved.kind == "OrderedDict":
        return collections.OrderedDict(entries)
    if saved.kind == "Counter":
        counter: collections.Counter[Any] = collections.Counter()
        dict.update(counter, entries)
        return counter
    if saved.kind == "defaultdict":
        return collections.defaultdict(_factory(saved.factory, live), entries)
    return dict(entries)


def _factory(name: str | None, live: object) -> Callable[[], Any] | None:
    """The `default_factory` of a defaultdict. A factory is code, so only Python's own types are
    allowed, and the factory that the live value has already.
    """
    if name is None:
        return None
    current = getattr(live, "default_factory", None)
    if isinstance(current, type) and name_of(current) == name:
        return current
    return _FACTORIES.get(name)


def make_numpy_scalar(saved: _markers.NumpyScalar) -> Any:
    numpy = library("numpy")
    if numpy is None:
        raise UnavailableError("the checkpoint has a numpy scalar here: install numpy")
    try:
        return _numpy_scalar(numpy, saved)
    except (TypeError, ValueError, SyntaxError) as error:
        raise InvalidError(
            f"numpy cannot read a scalar of dtype {saved.dtype!r} from {len(saved.data)} bytes"
        ) from error


def _numpy_scalar(numpy: Any, saved: _markers.NumpyScalar) -> Any:
    dtype = numpy.dtype(saved.dtype)
    if dtype.kind in "OV" or dtype.itemsize != len(saved.data):
        raise ValueError("not a scalar")
    # numpy arrays drop NULs at the end of a text, but numpy scalars keep them.
    if dtype.kind == "S":
        return numpy.bytes_(saved.data)
    if dtype.kind == "U":
        order = "be" if dtype.str[0] == ">" else "le"
        return numpy.str_(saved.data.decode(f"utf-32-{order}", "surrogatepass"))
    return numpy.frombuffer(saved.data, dtype=dtype)[0]


def make_torch(saved: _markers.TorchDtype | _markers.TorchSize | _markers.TorchDevice) -> Any:
    torch = library("torch")
    if isinstance(saved, _markers.TorchSize):
        return torch.Size(saved.dims) if torch else saved.dims
    if torch is None:
        return saved.name
    if isinstance(saved, _markers.TorchDevice):
        return torch.device(saved.name)
    dtype = getattr(torch, saved.name, None) if saved.name.isidentifier() else None
    if not isinstance(dtype, torch.dtype):
        raise InvalidError(f"torch {torch.__version__} has no dtype {saved.name!r}")
    return dtype


def is_copy(live: Any) -> bool:
    """Whether `live` looks like the result of an optimizer's or a scheduler's `state_dict()`."""
    if not isinstance(live, dict):
        return False
    return live.keys() == {"state", "param_groups"} or {"last_epoch", "_step_count"} <= live.keys()
