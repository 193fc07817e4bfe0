"""What reads a run without a `Checkpointer`: `load`, `steps` and `latest_step`."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterable, Mapping
from typing import Any

from tierkeep._base._facts import StepInfo
from tierkeep._base.settings._address import anywhere
from tierkeep._base.settings._checks import count, names
from tierkeep._restore._builder import Builder, collector_paused
from tierkeep._restore._saved_shards import SavedShards
from tierkeep._run.checks.other_tools import warn_of_other_tools
from tierkeep._state import _encoded, _markers
from tierkeep._state._paths import Include, Keys
from tierkeep._state._script import split_record
from tierkeep._state._types import MISSING
from tierkeep._tierkeep import Gathered, Reader, split_path
from tierkeep.errors import CheckpointNotFoundError, CorruptError, UnavailableError

logger = logging.getLogger("tierkeep")

# How often `load` starts again if a live job deletes the newest checkpoint while `load` reads it.
_TRIES = 20


def load(
    destination: str | os.PathLike[str],
    step: int | None = None,
    *,
    attempt: int | None = None,
    include: Iterable[str] | None = None,
    rank: int | None = None,
    ram_dir: str | os.PathLike[str] | None = None,
    allow_pickle: Iterable[str | type] = (),
    threads: int | None = None,
    storage_options: Mapping[str, str] | None = None,
) -> Any:
    """Reads a checkpoint into newly allocated CPU memory, and returns the saved state.

    `load` takes no lock and writes nothing, so you can call it while the job is running.

    An object, such as a model, is returned as the dict that its `state_dict()` gave. Tensors are
    returned as torch tensors or numpy arrays, depending on which of the two was saved. If torch is
    not installed, all tensors are returned as numpy arrays, provided that numpy has their dtype.

    If several ranks saved the checkpoint, `load` merges their parts and returns unsharded tensors.
    The result includes the keys that only some ranks have saved, such as the layers of one pipeline
    stage.

    If several ranks have saved different values under the same key, as with an RNG state, you get
    the value of the lowest-numbered of these ranks. A warning lists the paths of such values.

    Args:
        destination: The run's directory, or its bucket URL, such as `s3://bucket/root/run`. A URL
            may also begin with `gs://` or `az://`, or with `file://` for a shared directory.
        step: The step to read. By default, `load` reads the newest complete checkpoint.
        attempt: The number of the start (launch) of the job whose checkpoint you want, if several
            starts have saved the same step, as happens after a rollback. `tierkeep.steps` lists the
            `attempt` of each checkpoint.
        include: Read only the values whose paths match one of these glob patterns, as in
            `["model/*"]`. If only some items of a saved list or tuple match, the other items are
            returned as None.
        rank: Return only the state that the rank with this number would restore, instead of merging
            the states of all ranks.
        ram_dir: The directory of the checkpoints in RAM, as for `Checkpointer`.
        allow_pickle: The types that tierkeep may unpickle, each as a class or as `"module:Name"`.
        threads: The number of threads that copy the data. By default, it depends on the size of the
            data and on the number of cores.
        storage_options: Settings for the connection to the bucket, as in
            `{"aws_endpoint": "http://host:9000"}`. The keys are those of the Rust library
            `object_store`. They apply in addition to the environment variables `AWS_*`, `GOOGLE_*`
            or `AZURE_*`.

    Raises:
        CheckpointNotFoundError: The run or the step does not exist.
        UnavailableError: The bucket does not answer, or a part of the checkpoint is on a node that
            could not be reached. The error then names any older step that you can read instead.
        CorruptError: No tier has an intact copy of the checkpoint.
        InvalidError: A pattern in `include` matches nothing.
        MismatchError: A sharded tensor cannot be put together, because the slices that the ranks
            have saved do not cover all of it.
    """
    step, attempt = count("step", step), count("attempt", attempt)
    rank, threads = count("rank", rank), count("threads", threads)
    reader = open_reader(destination, ram_dir, storage_options)
    how = (rank, include, frozenset(names(allow_pickle)), threads)
    chosen: list[tuple[int, int]] = []
    for tries_left in reversed(range(_TRIES)):
        try:
            return _with_log(read(reader, (step, attempt), *how, chosen))
        except (CheckpointNotFoundError, CorruptError, UnavailableError) as error:
            # A live job may have replaced the checkpoint with a newer one during the read.
            if step is not None or not tries_left:
                raise
            if not chosen and isinstance(error, UnavailableError):
                raise
            if chosen[-1:] == [now := _newest(reader)]:
                raise
            chosen.append(now)
    raise AssertionError("the last try returns or raises")


def steps(
    destination: str | os.PathLike[str],
    *,
    ram_dir: str | os.PathLike[str] | None = None,
    storage_options: Mapping[str, str] | None = None,
) -> list[StepInfo]:
    """Lists a run's checkpoints, oldest first, including incomplete ones. If the run does not
    exist, the list is empty.

    This function takes no lock and writes nothing. Its arguments mean the same as in `load`.
    """
    try:
        reader = open_reader(destination, ram_dir, storage_options, lists=True)
    except CheckpointNotFoundError:  # A training that starts now has saved nothing yet.
        return []
    return [StepInfo(**row) for row in reader.steps()]


def latest_step(
    destination: str | os.PathLike[str],
    *,
    ram_dir: str | os.PathLike[str] | None = None,
    storage_options: Mapping[str, str] | None = None,
) -> int | None:
    """Returns the step that `load` would read now, or None if the run has no checkpoint.

    A job resumes from that step too, unless only `Checkpointer.close` has stored it, as after a
    `break`.

    This function takes no lock and writes nothing. Its arguments mean the same as in `load`.
    """
    try:
        reader = open_reader(destination, ram_dir, storage_options, lists=True)
    except CheckpointNotFoundError:
        step = None
    else:
        step = reader.latest_step(to_read=True)
    if step is None:
        warn_of_other_tools(os.fsdecode(destination), "latest_step returns None")
    return step


def open_reader(
    destination: str | os.PathLike[str],
    ram_dir: str | os.PathLike[str] | None,
    storage_options: Mapping[str, str] | None,
    lists: bool = False,
) -> Reader:
    """Reads a run without a lock. With `lists`, it is only for listing the steps."""
    return Reader(
        anywhere(destination, storage_options, lists),
        None if ram_dir is None else os.fspath(ram_dir),
        dict(storage_options or {}),
    )


def _newest(reader: Reader) -> tuple[int, int]:
    rows = [(row["step"], row["attempt"]) for row in reader.steps() if row["complete"]]
    return max(rows, default=(0, 0))


@collector_paused()
def read(
    reader: Reader,
    which: tuple[int | None, int | None],
    rank: int | None,
    include: Iterable[str] | None,
    allow_pickle: frozenset[str],
    threads: int | None,
    chosen: list[tuple[int, int]],
) -> Any:
    """Reads one checkpoint. Adds it to `chosen` as soon as it is chosen, so that the caller
    knows it after an exception.
    """
    step, attempt = which
    gathered = Gathered(reader, step, attempt) if rank is None else None
    if gathered is None:
        assert rank is not None
        ((_, found),), _ = reader.choose(step, attempt, [rank])
    else:
        found = gathered.found
    chosen.append((found.step, found.attempt))
    builder = Builder(found, allow_pickle, gathered.others if gathered else None)
    (tree, record), wanted = split_record((gathered or found).tree), Include(include)
    # A fused optimizer needs its moments in the format of their parameters, and does not check it.
    strides = record.strides.items() if record else ()
    builder.strides = {name: steps for name, steps in strides if "/state/" in name}
    if wanted.patterns is not None:
        tree = _prune(tree, (), wanted, builder)
        wanted.check()
    shards = SavedShards(builder)
    builder.unsharded = shards.unsharded
    differing = set(gathered.differences) if gathered else set()
    builder.is_mixed = lambda saved: saved.name[:-1] in differing and shards.is_mixed(saved)
    make = builder.make(tree, ())
    if builder.targets:
        builder.read(threads)
    if gathered is not None and step is None:
        for why in gathered.skipped:
            logger.warning("load read step %d and skipped %s", gathered.found.step, why)
    if gathered is not None and len(gathered.ranks) > 1:
        _report(gathered, wanted, builder)
    return make()


def _with_log(state: Any) -> Any:
    """Makes a list again of the long `log_history` of a Trainer, which is stored as bytes."""
    fields = state
    for key in ("trainer", "state"):
        fields = fields.get(key) if type(fields) is dict else None
    if type(fields) is dict and str(getattr(fields.get("log_history"), "dtype", "")) == "uint8":
        from tierkeep._state._trainer_log import rows_of  # It imports numpy.

        with contextlib.suppress(ValueError):  # Other bytes, of a script's own.
            fields["log_history"] = rows_of(fields["log_history"])
    return state


def _report(gathered: Gathered, wanted: Include, builder: Builder) -> None:
    """Logs one line with the paths of the values that differ between ranks."""
    names = (key if isinstance(key, str) else key.name for key in builder.targets)
    tensors = {name.removesuffix("#") for name in names}
    values = {path for path in gathered.differences if _is_wanted(path, wanted)}
    sentence = gathered.report(values, tensors)
    if sentence is not None:
        step = gathered.found.step
        logger.warning("step %d: %s (load(rank=...) reads one rank's state)", step, sentence)


def _is_wanted(path: str, wanted: Include) -> bool:
    return wanted.covers(tuple(split_path(path)))


def _prune(saved: Any, keys: Keys, wanted: Include, builder: Builder) -> Any:
    """The parts of `saved` that `wanted` matches; MISSING if there are none."""
    if wanted(keys):
        return saved
    if isinstance(saved, _markers.Object):
        return _prune(saved.tree, keys, wanted, builder)
    if isinstance(saved, _markers.Mapping):
        rows = [
            (key, _prune(value, (*keys, key), wanted, builder))
            for key, value in builder.entries(saved, keys)
        ]
        rows = [row for row in rows if row[1] is not MISSING]
        return _markers.Mapping(saved.kind, rows, saved.factory) if rows or not keys else MISSING
    if isinstance(saved, _markers.NamedTuple | _markers.Dataclass) and not _encoded.kind_of(saved):
        fields = {n: _prune(v, (*keys, n), wanted, builder) for n, v in saved.fields.items()}
        if all(v is MISSING for v in fields.values()):
            return MISSING
        fields = {n: None if v is MISSING else v for n, v in fields.items()}
        return type(saved)(saved.type_name, fields)
    if type(saved) in (list, tuple, _markers.Deque):
        items = saved.items if isinstance(saved, _markers.Deque) else saved
        pruned = [_prune(v, (*keys, i), wanted, builder) for i, v in enumerate(items)]
        if all(v is MISSING for v in pruned):
            return MISSING
        pruned = [None if v is MISSING else v for v in pruned]
        if isinstance(saved, _markers.Deque):
            return _markers.Deque(saved.maxlen, pruned)
        return type(saved)(pruned)
    return MISSING
