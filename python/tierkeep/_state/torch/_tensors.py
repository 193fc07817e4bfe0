"""Small operations on tensors of torch and arrays of numpy."""

from __future__ import annotations

import ctypes
import mmap
import sys
from collections.abc import Iterable
from typing import Any

from tierkeep._state import _sharded, _types

_HUGE_BYTES_MIN = 4 << 20
#: Python's `mmap` lacks this if it was built with old headers.
MADV_HUGEPAGE = 14
_madvise = ctypes.CDLL(None).madvise
_madvise.argtypes = ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int


def copy(live: Any, source: Any) -> None:
    """Copies `source` into `live`, a tensor or array of the same shape. Casts if the
    dtypes differ.
    """
    if _types.is_torch_tensor(live):
        torch = sys.modules["torch"]
        if not isinstance(source, torch.Tensor):
            source = torch.from_numpy(source)
        with torch.no_grad():
            live.detach().copy_(source.detach())
        return
    if _types.is_torch_tensor(source):
        source = source.detach().cpu().numpy()
    live[...] = source


def like(live: Any, shape: tuple[int, ...] | None = None) -> Any:
    """New contiguous memory on the CPU, with the dtype of `live` and its shape (or `shape`)."""
    size = live.shape if shape is None else shape
    if _types.is_torch_tensor(live):
        return sys.modules["torch"].empty(size, dtype=live.dtype, device="cpu")
    return sys.modules["numpy"].empty(size, dtype=live.dtype)


def with_huge_pages(new: Any) -> Any:
    """Asks for huge pages for a new tensor on the CPU, as numpy does for its arrays. Allocating
    small pages takes several times as long as filling them. The kernel may refuse.
    """
    if new.nbytes >= _HUGE_BYTES_MIN:
        before = new.data_ptr() % mmap.PAGESIZE
        _madvise(new.data_ptr() - before, before + new.nbytes, MADV_HUGEPAGE)
    return new


def placed_like(new: Any, live: Any) -> Any:
    """A new tensor with the device, memory format and `requires_grad` of the one it replaces."""
    torch = _types.torch_if_imported()
    if torch is None or not isinstance(new, torch.Tensor) or not isinstance(live, torch.Tensor):
        return new
    data = new.detach()
    if new.shape == live.shape and new.is_contiguous() and not live.is_contiguous():
        data = torch.empty_like(live.detach(), dtype=new.dtype).copy_(data)
    elif new.device != live.device:
        data = data.to(live.device)
    else:
        data = new
    if data is not new and isinstance(new, torch.nn.Parameter):
        data = torch.nn.Parameter(data, requires_grad=False)
    if live.is_leaf and new.dtype == live.dtype:
        is_trained = new.requires_grad and not isinstance(new, torch.nn.Parameter)
        data.requires_grad_(is_trained or live.requires_grad)
    return data


def moved(new: Any, device: str) -> Any:
    """A new tensor on another device. It stays a leaf, or a parameter."""
    data = new.detach().to(device)
    if isinstance(new, parameter := sys.modules["torch"].nn.Parameter):
        return parameter(data, requires_grad=new.requires_grad)
    return data.requires_grad_(new.requires_grad)


def empty_strided(like: Any, strides: list[int]) -> Any:
    """New memory for a tensor with these strides. For a small view of a large tensor, only their
    order is kept.
    """
    torch = sys.modules["torch"]
    span = sum((size - 1) * stride for size, stride in zip(like.shape, strides, strict=True))
    if span < max(4 * like.numel(), 1 << 16):
        return like.new_empty_strided(like.shape, strides)
    order = sorted(range(like.dim()), key=lambda dim: -strides[dim])
    return torch.empty_permuted(like.shape, order, dtype=like.dtype, device=like.device)


def owns_memory(live: Any) -> bool:
    """Whether no other tensor uses the memory of this one, as a view or a `state_dict()` does."""
    if type(live) not in _types.plain_tensor_types():
        return False
    storage = live.untyped_storage()  # This object is the second user.
    return bool(sys.modules["torch"]._C._storage_Use_Count(storage._cdata) <= 2)  # noqa: SLF001


def assign(live: Any, source: Any) -> None:
    """Like `copy`, for a sparse or quantized tensor, or one of a subclass."""
    torch = sys.modules["torch"]
    with torch.no_grad():
        if live.layout not in (torch.strided, torch.sparse_coo):
            live.resize_as_sparse_(source)
        live.copy_(source)


