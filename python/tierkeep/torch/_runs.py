"""The open handles of this process on runs, for adapters whose host names a path for each save.

torch's tools name each checkpoint (`/ckpt/gpt/step-100`), and make a new writer for each. A run has
one handle, which stays open from save to save.
"""

from __future__ import annotations

import dataclasses
import logging
import sys
from collections.abc import Iterable
from typing import Any

from tierkeep._base.settings import _ignored
from tierkeep._base.settings._address import run_key
from tierkeep._base.settings._versions import expect_names
from tierkeep._cluster.nodes import reading
from tierkeep._job.checkpointer import Checkpointer, driver
from tierkeep._run._saves import most_durable
from tierkeep._tierkeep import Save
from tierkeep.errors import InvalidError
from tierkeep.torch._staged import LastWrite

logger = logging.getLogger("tierkeep")


def save_id(step: int, attempt: int | None) -> str:
    """The id of a save in torch's metadata. It is the same on all ranks and for readers."""
    return f"step {step} of attempt {attempt}"


@dataclasses.dataclass(slots=True)
class Open:
    """The handle of this process on a run."""

    ckpt: Checkpointer
    #: (rank, world size, options). If a caller has others, the handle is replaced.
    who: tuple[int, int, tuple[tuple[str, str], ...]]
    #: The id of the start of the job that the handle belongs to. It is the same on all ranks.
    start: str | None
    #: The items of the last save, by which the next one may be staged.
    kept: LastWrite | None = None


_open: dict[str, Open] = {}

#: Maps each run to the steps that this process has loaded or saved, without abandoned ones.
_seen: dict[str, set[int]] = {}

#: The runs that this process has saved through torch's background process.
_delegated: set[str] = set()


def delegate(run: str) -> None:
    """Lets torch's background process take this rank of the run."""
    known = opened(run)
    if known is not None:
        known.ckpt.close()
    reading.settle(run)
    _delegated.add(run_key(run))
    _seen.pop(
        run_key(run), None
    )  # The other process saves newer steps, which must not be abandoned.


def was_delegated(run: str) -> bool:
    """Whether torch's background process has ever saved this run for this process."""
    return run_key(run) in _delegated


def _take_back(run: str) -> None:
    """Ends torch's background process if it has this rank, because this process saves now.
    torchtitan saves its last step so. torch starts another process for the next `async_save`.
    """
    executor = sys.modules.get("torch.distributed.checkpoint._async_process_executor")
    if was_delegated(run) and executor is not None:
        effect = "its background process keeps this rank, and this save may fail"
        expect_names("torch", executor, "_CHECKPOINT_PROCESS", effect=effect)
        vars(executor)["_CHECKPOINT_PROCESS"] = None  # Its destructor waits for the end.


def note(run: str, steps: Iterable[int]) -> None:
    """Notes steps that this process has loaded or saved."""
    _seen.setdefault(run_key(run), set()).update(steps)


def seen(run: str) -> frozenset[int]:
    """The steps of the run that were noted."""
    return frozenset(_seen.get(run_key(run), ()))


def newest_seen(run: str, step: int) -> int | None:
    """The newest noted step before `step`. Later ones do not count, because a script may have
    loaded them only to look at them.
    """
    return max((known for known in seen(run) if known < step), default=None)


def opened(run: str) -> Open | None:
    """The handle of this process on `run`, if there is one."""
    known = _open.get(run_key(run))
    usable = known is not None and driver(known.ckpt).is_usable
    return known if usable else None


def handle(
    run: str,
    rank: int,
    world: int,
    start: str | None,
    options: dict[str, Any],
    *,
    explicit: bool,
    adapter: str = "DCP",
) -> Open:
    """The handle of this process on the run; opened if there is none. `explicit`: the coordinator
    has sent `start`, so a handle of another start is replaced.
    """
    who = (rank, world, tuple(sorted((name, repr(value)) for name, value in options.items())))
    known = opened(run)
    if known is not None:
        if known.who == who and (known.start == start or not explicit):
            return known
        known.ckpt.close()
    _take_back(run)
    reading.settle(run)
    ckpt = Checkpointer(run, rank=rank, world_size=world, attempt_id=start, **options)
    driver(ckpt).missing.close()
    ignored = _ignored.STORAGE | _ignored.METRICS | _ignored.OVERLAP
    if adapter != "DCP":
        ignored |= _ignored.MODEL | _ignored.SKIPS
    _ignored.warn(adapter, rank, options, ignored)
    _open[run_key(run)] = Open(ckpt, who, start)
    return _open[run_key(run)]


