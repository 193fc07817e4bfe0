"""Records how a library rearranges tensors when it saves a model, so that `tierkeep export` can
repeat it without the library.

The library's own code runs on tensors without data. The result is an expression for each tensor of
the file (core/FORMAT.md, "Models"). Operations that compute values or communicate are refused
before they run.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

Json = dict[str, Any]


class Trace(TorchDispatchMode):
    """Follows `inputs`, which are stand-ins for the tensors of `state`."""

    def __init__(self, state: Mapping[str, Any]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._live = {id(tensor): name for name, tensor in state.items()}
        #: For each storage: the contiguous tensor that fills it, and its expression.
        self._known: dict[Any, tuple[Any, Json]] = {}
        self.inputs = {
            name: self._new(tensor.shape, tensor.dtype, {"tensor": name})
            for name, tensor in state.items()
        }

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.overloadpacket.__name__
        if func.is_view or name == "_unsafe_view":
            return func(*args, **(kwargs or {}))
        if name == "clone":
            return self._new(args[0].shape, args[0].dtype, self._expression(args[0]))
        if name == "new_zeros":
            return self._new(args[1], args[0].dtype, {"zeros": None})
        if name in ("cat", "stack"):
            dim = args[1] if len(args) > 1 else 0
            return self._cat([t.unsqueeze(dim) if name == "stack" else t for t in args[0]], dim)
        if name == "index" and all(one is None for one in args[1][:-1]):
            dim, index = len(args[1]) - 1, args[1][-1]
            if index.ndim == 1 and index.dtype == torch.int64 and index.is_cpu:
                return self._cat([args[0].narrow(dim, at, 1) for at in index.tolist()], dim)
        raise NotImplementedError(f"the library computes saved values with {func}")

    def entries(self, outputs: Mapping[str, Any]) -> list[Json]:
        """The entries for these results. A series of slices, such as experts, is one entry."""
        entries: list[Json] = []
        for name, tensor in outputs.items():
            entry: Json = {
                "name": name,
                "shape": list(tensor.shape),
                "of": self._expression(tensor),
            }
            if not (entries and _extend(entries[-1], entry)):
                entries.append(entry)
        for entry in entries:
            size = math.prod(entry["shape"])
            if "step" in entry:  # Makes the slices consecutive.
                first, outer = entry["of"]["view"], [entry["count"], entry.pop("step")]
                series = {"view": {**first, "dims": [outer, *first["dims"]]}}
                entry["of"] = {"view": {"of": series, "offset": 0, "dims": [[size, 1]]}}
        return entries

    def _new(self, shape: Sequence[int], dtype: Any, expression: Json) -> Any:
        tensor = torch.empty(tuple(shape), dtype=dtype, device="meta")
        self._known[tensor.untyped_storage()] = tensor, expression
        return tensor

    def _cat(self, parts: list[Any], dim: int) -> Any:
        shape = list(parts[0].shape)
        shape[dim] = sum(part.shape[dim] for part in parts)
        rows = [[math.prod(part.shape[dim:]), self._expression(part)] for part in parts]
        return self._new(shape, parts[0].dtype, {"cat": rows})

    def _expression(self, tensor: Any) -> Json:
        if id(tensor) in self._live:
            return {"tensor": self._live[id(tensor)]}
        base, expression = self._known.get(tensor.untyped_storage(), (None, {}))
        if base is None or base.dtype != tensor.dtype:
            raise NotImplementedError("the library saves a tensor that is not in the state")
        dims = [list(dim) for dim in zip(tensor.shape, tensor.stride(), strict=True)]
        if tensor.is_contiguous():
            if tensor.numel() == base.numel():
                return expression
            dims = [[tensor.numel(), 1]]
        return {"view": {"of": expression, "offset": tensor.storage_offset(), "dims": dims}}


class ReadableIndices(TorchFunctionMode):
    """Keeps the list in `tensor[:, [0, 3]]` on the CPU. On the tensor's device it has no values."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.__name__ == "__getitem__" and isinstance(args[1], tuple):
            index = [torch.tensor(i, device="cpu") if isinstance(i, list) else i for i in args[1]]
            args = (args[0], tuple(index))
        return func(*args, **(kwargs or {}))


def _extend(series: Json, entry: Json) -> bool:
    """Adds `entry` to `series` if it has the next number, and is the next slice."""
    first, view = series["of"].get("view"), entry["of"].get("view")
    if not (first and view) or series["shape"] != entry["shape"]:
        return False
    count, words = series.get("count", 1), series["name"].split(".")
    step = series.get("step", view["offset"] - first["offset"])
    if step < 0 or view != {**first, "offset": first["offset"] + count * step}:
        return False
    numbers = [at for at, word in enumerate(words) if word.isdecimal()]
    if not numbers:
        return False
    words[numbers[-1]] = str(int(words[numbers[-1]]) + count)
    if entry["name"] != ".".join(words):
        return False
    series.update(count=count + 1, step=step)
    return True


def sources(expression: Json) -> set[str]:
    """The names of the tensors that an expression reads."""
    if "tensor" in expression:
        return {expression["tensor"]}
    if "view" in expression:
        return sources(expression["view"]["of"])
    return {name for _, part in expression.get("cat", ()) for name in sources(part)}
