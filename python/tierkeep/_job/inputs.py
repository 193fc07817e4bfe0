"""Recognises a job's model and data set, so that an edited configuration resumes no other job.

Nothing here draws random numbers, calls a collective, or runs the data set's transforms.
"""

from __future__ import annotations

import hashlib
import heapq
import logging
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from tierkeep._base._advice import WayIn
from tierkeep._job import edits
from tierkeep._job.parts import HasParts, parts_of
from tierkeep._state._script import Inputs, Record
from tierkeep.errors import MismatchError

logger = logging.getLogger("tierkeep")

MODEL, DATA = "model", "data set"

#: The sizes of the samples: rows of a data set, tensors of a model, and values of a tensor.
_ROWS, _TENSORS, _VALUES = 512, 4, 64
#: Fewer rows are read if they are large.
_CHARACTERS = 1 << 20
#: Begins the inputs that a user may change on purpose, so a difference only causes a warning.
_SETTING = "setting "


def of_model(model: Any) -> Inputs:
    """The descriptions of a model before its training."""
    return {MODEL: _origin(model), "adapter": _adapters(model), **_settings(model)}


def _origin(model: Any) -> list[str]:
    """The name and the initial weights. A model that was moved keeps its weights, and one without
    a seed keeps its name.
    """
    configs = (getattr(module, "config", None) for module in model.modules())
    sources = (getattr(config, "name_or_path", None) for config in configs)
    source = os.path.normpath(str(next(filter(None, sources), type(model).__name__)))
    if not (matrices := sampled(model)):  # They are sharded.
        return [source, os.path.basename(source)]
    return [source, checksum(matrices.values())]