def begin(ckpt: Checkpointer, run: str, step: int, before: int | None) -> None:
    """Begins the attempt that saves `step`, if no attempt is running. It resumes from `before`,
    else from the newest checkpoint before `step`, because torch's tools do not say where a job goes
    on. Newer checkpoints are abandoned, and stay until `tierkeep gc --abandoned`.

    The ranks decide together which checkpoint is the newest, because this node's directory may lack
    it. Every rank must begin the same number of attempts. Otherwise one rank would go on in an
    attempt that the others have left.

    Args:
        before: a step, the same on all ranks; None if it is unknown.

    Raises:
        InvalidError: all checkpoints are newer than `step`. Only `fresh=True` may abandon
            every checkpoint of a run.
    """
    if driver(ckpt).has_begun:
        return
    found = driver(ckpt).find()
    if found is None:
        return
    if found.step == step:
        _replace(ckpt, run, step, before)
        return
    if before is None:
        before = found.step if found.step < step else driver(ckpt).kept_before(step)
    if before is None:
        raise InvalidError(
            f"step {step} comes before all checkpoints of {run} (the newest is {found.step}): "
            "for a new run, use another path; to start over, remove the run with `tierkeep rm`"
        )
    if before != found.step:
        logger.warning("%s resumes from step %s and abandons newer steps", run, before)
        driver(ckpt).find(before, rollback=True)
    _forget_after(run, before)


def make_room(
    ckpt: Checkpointer, run: str, step: int, before: int | None, *, overwrite: bool = True
) -> None:
    """Gets the run ready for a save of `step`. If that is the newest step already, a new attempt
    replaces it.

    Args:
        before: as in `begin`.

    Raises:
        InvalidError: this process has saved a newer step, or `overwrite` forbids to replace.
    """
    check_order(ckpt, run, step)
    if not overwrite and _has(ckpt, step):
        raise InvalidError(
            f"step {step} of {run} was saved before: give this save a higher step, or use "
            "overwrite=True to replace the step"
        )
    if not driver(ckpt).has_begun:
        begin(ckpt, run, step, before)
    elif step == driver(ckpt).newest_step:
        _replace(ckpt, run, step, None)


def _replace(ckpt: Checkpointer, run: str, step: int, before: int | None) -> None:
    """Begins an attempt that saves `step` again. The old checkpoint counts until the new one is
    complete, and then stays until `tierkeep gc --abandoned`.
    """
    if before is None:
        logger.info("%s replaces step %s, because it is saved again", run, step)
    else:
        logger.warning("%s resumes from step %s and abandons newer steps", run, before)
    driver(ckpt).replace(step, before)
    _forget_after(run, driver(ckpt).newest_step)


def _forget_after(run: str, step: int) -> None:
    _seen[run_key(run)] = {known for known in seen(run) if known <= step}


def default_level(save: Save) -> str:
    """The tier that a host's save waits for. `disk_every` may leave a step in RAM."""
    return "disk" if save.is_due_for_disk else most_durable(save)


def next_step(ckpt: Checkpointer, requested: int | None = None) -> int:
    """The step after the newest one, for a path that names no step. `requested` is the step that
    the coordinator has sent. It may be from an earlier save, because torch keeps plans. Then each
    rank counts on by itself, and all get the same number.
    """
    if requested is not None and requested > driver(ckpt).newest_step:
        return requested
    newest = 0 if driver(ckpt).has_begun else ckpt.latest_step()
    return max(newest or 0, driver(ckpt).newest_step) + 1


def check_order(ckpt: Checkpointer, run: str, step: int) -> None:
    """Raises if this handle has a newer step than `step`."""
    if step < (newest := driver(ckpt).newest_step):
        raise InvalidError(
            f"step {step} of {run} was saved before, or comes too late (the newest is "
            f"{newest}): only the newest step can be replaced, so save a higher step"
        )


def _has(ckpt: Checkpointer, step: int) -> bool:
    return any(info.step == step and info.complete for info in ckpt.steps() if info.in_lineage)


def close_all() -> None:
    """Closes the handles of this process."""
    for key, known in list(_open.items()):
        del _open[key]
        known.ckpt.close()
