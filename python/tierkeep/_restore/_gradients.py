"""Restores the gradients that `_state/torch/_gradients.py` has saved.

# Invariants

- With the same ranks, each gets its own gradients. With others, their mean stays the same.
- A gradient that cannot be restored is dropped with a warning, and never fails the restore.
- A gradient that the script has already keeps its address, which a CUDA graph may have captured.
"""

from __future__ import annotations

import functools
import logging
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from tierkeep._base._advice import some
from tierkeep._restore._builder import Builder, Part, without_tensors
from tierkeep._restore._plan import RestoreOptions
from tierkeep._state import _markers, _sharded
from tierkeep._state._script import Record, split_record
from tierkeep._state.torch import _ddp, _fsdp2, _tensors
from tierkeep._state.torch._gradients import Entry, Gradients, Named, are_zero
from tierkeep._tierkeep import Found

logger = logging.getLogger("tierkeep")

_TENSORS = ("local", "sharded")


class _Saved(NamedTuple):
    """What was read for one parameter."""

    named: Named
    entry: Entry
    sharded: Any
    local: Any


def read(
    found: Found, record: Record | None, state: Any, live: Gradients, options: RestoreOptions
) -> Callable[[], None]:
    """Reads the gradients of `found`. The result gives them to the parameters."""
    if record is None or record.gradients is None:
        return functools.partial(_put, live, [])
    shards = {found.rank: (found, _entries(record))}
    savers = sorted([found.rank, *found.other_ranks])
    is_resized = savers != options.savers
    for other in found.others() if is_resized else ():
        shards[other.rank] = other, _entries(split_record(other.tree)[1])
    # A builder has its shard's table of tensors, which takes long to make.
    table = functools.cache(lambda rank: shards[rank][0].tensors)

    def read_local(shard: Found, saved: Any) -> Any:
        return Builder(shard, (), table=table(shard.rank)).build(saved, (), None)

    live.watch(state)
    named, dropped, rows = live.named(), [], []
    for name in dict.fromkeys(name for _, entries in shards.values() for name in entries):
        holders = [(shard, of[name]) for _, (shard, of) in sorted(shards.items()) if name in of]
        entry = next((entry for _, entry in holders if entry), None)
        one, is_on_all = named.get(name), len(holders) == len(shards)
        if entry is None or (one is None and not is_on_all):
            continue  # After a change of a pipeline, another rank has the layer.
        if one is None or not _fits(entry, one, is_resized=is_resized):
            dropped.append(name)
        elif not (options.exclude and options.exclude.covers(one.keys)):
            place = (options.rank or 0, options.world_size or 1) if is_on_all else (0, 1)
            sharded = _read_sharded(found, entry, one.param) if "sharded" in entry else None
            parts = [
                read_local(holders[number][0], holders[number][1]["local"]) * weight
                for number, weight in shares(len(holders), *place).items()
                if "local" in holders[number][1]
            ]
            rows.append(_Saved(one, entry, sharded, sum(parts[1:], parts[0]) if parts else None))
    if options.rank == 0 and dropped:
        logger.warning(
            "step %d has gradients that no optimizer had used yet, and this job cannot restore "
            "those of %s, so the next update lacks them",
            *(found.step, some(dropped)),
        )
    is_unsynced = any(row.entry.get("is_unsynced") for row in rows)
    if options.rank == 0 and is_unsynced and len(savers) < (record.world_size or 0):
        logger.warning(
            "step %d was saved under DDP's no_sync, and has the gradients of only the ranks that "
            "save, so the next update lacks the others. To keep them, leave out ranks=",
            found.step,
        )
    return functools.partial(_put, live, rows)


def _entries(record: Record | None) -> dict[str, Entry]:
    """The saved entries, with markers for their tensors."""
    saved = _markers.children(record.gradients if record else None) or {}
    return {name: _entry(_markers.children(entry)) for name, entry in saved.items()}


def _entry(members: dict[str, Any] | None) -> Entry:
    if members is None:
        return {"is_zero": True}
    return {k: v if k in _TENSORS else without_tensors(v, ()) for k, v in members.items()}


def _fits(entry: Entry, one: Named, *, is_resized: bool) -> bool:
    if "is_lost" in entry or tuple(entry.get("shape", one.param.shape)) != one.param.shape:
        return False
    if "local" not in entry:
        return True
    is_dtensor = hasattr(one.param, "placements")
    if "partial" in entry:  # Its ranks have different parts, so no mean applies.
        return is_dtensor and not is_resized
    return one.managed is not None or not is_dtensor