def sampled(model: Any) -> dict[str, Any]:
    """The weights that stand for a model, by name."""
    matrices = [row for row in model.named_parameters() if _is_array(row[1]) and row[1].dim() > 1]
    # Adapters and a new head are random, and related models may share their embedding.
    loaded = [row for row in matrices if not row[1].requires_grad] or matrices
    return dict(loaded[len(loaded) // 3 :][:_TENSORS])


def checksum(matrices: Iterable[Any]) -> str:
    """Of the result of `sampled`."""
    return _digest(map(_sample, matrices))


def _adapters(model: Any) -> list[str]:
    """The settings of PEFT that give the same weights another meaning."""
    owners = (getattr(module, "peft_config", None) for module in model.modules())
    configs: Any = next((one for one in owners if isinstance(one, dict)), {})
    names = ("lora_alpha", "use_rslora", "alpha_pattern")
    settings = ((name, getattr(one, name, None)) for one in configs.values() for name in names)
    return [", ".join(f"{name}={value}" for name, value in settings if value) or "none"]


def _settings(model: Any) -> Inputs:
    """The numbers and names in its config, without paths."""
    configs = (getattr(module, "config", None) for module in model.modules())
    config = next((vars(one) for one in configs if hasattr(one, "name_or_path")), {})
    found = {}
    for name, value in config.items():
        text = value.__name__ if isinstance(value, type) else value
        is_plain = text.isidentifier() if isinstance(text, str) else isinstance(text, int | float)
        if is_plain and not str(name).startswith("_"):
            found[f"{_SETTING}{name}"] = [str(text)]
    return found


def of_data(data: Any) -> list[str]:
    """The size of a data set and, if its rows are stored, a checksum of some."""
    try:
        size = f"{len(data)} rows"
    except (TypeError, NotImplementedError):
        return ["a stream"]
    checksum = _digest(map(_plain, _rows(data)))
    return [f"{size} with checksum {checksum}" if checksum else size]


def check(job: HasParts, record: Record | None, live: Inputs) -> list[edits.Change]:
    """Raises if an input has none of the descriptions that the checkpoint has for it.

    With a callback in the script, other data is only a changed setting, which this returns. An
    unchanged script gets other data if it makes a split without a seed, or reads a growing folder.
    """
    changed: list[edits.Change] = []
    if record is None or record.inputs is None:
        return changed
    run, restorer, *_ = parts_of(job)
    # A script may give each rank its own part of the data.
    is_resized = record.world_size != run.world_size or record.rank != run.rank
    for kind, now in live.items():
        before = record.inputs.get(kind, now)
        if set(before) & set(now):
            continue
        change = f"the {kind} has changed: {run.name} has {before[0]}, this job has {now[0]}"
        if kind.startswith(_SETTING):
            if _may_be_secret(before[0]) or _may_be_secret(now[0]):
                change = f"the {kind} has changed: {run.name} has another string"
            changed.append(edits.Change(f"the {kind} of the model", edits.Effect.UNNAMED))
            change += ". It resumes anyway: give a new experiment a run path of its own"
        elif kind == DATA and run.advisor.way_in is not WayIn.ATTACHED:
            effect = edits.Effect.INCIDENTAL if is_resized else edits.Effect.TRAINING
            changed.append(edits.Change(f"the {DATA} ({before[0]} -> {now[0]})", effect))
            continue
        elif restorer.facts.policy.check_state and not (is_resized and kind == DATA):
            raise MismatchError(
                f"{change}. For a new experiment, {edits.new_run(job)}. To resume anyway, as after "
                "a shuffle without a seed, set TIERKEEP_CHECK_STATE=0"
            )
        logger.warning("%s", change)
    return changed


def _may_be_secret(setting: str) -> bool:
    """Whether this result of `_settings` was a string."""
    return setting.isidentifier() and setting not in ("True", "False")


def _rows(data: Any, is_inner: bool = False) -> Iterator[Any]:
    """Some rows, if they can be read without running code of the script."""
    if isinstance(data, Subset):
        yield from _rows(data.dataset)
    elif isinstance(data, ConcatDataset | TensorDataset):
        for part in data.datasets if isinstance(data, ConcatDataset) else data.tensors:
            yield from _rows(part)
    elif getattr(sys.modules.get("datasets"), "Dataset", None) in type(data).__mro__:
        table = data.with_format("arrow")
        yield from (table[index].to_pylist() for index in _spread(len(data), _ROWS))
    elif isinstance(data, list | tuple) or _is_array(data):
        yield from (data[index] for index in _spread(len(data), _ROWS))
    elif not is_inner:
        for part in getattr(data, "__dict__", {}).values():
            if isinstance(shape := getattr(part, "shape", None), tuple) and len(data) in shape[:1]:
                yield from _rows(part, is_inner=True)
            elif isinstance(part, Mapping) and "input_ids" in part:  # The output of a tokenizer.
                yield from _rows(part["input_ids"], is_inner=True)
            elif isinstance(part, list) and len(part) == len(data) > 0:
                # Only strings count, because other values may be caches.
                if isinstance(part[0], str):  # File names may have the order of this node's disk.
                    yield from heapq.nsmallest(_ROWS, (one for one in part if isinstance(one, str)))
                elif isinstance(part[0], Mapping):
                    yield from map(_strings, _rows(part))


def _strings(value: Any) -> list[str]:
    if isinstance(value, Mapping | list):
        items = value.values() if isinstance(value, Mapping) else value
        return [text for item in items for text in _strings(item)]
    return [value] if isinstance(value, str) else []


def _spread(length: int, count: int) -> range:
    return range(0, length, length // count + 1)


def _is_array(value: Any) -> bool:
    if type(value) in (torch.Tensor, torch.nn.Parameter):
        return value.layout == torch.strided and not value.is_meta
    return type(value).__module__ == "numpy"


def _sample(array: Any) -> Any:
    flat = array.reshape(-1)
    return flat[:: _spread(len(flat), _VALUES).step].tolist()


def _digest(values: Iterable[Any]) -> str:
    """Empty without values."""
    text = ""
    for value in values:
        text += ascii(value)
        if len(text) > _CHARACTERS:
            break
    return text and hashlib.sha256(text.encode()).hexdigest()[:8]


def _plain(value: Any) -> Any:
    """The part of `value` that prints the same in every process."""
    if isinstance(value, str):
        return os.path.basename(value) if value.startswith("/") else value  # Files may move.
    if isinstance(value, int | float):
        return round(value, 1) + 0  # Another CPU may compute other last bits, or -0.0.
    if isinstance(value, bytes):
        return len(value)
    if isinstance(value, Mapping):
        return sorted(ascii(_plain(item)) for item in value.items())
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    return _plain(_sample(value)) if _is_array(value) else None
