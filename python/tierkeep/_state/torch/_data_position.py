"""Adapts the position of torchdata's `StatefulDataLoader` if the job has another number of workers
or ranks than the one that saved it.

With an indexed dataset, the sampler in the main process has the position. It fits any
number of workers. If a `DistributedSampler` deals out the rows to the ranks in turn, it
also fits any number of ranks. With an iterable dataset, or one with a state of its own,
each worker has its own position.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Sized
from typing import Any, NamedTuple

from tierkeep._base import _advice
from tierkeep._state import _data_libraries, _types
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

# Keys in the state of torchdata's loader.
_MAIN = (
    "_index_sampler_state",
    "_sampler_iter_state",
    "_sampler_iter_yielded",
    "_IterableDataset_len_called",
    "_shared_seed",
)


#: The name under which a checkpoint records the length of a loader's dataset.
LENGTH = "len(dataset)"
#: The same for the number of data-parallel replicas, which tensor parallelism changes too.
REPLICAS = "sampler.num_replicas"
#: An extra key in the state of a loader that has never been iterated. It has the states of the
#: samplers and the dataset, and replaces the position.
UNSTARTED = "_tierkeep_unstarted"

Count = Callable[[int], int]


class WorldSizes(NamedTuple):
    """How many ranks the job had at the save, and has now."""

    saved: int
    now: int


def is_loader(live: Any) -> bool:
    """Whether `live` is a `StatefulDataLoader`."""
    return _types.is_a(live, "torchdata.stateful_dataloader", "StatefulDataLoader")


def dataset_length(loader: Any) -> int | None:
    """The number of rows in the loader's dataset; None if it has no length."""
    try:
        return len(loader.dataset)
    except (TypeError, NotImplementedError):
        return None


def inexact(loader: Any, others: list[Any]) -> str | None:
    """Why the loader's own state is not enough to resume it, and the fix; None if it is enough.
    `others` are the other values of the state.
    """
    data, sampler = sys.modules["torch"].utils.data, sampler_of(loader)
    if type(sampler) in (data.RandomSampler, data.WeightedRandomSampler, data.SubsetRandomSampler):
        return (
            f"its {type(sampler).__name__} has no state, so a resume within an epoch repeats some "
            "rows and misses others. Use shuffle=True, or a sampler with a state_dict"
        )
    if loader.generator is not None and not any(one is loader.generator for one in others):
        advice = "after a resume. Add its generator to the state"
        is_indexed = not isinstance(loader.dataset, data.IterableDataset)
        if not (is_indexed and type(sampler) in (data.SequentialSampler, data.DistributedSampler)):
            return f"later epochs get another order {advice}"
        if loader.num_workers:
            return f"its workers get other seeds {advice}"
    return _data_libraries.lost_buffer(loader)


def is_iterating(loader: Any) -> bool:
    """Whether the script has created an iterator of the loader, and has not used it up."""
    members = vars(loader)
    if members.get("_initial_iter_for_state_dict"):
        return False
    return not getattr(members.get("_iterator"), "_finished", True)


def fitted(
    loader: Any, now: dict[str, Any], saved: dict[str, Any], worlds: WorldSizes | None, where: str
) -> dict[str, Any]:
    """The saved position, adapted to `loader`. `now` is the loader's own state.

    Raises:
        InvalidError: each worker has its own position, and the number of workers has changed.
    """
    if (
        not saved
        or UNSTARTED in saved
        or ("_snapshot" not in saved and "_num_yielded" not in saved)
    ):
        return saved
    other_ranks = worlds is not None and worlds.saved != worlds.now
    workers = _workers(saved)
    if workers == loader.num_workers and not other_ranks:
        return saved
    if is_stored_in_workers(loader, saved):
        if workers != loader.num_workers:
            raise InvalidError(
                f"the loader was saved with num_workers={workers} and has {loader.num_workers} "
                "now, and each worker has its own position in this dataset: set "
                f"num_workers={workers} until the epoch ends"
            )
        _warn(where, worlds, "each rank has its own position in this dataset")
        return saved
    main, batches = _sampler_position(loader, saved)
    if worlds is not None and other_ranks:
        if replicas(loader) == worlds.now:
            main, batches = _redistributed(loader, main, batches, worlds, where)
        else:
            _warn(where, worlds, "only a DistributedSampler can divide its rows among other ranks")
    return _with_position(loader, now, main, batches, saved["_iterator_finished"])


def moved(loader: Any, now: dict[str, Any], saved: dict[str, Any], batches: int) -> dict[str, Any]:
    """The saved order of an indexed dataset, after so many of the batches of `loader`."""
    rows = batches * (getattr(loader.batch_sampler, "batch_size", None) or 1)
    rows = min(rows, len(sampler_of(loader))) if isinstance(sampler_of(loader), Sized) else rows
    main = _counted(_sampler_position(loader, saved)[0], lambda _: rows, lambda _: batches)
    return _with_position(loader, now, main, batches, saved["_iterator_finished"])


