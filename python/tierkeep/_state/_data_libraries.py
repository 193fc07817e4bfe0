"""What the loaders of other libraries do, as far as their states and lengths do not show it.

`python/tests/labs/loaders` checks these facts against the libraries.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from typing import Any

from tierkeep._state._types import is_a
from tierkeep._state._variables import attributes

_STAGES_MAX = 1000
_SHUFFLE_BUFFER = "BufferShuffledExamplesIterable"


def _inherits_from(value: Any, package: str) -> bool:
    return any(str(kind.__module__).startswith(f"{package}.") for kind in type(value).__mro__)


def is_of_accelerate(value: Any) -> bool:
    """Whether Accelerate has prepared this loader."""
    return "base_dataloader" in attributes(value) and _inherits_from(value, "accelerate")


def counts_epochs(loader: Any) -> bool:
    """litdata's loader counts from 1, and tells its data set."""
    return "dataset" in attributes(loader) and _inherits_from(loader, "litdata")


def fits_any_layout(loader: Any) -> bool:
    """The states of Mosaic's and litdata's loaders count the rows of all ranks together."""
    return _inherits_from(loader, "streaming.base") or counts_epochs(loader)


def _has_left_epoch(loader: Any) -> bool:
    """After `load_state_dict`: whether the next pass is the next epoch, and not the rest of this
    one. With the state of an epoch's end, other loaders make an empty pass first.
    """
    return counts_epochs(loader) and attributes(loader).get("restore") is False


def rest_of_epoch(data: Any) -> Iterator[Any]:
    """`iter(data)` after `load_state_dict`. It is empty if that state was at an epoch's end."""
    if _has_left_epoch(data):
        return iter(())
    # The `Loader` of torchdata's nodes has this option.
    is_restarting = attributes(data).get("restart_on_stop_iteration") is True
    if is_restarting:
        data.restart_on_stop_iteration = False
    try:
        iterator: Iterator[Any] = iter(data)
        return iterator
    finally:
        if is_restarting:
            data.restart_on_stop_iteration = True


def forget_loaded_state(parts: Iterable[Any]) -> None:
    """Before a new pass, which must not begin at a state that was loaded for an earlier one. A
    stream of `datasets` keeps that state until it gets another epoch. litdata's loader keeps it
    until it is asked for one batch more than it has, which Lightning never does.
    """
    for part in parts:
        if _inherits_from(part, "datasets") and attributes(part).get("_starting_state_dict"):
            part.load_state_dict(None)
        elif counts_epochs(part) and attributes(part).get("restore") is True:
            part.restore = False


def create_generator(collate_fn: Any) -> None:
    """A collator of Transformers with a seed creates its generator only for its first batch, which
    is too late for a restore. Call this in the process that collates.
    """
    members = attributes(collate_fn)
    has_seed = members.get("seed") is not None and hasattr(type(collate_fn), "create_rng")
    if has_seed and members.get("generator") is None and _inherits_from(collate_fn, "transformers"):
        collate_fn.create_rng()


def with_todays_last_batch(loader: Any, state: Any) -> Any:
    """litdata drops the last batch by default only on several ranks, and refuses a state with the
    other choice. None if `state` fits as it is.
    """
    saved = state.get("dataset", {}) if counts_epochs(loader) else {}
    now = getattr(getattr(loader, "dataset", None), "drop_last", None)
    if saved.get("drop_last", now) == now:
        return None
    return state | {"dataset": saved | {"drop_last": now}}


def stages(data: Any) -> dict[str, Any]:
    """The stages of WebDataset's pipelines, by path. Its seeded shuffle counts the epochs."""
    found: dict[str, Any] = {}
    pending = [("", data)]
    for path, part in itertools.islice(pending, _STAGES_MAX):
        members = attributes(part)
        if "dataset" in members:
            pending.append((f"{path}.dataset", members["dataset"]))
        if _inherits_from(part, "webdataset"):
            found[path] = part
            inner = enumerate(members.get("pipeline", ()))
            pending += [(f"{path}.pipeline.{index}", stage) for index, stage in inner]
    return found


def advance_persistent_stages(data: Any, epoch: int) -> None:
    """Persistent workers count the epochs in their own copies of WebDataset's stages, so those in
    this process still have their first count. New workers must begin with that of `epoch`.
    """
    found = stages(data).values()
    loaders = [data, *(one for stage in found for one in attributes(stage).get("pipeline", ()))]
    if any(attributes(loader).get("persistent_workers") for loader in loaders):
        for stage in found:
            if type(attributes(stage).get("epoch")) is int:
                stage.epoch += epoch


def is_tf_dataset(data: Any) -> bool:
    return is_a(data, "tensorflow.python.types.data", "DatasetV2")


def save_tf_iterator(iterator: Any) -> bytes:
    """Only the iterators of `as_numpy_iterator` have public names for this and for the load."""
    state: bytes = iterator._save().numpy()  # noqa: SLF001
    return state


def load_tf_iterator(iterator: Any, state: bytes) -> None:
    iterator._restore(state)  # noqa: SLF001


def shuffle_buffer(data: Any) -> int:
    """How many rows a stream of `datasets` holds back to shuffle them. No state has those.
    `data` is the stream, or a loader over it.
    """
    stream = attributes(data).get("dataset", data)
    if not _inherits_from(stream, "datasets"):
        return 0
    rows = 0
    stages = [attributes(stream).get("_ex_iterable")]
    for stage in stages:
        members = attributes(stage)
        if type(stage).__name__ == _SHUFFLE_BUFFER:
            rows += members.get("buffer_size", 0)
        if "ex_iterable" in members:
            stages.append(members["ex_iterable"])
        stages += members.get("ex_iterables", ())
    return rows


def lost_buffer(data: Any) -> str | None:
    """Why loading the state of `data` skips rows, and what helps."""
    rows = shuffle_buffer(data)
    if not rows:
        return None
    return (
        f"its state lacks the shuffle buffer, so a resume within an epoch can skip {rows} rows "
        "for each worker. If you give ckpt.loop a plain DataLoader instead, it keeps them, but a "
        "resume then reads the epoch's earlier rows again"
    )