def shares(saved: int, rank: int, world_size: int) -> dict[int, float]:
    """The weights with which a rank averages the gradients of `saved` ranks. Each saved rank gets
    the same weight in all, so the job reads each gradient about once, and keeps their mean.
    """
    start, end = rank * saved, (rank + 1) * saved
    overlaps = (min(end, (n + 1) * world_size) - max(start, n * world_size) for n in range(saved))
    return {number: size / saved for number, size in enumerate(overlaps) if size > 0}


def _read_sharded(found: Found, entry: Entry, param: Any) -> Any:
    torch = sys.modules["torch"]
    gradient, shape = _sharded.empty_like(param, getattr(torch, entry["dtype"])), tuple(param.shape)
    layout = _sharded.layout_of(gradient)
    for box in layout.boxes if layout else [_sharded.Box((0,) * len(shape), gradient, ())]:
        memory = torch.empty(box.local.shape, dtype=gradient.dtype, device="cpu")
        part = Part(entry["sharded"].name, shape, box.offset, tuple(memory.shape), None)
        found.read([[(part, memory)]])
        box.local.copy_(memory)
    return gradient


def _put(live: Gradients, rows: list[_Saved]) -> None:
    """Gradients from before the restore, as from a warm-up, are no part of the saved step."""
    for params in live.changed():
        for param in params:
            param.grad.detach().zero_()
    stale = _fsdp2.unreduced(live.sharded)
    for key, one in _fsdp2.managed(live.sharded).items() if stale else ():
        if key in stale:
            _fsdp2.set_unreduced(one, None)
    _fsdp2.gather_once(live.sharded, [row.named.managed for row in rows if "local" in row.entry])
    unsynced = (row for row in rows if row.entry.get("is_unsynced") and row.local is not None)
    _ddp.resume_unsynced({id(row.named.param) for row in unsynced})
    _give(live, rows)
    if waiting := [row for row in rows if row.entry.get("is_waiting")]:
        live.put_again = functools.partial(_put_again, live, waiting)


def _put_again(live: Gradients, rows: list[_Saved]) -> None:
    """Undoes a `zero_grad` that only the restart has caused. It is for gradients whose optimizer
    has not stepped in the saved step, unless a loss scale has made it skip that step.
    """
    saved = (one for row in rows for one in (row.sharded, row.local) if one is not None)
    parts = (one.coalesce().values() if one.is_sparse else _tensors.local(one) for one in saved)
    now = (row.named.param.grad for row in rows)
    if are_zero(one for one in now if one is not None) and all(p.isfinite().all() for p in parts):
        _give(live, rows)


def _give(live: Gradients, rows: list[_Saved]) -> None:
    for (_, param, managed), entry, sharded, local in rows:
        if sharded is not None:
            _set(param, sharded.clone())
        if local is not None and managed is not None:
            _fsdp2.set_unreduced(managed, _like(_fsdp2.unsharded(managed), local, entry))
        elif local is not None:
            own = _like(param, local, entry)
            _set(param, own if sharded is None else sharded + own)
        elif "is_zero" in entry:
            _set(param, sys.modules["torch"].zeros_like(param))
            live.note_used([param])


def _like(param: Any, local: Any, entry: Entry) -> Any:
    """A saved gradient on the device of `param`, and in its layout."""
    if "partial" not in entry:
        if local.is_sparse:
            return local.to(param.device, copy=True)
        return _sharded.empty_like(param, local.dtype).copy_(local)
    tensor = sys.modules["torch"].distributed.tensor
    pairs = zip(entry["partial"], param.placements, strict=True)
    placements = [tensor.Partial(how) if how else own for how, own in pairs]
    form = {"shape": param.shape, "stride": param.stride()}
    local = local.clone()
    return tensor.DTensor.from_local(local, param.device_mesh, placements, run_check=False, **form)


def _set(param: Any, gradient: Any) -> None:
    own = param.grad
    if own is None or own.is_sparse or gradient.is_sparse or hasattr(own, "placements"):
        param.grad = gradient.to(getattr(param, "grad_dtype", None) or param.dtype)
    else:
        own.detach().copy_(gradient)