def _with_position(
    loader: Any, now: dict[str, Any], main: dict[str, Any], batches: int, finished: bool
) -> dict[str, Any]:
    if loader.num_workers == 0:
        now = {key: value for key, value in now.items() if key != UNSTARTED}
        return {**now, **main, "_num_yielded": batches, "_iterator_finished": finished}
    snapshot = now["_snapshot"]
    snapshot = {
        **snapshot,
        "_snapshot_step": batches,
        "_main_snapshot": {**snapshot["_main_snapshot"], **main},
    }
    return {"_snapshot": snapshot, "_steps_since_snapshot": 0, "_iterator_finished": finished}


def _warn(where: str, worlds: WorldSizes | None, why: str) -> None:
    assert worlds is not None
    logger.warning(
        "%s: %d ranks saved the position in the data, the job has %d ranks now, and %s. Until the "
        "epoch ends, the job reads some rows twice and some never%s",
        where,
        worlds.saved,
        worlds.now,
        why,
        _advice.offer_exclusion(". To start the epoch again instead, use {}", where),
    )


def _workers(saved: dict[str, Any]) -> int:
    if "_snapshot" not in saved:
        return 0
    return int(saved["_snapshot"]["_main_snapshot"]["_num_workers"])


def batches_in_epoch(loader: Any, saved: dict[str, Any]) -> int:
    """How many batches the loader's state `saved` has used of an epoch that has not ended."""
    return 0 if saved["_iterator_finished"] else _sampler_position(loader, saved)[1]


def is_stored_in_workers(loader: Any, saved: dict[str, Any]) -> bool:
    """Whether the dataset has the position in `saved`, and not the sampler."""
    torch = sys.modules["torch"]
    if isinstance(loader.dataset, torch.utils.data.IterableDataset):
        return True
    states = [saved]
    if "_snapshot" in saved:
        states = [state for state in saved["_snapshot"]["_worker_snapshots"].values() if state]
    return any(state.get("dataset_state") is not None for state in states)


# -- samplers --------------------------------------------------------------------------------


def _sampler_position(loader: Any, saved: dict[str, Any]) -> tuple[dict[str, Any], int]:
    """The state of the sampler after the last batch, and the number of batches so far."""
    if "_snapshot" not in saved:
        return {key: saved[key] for key in _MAIN}, saved["_num_yielded"]
    # The loader may take a snapshot only every few batches.
    since = saved["_steps_since_snapshot"]
    snapshot = saved["_snapshot"]
    main = {key: snapshot["_main_snapshot"][key] for key in _MAIN}
    if since:
        rows = since * (loader.batch_size or 1)
        main = _counted(main, lambda count: count + rows, lambda batches: batches + since)
    return main, snapshot["_snapshot_step"] + since


def _counted(main: dict[str, Any], rows: Count, batches: Count) -> dict[str, Any]:
    """The state of a sampler, with its counts of rows and batches replaced by
    what the functions return.
    """

    def walk(state: Any) -> Any:
        if not isinstance(state, dict):
            return state
        counts = ("samples_yielded", "yielded")
        return {
            key: rows(value) if key in counts and type(value) is int else walk(value)
            for key, value in state.items()
        }

    return {**walk(main), "_sampler_iter_yielded": batches(main["_sampler_iter_yielded"])}


def sampler_of(loader: Any) -> Any:
    """The sampler that chooses the rows."""
    torch = sys.modules["torch"]
    batches = loader.batch_sampler
    if isinstance(batches, torch.utils.data.BatchSampler):
        while not hasattr(batches, "sampler") and hasattr(batches, "batch_sampler"):
            batches = batches.batch_sampler  # Accelerate's subclass wraps the script's.
        return getattr(batches, "sampler", None)
    return loader.sampler


def replicas(loader: Any) -> int | None:
    """Among how many ranks a `DistributedSampler` deals out the rows; None for other samplers."""
    sampler = sampler_of(loader)
    kind = sys.modules["torch"].utils.data.distributed.DistributedSampler
    return sampler.num_replicas if isinstance(sampler, kind) else None


def _redistributed(
    loader: Any, main: dict[str, Any], batches: int, worlds: WorldSizes, where: str
) -> tuple[dict[str, Any], int]:
    """The position from which all ranks go on together: after the last row that
    they had reached together.
    """
    length, again = len(sampler_of(loader)), 0

    def rows(count: int) -> int:
        nonlocal again
        done, again = divmod(count * worlds.saved, worlds.now)
        return min(done, length)

    def of_batches(count: int) -> int:
        return count * worlds.saved // worlds.now

    main = _counted(main, rows, of_batches)
    if again:
        logger.warning(
            "%s: the rows that %d ranks have read cannot be divided equally among %d ranks, so the "
            "job reads %d rows twice",
            where,
            worlds.saved,
            worlds.now,
            again,
        )
    return main, of_batches(batches)
