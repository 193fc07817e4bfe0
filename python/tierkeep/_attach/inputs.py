"""Recognises a job's model and data set, so that an edited configuration resumes no other job.

Nothing here draws random numbers, calls a collective, or runs the data set's transforms.
"""

from __future__ import annotations

import hashlib
import logging
import os
import sys
from collections.abc import Mapping
from typing import Any

import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from tierkeep import _attach
from tierkeep._settings._checks import switch
from tierkeep._state._script import Inputs
from tierkeep.errors import MismatchError

logger = logging.getLogger("tierkeep")

#: The sizes of the samples: rows of a data set, tensors of a model, and values of a tensor.
_ROWS, _TENSORS, _VALUES = 512, 4, 256


def of_model(model: Any) -> list[str]:
    """The name and the initial weights. A model that was moved keeps its weights, and one without
    a seed keeps its name.
    """
    configs = (getattr(module, "config", None) for module in model.modules())
    sources = (getattr(config, "name_or_path", None) for config in configs)
    source = os.path.normpath(str(next(filter(None, sources), type(model).__name__)))
    matrices = [one for one in model.parameters() if _is_readable(one) and one.dim() > 1]
    if not matrices:  # They are sharded.
        return [source, os.path.basename(source)]
    # Adapters and a new head are random, and related models may share their embedding.
    loaded = [one for one in matrices if not one.requires_grad] or matrices
    return [source, _digest(loaded[len(loaded) // 3 :][:_TENSORS])]


def of_data(data: Any) -> list[str]:
    """The size of a data set and, if its rows are stored, a checksum of some."""
    try:
        size = f"{len(data)} rows"
    except (TypeError, NotImplementedError):
        return ["a stream"]
    rows = _rows(data)
    return [size if rows is None else f"{size} with checksum {_digest(rows)}"]


def check(saved: Inputs | None, live: Inputs) -> None:
    """Raises if an input has none of the descriptions that the checkpoint has for it."""
    for kind, now in live.items():
        before = (saved or {}).get(kind, now)
        if set(before) & set(now):
            continue
        change = f"the {kind} has changed: {_attach.run()} has {before[0]}, this job has {now[0]}"
        if switch("TIERKEEP_CHECK_STATE", default=True):
            raise MismatchError(
                f"{change}. Give a new experiment a run path of its own. To resume anyway, as "
                "after a shuffle without a seed, set TIERKEEP_CHECK_STATE=0"
            )
        logger.warning("%s", change)


def _rows(data: Any) -> Any:
    if isinstance(data, Subset):
        return _rows(data.dataset)
    if isinstance(data, ConcatDataset):
        return [_rows(part) for part in data.datasets]
    if isinstance(data, TensorDataset):
        return [_rows(tensor) for tensor in data.tensors]
    if isinstance(data, list | tuple | torch.Tensor):
        return [data[index] for index in _spread(len(data), _ROWS)]
    if isinstance(data, getattr(sys.modules.get("datasets"), "Dataset", ())):
        return data.with_format("arrow")[list(_spread(len(data), _ROWS))].to_pylist()
    return None


def _spread(length: int, count: int) -> range:
    return range(0, length, length // count + 1)


def _is_readable(value: Any) -> bool:
    is_plain = type(value) in (torch.Tensor, torch.nn.Parameter)
    return is_plain and value.layout == torch.strided and not value.is_meta


def _digest(value: Any) -> str:
    return hashlib.sha256(ascii(_plain(value)).encode()).hexdigest()[:8]


def _plain(value: Any) -> Any:
    """The part of `value` that prints the same in every process."""
    if isinstance(value, str):
        return os.path.basename(value) if value.startswith("/") else value  # Files may move.
    if isinstance(value, int | float):
        return value
    if isinstance(value, bytes):
        return len(value)
    if isinstance(value, Mapping):
        return sorted(ascii(_plain(item)) for item in value.items())
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if _is_readable(value) or type(value).__module__ == "numpy":
        flat = value.reshape(-1)
        return _plain(flat[:: _spread(len(flat), _VALUES).step].tolist())
    return None