def mark_changed(lives: list[Any]) -> None:
    """Counts a write to these tensors, as `copy_` does. Autograd and caches rely on the count."""
    if (torch := _types.torch_if_imported()) is not None:
        numpy = getattr(sys.modules.get("numpy"), "ndarray", None)
        torch.autograd.graph.increment_version([one for one in lives if type(one) is not numpy])


def is_expanded(live: Any) -> bool:
    """Whether elements of a torch tensor share memory, as after `expand`."""
    if not _types.is_torch_tensor(live) or live.layout != sys.modules["torch"].strided:
        return False
    return 0 in live.stride() and any(
        size > 1 and not stride for size, stride in zip(live.shape, live.stride(), strict=True)
    )


def lacks_storage(live: Any) -> bool:
    """Whether the storage of a torch tensor is too small for it, as after
    `untyped_storage().resize_(0)`. torch may crash if it reads such a tensor.
    """
    if type(live) not in _types.plain_tensor_types():
        return False
    if live.layout != sys.modules["torch"].strided or live.is_nested or not live.numel():
        return False
    start, end = span(live)
    needed = live.storage_offset() * live.element_size() + end - start
    return bool(live.untyped_storage().nbytes() < needed)


def span(live: Any) -> tuple[int, int]:
    """The address of the first byte of a dense tensor with elements, and that after its last."""
    last = live.numel() - 1
    if not live.is_contiguous():
        last = sum((size - 1) * step for size, step in zip(live.shape, live.stride(), strict=True))
    return (start := live.data_ptr()), start + (last + 1) * live.element_size()


def overlapping(values: Iterable[Any]) -> set[int]:
    """The ids of the tensors among `values` that may share memory with another one."""
    spans = []
    for key, value in {id(value): value for value in values}.items():
        if is_dense(memory := local(value)) and not memory.is_nested and memory.numel():
            spans.append((*span(memory), key))
    found: set[int] = set()
    end = owner = 0
    # The host and all GPUs of a process have one address space. A tensor without memory is at 0.
    for start, stop, key in sorted(spans):
        if 0 < start < end:
            found.update((key, owner))
        if stop > end:
            end, owner = stop, key
    return found


def one_of_each(tensor: Any, expanded: Any) -> Any:
    """`tensor` without the elements that `expanded` repeats. Both have the same shape."""
    for dim, stride in enumerate(expanded.stride()):
        if stride == 0 and tensor.shape[dim] > 1:
            tensor = tensor.detach().narrow(dim, 0, 1)
    return tensor


def local(tensor: Any) -> Any:
    """This rank's part of a DTensor; any other tensor itself. A weak reference must go to this,
    because torch refuses to move or cast a DTensor that has one.
    """
    return getattr(tensor, "_local_tensor", tensor)


def is_lazy(live: Any) -> bool:
    """Whether `live` is a lazy tensor of torch, which gets its shape at the first forward."""
    return _types.is_a(live, "torch.nn.parameter", "UninitializedTensorMixin")


def is_plain(param: Any) -> bool:
    """Whether `param` is on the CPU, in the default memory format, and not sharded."""
    if param.device.type != "cpu" or _sharded.layout_of(param) is not None:
        return False
    return not is_dense(param) or bool(param.is_contiguous())


def is_dense(tensor: Any) -> bool:
    """Whether `tensor` is a tensor of torch that is neither sparse nor of a subclass."""
    is_plain = type(tensor) in _types.plain_tensor_types()
    return is_plain and tensor.layout is sys.modules["torch"].strided


def has_bytes(tensor: Any) -> bool:
    """Whether `tensor` is dense, and has its elements in memory that can be read."""
    return is_dense(tensor) and not (
        tensor.is_meta or tensor.is_quantized or tensor.is_nested or lacks_storage(tensor)
    )


def empty_like_param(param: Any, dtype: str, shape: tuple[int, ...]) -> Any:
    """New memory on the device of `param`; sharded like it, if it has the same shape."""
    torch = sys.modules["torch"]
    of = getattr(torch, _types.TORCH_DTYPES[dtype])
    if tuple(param.shape) == tuple(shape):
        return _sharded.empty_plain_like(param, of)
    return torch.empty(shape, dtype=of, device=param.device)


def version(tensor: Any) -> int:
    """torch counts the writes to a tensor, except those through `.data`."""
    try:
        return int(tensor._version)
    except RuntimeError:  # Inference tensors have no count.
        return 0


def box_index(offset: Iterable[int], size: Iterable[int]) -> tuple[Any, ...]:
    """The index that selects a box as a view, also of a tensor without dimensions."""
    return (*(slice(at, at + length) for at, length in zip(offset, size, strict=True)), ...)
