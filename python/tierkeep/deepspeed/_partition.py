"""Presents a parameter of ZeRO 3 as a sharded tensor with its full shape. So the model is saved,
restored and exported by name, like one under FSDP2, and nothing is gathered.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator
from typing import Any

import deepspeed
import torch
import torch.distributed as dist

from tierkeep._state._sharded import Box, Pieces
from tierkeep.deepspeed._compat import tensor_without_storage

Index = tuple[int, ...]


class Partition(torch.Tensor, Pieces):  # type: ignore[misc]
    """This rank's elements of `param`. All ranks call `refresh` after they have written to them."""

    _is_param = True  # torch reads this for `isinstance(tensor, Parameter)`.

    def __new__(cls, refresh: Callable[[], None], param: Any) -> Any:
        options = {"dtype": param.ds_tensor.dtype, "device": param.ds_tensor.device}
        return tensor_without_storage(
            cls, param.ds_shape, requires_grad=param.requires_grad, **options
        )

    def __init__(self, refresh: Callable[[], None], param: Any) -> None:
        self.refresh, self._param, self._group = refresh, param, param.ds_process_group
        start = dist.get_rank(self._group) * len(param.ds_tensor)
        self._local_tensor = flat = param.ds_tensor.detach()[: max(0, param.ds_numel - start)]
        self.boxes = []
        for offset, size in boxes(tuple(param.ds_shape), start, start + len(flat)):
            self.boxes.append(Box(offset, flat[: math.prod(size)].view(size), ()))
            flat = flat[math.prod(size) :]

    def holders(self) -> Index:
        """The ranks among which the parameter is divided."""
        return tuple(dist.get_process_group_ranks(self._group))

    def full_tensor(self) -> Any:
        """Gathers a copy, as the method of a DTensor does."""
        with deepspeed.zero.GatheredParameters([self._param]):
            return self._param.detach().clone()

    def detach(self) -> Partition:
        return self

    @classmethod
    def __torch_dispatch__(cls, func: Any, *_: Any, **__: Any) -> Any:  # type: ignore[override]
        raise NotImplementedError(f"{func} needs all of a parameter that ZeRO 3 has partitioned")


def mark(module: Any, refresh: Callable[[], None]) -> None:
    """Makes saves and restores use a `Partition` for each parameter that ZeRO 3 has divided."""
    for param in module.parameters():
        if hasattr(param, "ds_tensor"):
            param.tierkeep_partition = functools.partial(Partition, refresh)


def boxes(shape: Index, start: int, stop: int) -> Iterator[tuple[Index, Index]]:
    """The offsets and sizes of boxes with the elements `start:stop` of a flattened tensor."""
    if not shape and start < stop:
        yield (), ()
    row = math.prod(shape[1:])
    while shape and start < stop:
        index, within = divmod(start, row)
        if within == 0 and (rows := (stop - start) // row):
            yield (index, *(0 for _ in shape[1:])), (rows, *shape[1:])
            start += rows * row
        else:
            for offset, size in boxes(shape[1:], within, min(row, stop - index * row)):
                yield (index, *offset), (1, *size)
            start = (index + 1) * row
