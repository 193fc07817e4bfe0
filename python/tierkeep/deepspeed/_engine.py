"""`CheckpointEngine`, with which DeepSpeed saves and loads, and the functions `attach` and
`resume` that a script calls.
"""

from __future__ import annotations

import functools
import logging
import os
import re
from collections.abc import Callable, Collection
from typing import Any

import torch
from deepspeed.runtime.checkpoint_engine import TorchCheckpointEngine
from deepspeed.runtime.checkpoint_engine.checkpoint_engine import CheckpointCommitInfo
from deepspeed.runtime.checkpoint_engine.checkpoint_engine import (
    CheckpointEngine as _CheckpointEngine,
)

from tierkeep._base._facts import NAMED, StepInfo
from tierkeep._base.settings import _ignored
from tierkeep._base.settings._retention import keeping
from tierkeep._cluster.ranks.group import of_first_rank
from tierkeep._job import placeholders
from tierkeep._job.checkpointer import Checkpointer, Level
from tierkeep._job.storage import OpenRun
from tierkeep._run._load import open_reader
from tierkeep._tierkeep import parse_address
from tierkeep.deepspeed import _files, _values
from tierkeep.deepspeed._compat import check_engine, committed_tag, read_with
from tierkeep.deepspeed._reading import OWN, CheckpointShards, tag_of
from tierkeep.deepspeed._repartition import Repartition, repartition
from tierkeep.errors import CheckpointNotFoundError, InvalidError

logger = logging.getLogger("tierkeep")


def attach(
    engine: Any, destination: str | os.PathLike[str], *, own: Any = None, **options: Any
) -> CheckpointEngine:
    """Makes `engine.save_checkpoint` save to the run at `destination`. Call it on all ranks.

    The step of each checkpoint is `engine.global_steps`, regardless of the tag that you pass to
    `save_checkpoint`.

    Args:
        engine: The engine that `deepspeed.initialize` has returned.
        destination: The run's directory or bucket URL, as for `tierkeep.Checkpointer`. It may be
            the same directory that you pass to `save_checkpoint`.
        own: State that differs between ranks and that DeepSpeed does not save, such as RNG states.
            See `CheckpointEngine`.
        options: Other keyword arguments are passed to `CheckpointEngine`.

    Raises:
        InvalidError: The DeepSpeed config has one of two settings that do not work with tierkeep.
            The first is a `writer` in the section `checkpoint`, which selects another way to write
            checkpoints. The second is offloading the optimizer's state to NVMe, because DeepSpeed
            copies the offloaded files itself, and tierkeep never gets them.
    """
    check_engine(engine)
    before = engine.checkpoint_engine
    if isinstance(before, CheckpointEngine):
        before.cleanup()
    elif type(before) is not TorchCheckpointEngine:
        raise InvalidError(
            f"the DeepSpeed config asks for {type(before).__name__}: leave its `checkpoint` writer "
            "out, because tierkeep itself writes in the background"
        )
    if engine.zero_nvme_offload_optimizer():
        raise InvalidError(
            "tierkeep cannot save offload_optimizer on nvme, because DeepSpeed copies these files "
            'without its checkpoint engine: use "device": "cpu" in offload_optimizer'
        )
    ours = CheckpointEngine(destination, own=own, step=lambda: engine.global_steps, **options)
    ours.attach_to(engine)
    return ours


def resume(
    engine: Any,
    load_dir: str | os.PathLike[str],
    tag: str | None = None,
    *,
    accept_older: bool | None = None,
    **how: Any,
) -> tuple[str | None, Any]:
    """Loads the newest complete checkpoint with `engine.load_checkpoint`, and then restores the
    per-rank state that you passed to `attach` as `own`. Call it on all ranks.

    DeepSpeed normally finds its newest checkpoint through files in `load_dir`, such as `latest`.
    This function asks tierkeep instead, so it works even if the node has lost that directory. One
    rank on each node recreates the files that DeepSpeed looks for, while the other ranks wait at a
    barrier.

    The job may have more or fewer ranks than the job that saved the checkpoint. tierkeep then
    reshards ZeRO's partitions, at any ZeRO stage.

    If the job has more ranks than before, the checkpoint has no per-rank state (`own`) for the
    added ranks. They get a copy of the last saved rank's state. tierkeep adjusts any `tierkeep.Rng`
    and data loaders in that copy, as `Checkpointer.restore` does, so that each added rank draws
    different random numbers, for example.

    Args:
        engine: An engine that you have passed to `attach`.
        load_dir: The directory that you pass to `save_checkpoint`.
        tag: Load the checkpoint with this tag instead of the newest one. The newer checkpoints are
            then abandoned, so later starts do not resume from them.
        accept_older: Whether to fall back to an older step if a newer one cannot be reached, as for
            `tierkeep.Checkpointer.restore`.
        how: Other keyword arguments are passed to `load_checkpoint`, as in
            `load_optimizer_states=False`.

    Returns:
        The pair `(path, client_state)`, as `load_checkpoint` returns it. If the run has no
        checkpoint, the result is `(None, None)`.

    Raises (each of these leaves the engine unchanged):
        CheckpointNotFoundError: No complete checkpoint has this tag.
        InvalidError: The number of ranks has changed, and the state cannot be resharded. This is
            the case if the model has mixture-of-experts layers. It is also the case if the
            optimizer's state does not have one value for each element of a parameter, as with 8-bit
            optimizers.
        UnavailableError: A tier that may have a newer checkpoint does not answer.
    """
    ours = engine.checkpoint_engine
    if not isinstance(ours, CheckpointEngine):
        raise InvalidError("call tierkeep.deepspeed.attach(engine, ...) first")
    tag = ours.begin(os.fspath(load_dir), tag, accept_older=accept_older)
    if tag is None:
        return None, None
    if not how.get("load_module_only"):
        ours.repartition()
    path, client_state = engine.load_checkpoint(os.fspath(load_dir), tag, **how)
    ours.restore_own()
    return path, client_state


class CheckpointEngine(_CheckpointEngine):  # type: ignore[misc]
    """The object through which a DeepSpeed engine saves to a tierkeep run, and loads from it.
    `attach` creates one and installs it in your engine.

    `save_checkpoint` returns once the data of all ranks has reached the tier that `level` names,
    which is RAM by default. DeepSpeed updates its file `latest` only after that, so this file
    always names a complete checkpoint. If the save fails, all ranks raise an error. If that
    checkpoint is then lost with its machine, `load_checkpoint` logs a warning, and loads the newest
    one that is left.

    With this integration, each step has one checkpoint and one tag. If you save a step again under
    the same tag, the first checkpoint stays as it is. Saving the step under another tag is an
    error.

    A load needs spare CPU memory, because tierkeep reads the data into new tensors, from which
    DeepSpeed copies it into the model and the optimizer. tierkeep verifies every byte, and any rank
    can load data that another rank has saved.

    The checkpoints of all tags stay, as they do without tierkeep, unless you pass `keep_last`.

    If the checkpoint contains objects that must be unpickled, list their types in the option
    `allow_pickle`. tierkeep unpickles no other types.

    Args:
        destination: The run's directory or bucket URL, as for `tierkeep.Checkpointer`.
        own: State that differs between ranks, such as RNG states, the position in the data, and
            BatchNorm's running statistics. Pass it as you would pass a state to
            `Checkpointer.save`, for example as a dict. Unless you use ZeRO 3, DeepSpeed saves
            module buffers and `client_state` only from the first data-parallel rank, so the other
            ranks' values would be lost without this argument.
        step: A function that returns the number of completed training steps. `attach` passes one
            that returns `engine.global_steps`. Without a function, the step is the number at the
            end of DeepSpeed's tag.
        level: The tier that a save waits for: `"ram"`, `"peer"` (another node's RAM), `"disk"` or
            `"object"` (the bucket).
        timeout_s: The longest time that a save waits for that tier, in seconds.
        options: Other keyword arguments are passed to `tierkeep.Checkpointer`. If you use
            `keep_best`, put the metric's value into the `client_state` that you pass to
            `save_checkpoint`, and set `metric` to its key.

    Raises:
        InvalidError: You have passed `busy="skip"`. No save may be skipped, because DeepSpeed's
            file `latest` would then name a step that was not saved.
    """

    def __init__(
        self,
        destination: str | os.PathLike[str],
        *,
        own: Any = None,
        step: Callable[[], int] | None = None,
        level: Level = "ram",
        timeout_s: float = 1800.0,
        **options: Any,
    ) -> None:
        super().__init__()
        if options.setdefault("busy", "wait") != "wait":
            raise InvalidError(
                'leave out busy="skip": DeepSpeed names each save in `latest`, so none can be '
                "skipped"
            )
        self.name = "tierkeep"
        self.ckpt = Checkpointer(destination, **keeping(None, options))
        ignored = _ignored.STORAGE | _ignored.OVERLAP | _ignored.MODEL
        del ignored["stop_signals"]  # The script may call `ckpt.stop_requested`.
        _ignored.warn("DeepSpeed", self.ckpt.rank, options, ignored)
        self._run = parse_address(destination)
        self._known = OpenRun(self._run, self.ckpt)
        self._own = own
        self._step = step
        self._level = level
        self._timeout_s = timeout_s
        self._storage_options = options.get("storage_options")
        #: Between `create` and `commit`: the directory of the tag, and the files that were saved
        #: there. `_files` is None until DeepSpeed has shown that it saves a checkpoint.
        self._directory = ""
        self._files: dict[str, Any] | None = None
        #: (step, tag) of the newest complete save.
        self._saved: tuple[int, str] | None = None
        #: (step, tag) of the checkpoint that this process has loaded last from the run.
        self._loaded: tuple[int, str] | None = None
        self._reading: CheckpointShards | None = None
        #: Maps the lost steps that DeepSpeed's directories name to the steps that stand for them.
        self._stand_ins: dict[_files.Place, _files.Place] = {}
        #: The DeepSpeed engine that `attach` was given.
        self._engine: Any = None
        #: `_cut` has the checkpoint that is read, and how its files are made for another number of
        #: ranks. `_made` has the files that were made in advance.
        self._cut: tuple[CheckpointShards | None, Repartition | None] = (None, None)
        self._made: dict[str, Any] = {}
        self._glance: tuple[str, Any] | None = None

    def attach_to(self, engine: Any) -> None:
        """Becomes the checkpoint engine of `engine`. `attach` calls this."""
        self._engine, engine.checkpoint_engine = engine, self
        read_with(engine, self._load_as_saved)

    # -- saving ------------------------------------------------------------------------------

    def create(self, info: CheckpointCommitInfo) -> None:
        """Called before DeepSpeed saves a checkpoint, or only weights for other programs."""
        self._directory = os.path.join(info.save_dir, info.tag)
        self._files = self._reading = self._glance = None
        self._stand_ins = {}

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Creates the directory of the tag. All ranks call this, also those
        without anything to save.
        """
        os.makedirs(path, exist_ok=exist_ok)
        if _same(path, self._directory) and self._files is None:
            self._files = {}

    def save(self, state_dict: Any, path: str) -> None:
        """Notes a file to save. `commit` copies its data."""
        directory, name = os.path.split(path)
        if not _same(directory, self._directory):
            # From `save_16bit_model`, for other programs: write a torch file.
            torch.save(state_dict, path)
            return
        if self._files is None:
            self._files = {}
        self._files[name] = state_dict

    def commit(self, info: CheckpointCommitInfo) -> bool:
        """Copies the noted files into RAM, and waits until the checkpoint of all
        ranks has reached `level`.
        """
        files, self._files = self._files, None
        if files is None:
            return True
        tag = committed_tag(info)
        step = self._step() if self._step is not None else _number(tag)
        self._go_on(step)
        if self._saved == (step, tag):
            logger.info("%s was saved at this step before: tierkeep keeps it as it is", tag)
            return True
        if self._saved is not None and step <= self._saved[0]:
            raise InvalidError(
                f"{tag} is at step {step}, but {self._saved[1]} was saved at step "
                f"{self._saved[0]}: steps must rise, and each step has one tag. tierkeep never "
                "overwrites a checkpoint"
            )
        tree = {name: _values.plain(state) for name, state in files.items()}
        if self._own is not None:
            tree[OWN] = self._own
        metric = self.ckpt.settings["metric"]  # The model's file has the keys of `client_state`.
        dicts = (state for state in files.values() if metric and isinstance(state, dict))
        metrics = next(({metric: state[metric]} for state in dicts if metric in state), None)
        save = self.ckpt.save(step, tree, metrics=metrics, tags=[tag, NAMED])
        save.wait(self._level, self._timeout_s)
        self._saved = (step, tag)
        place = _files.Place(self._run, step) if _is_first_here() else None
        _files.lay(self._directory, place, dict.fromkeys(files, self.ckpt.rank))
        return True

    def preserves_storage_sharing(self) -> bool:
        """False, because only the elements of a view are copied: DeepSpeed need not
        clone it first.
        """
        return False

    def cleanup(self) -> None:
        """Waits until the newest checkpoint has reached its tiers, and releases the rank. The end
        of the process does this too.
        """
        self.ckpt.close()

    # -- loading -----------------------------------------------------------------------------

    def tags(self) -> dict[str, int]:
        """The tags of all checkpoints that are complete, with their steps, oldest first."""
        reader = self._known.reader()
        tags = {}
        for info in self._known.lineage():
            try:
                found = reader.choose_for(self.ckpt.rank, info.step, info.attempt)
            except CheckpointNotFoundError:
                continue  # Retention has deleted the checkpoint since it was listed.
            tags[tag_of(found)] = found.step
        return tags

    def begin(
        self, load_dir: str, tag: str | None = None, *, accept_older: bool | None = None
    ) -> str | None:
        """Decides with the other ranks which checkpoint the job resumes from, and writes the files
        that DeepSpeed looks for into `load_dir`. Returns the tag for `load_checkpoint`; None if
        there is no checkpoint. `resume` calls this.
        """
        step = None
        if tag is not None:
            known = self.tags()
            if tag not in known:
                has = ", ".join(known) or "none"
                raise CheckpointNotFoundError(
                    f"{self._run} has no complete {tag} (complete: {has})"
                )
            newest = max(known.values())
            step = None if known[tag] == newest else known[tag]
        self._glance = None
        found = self._known.find(step, rollback=step is not None, accept_older=accept_older)
        if found is None:
            return None
        self._reading = CheckpointShards(self._run, found, self._known.reader())
        tag = tag_of(found)
        self._saved = (found.step, tag)
        self._loaded = None
        try:
            if _is_first_here():
                place = _files.Place(self._run, found.step)
                repartitioned, names = self._repartition(self._reading), self._reading.names()
                names = names if repartitioned is None else repartitioned.names(names)
                _files.lay(os.path.join(load_dir, tag), place, names)
                _files.name_latest(load_dir, tag)
        finally:
            if self.ckpt.world_size > 1:
                of_first_rank("deepspeed")  # Waits until each node has its files.
        return tag

    def load(self, path: str, map_location: Any = None) -> Any:
        """The dict that was saved under `path`, on the CPU, where DeepSpeed always wants it."""
        if self._glance is not None and self._glance[0] == path:
            # DeepSpeed loads the file of a model, reads one number, and loads the file again.
            value, self._glance = self._glance[1], None
            return value
        directory, name = os.path.split(path)
        reading = self._open(directory)
        if (repartitioned := self._repartition(reading)) is None:
            value = self._read(reading, name, hint=_files.rank_of(path))
        else:
            if name.endswith("model_states.pt"):  # DeepSpeed looks for the other files after this.
                _files.lay(directory, None, repartitioned.names(reading.names()))
            value = self._made.pop(name) if name in self._made else repartitioned.load(name)
        self._glance = (path, value) if name.endswith("model_states.pt") else None
        return value

    def restore_own(self) -> None:
        """Restores each rank's `own` state from the checkpoint that was loaded last."""
        if self._own is None:
            return
        if self._reading is None:
            raise InvalidError("call load_checkpoint before restore_own")
        self._known.fill_part(self._reading.found, {OWN: self._own}, [OWN])

    def repartition(self) -> None:
        """If the checkpoint has another number of ranks, makes this rank's optimizer
        file in advance, or raises why this is impossible. `resume` calls this before
        DeepSpeed changes anything.
        """
        reading = self._reading
        repartitioned = None if reading is None else self._repartition(reading)
        if reading is not None and repartitioned is not None:
            name = repartitioned.optimizer_file(reading.names())
            self._made = {} if name is None else {name: repartitioned.load(name)}

    # -- helpers -----------------------------------------------------------------------------

    def _load_as_saved(self, path: str) -> Any:
        """As `load`, but the partitions stay those of the ranks that saved them."""
        directory, name = os.path.split(path)
        return self._read(self._open(directory), name, hint=_files.rank_of(path))

    def _repartition(self, reading: CheckpointShards) -> Repartition | None:
        if self._engine is None:
            return None
        if self._cut[0] is not reading:
            read = functools.partial(self._read, reading)
            self._cut = (reading, repartition(self._engine, reading.own_names(), read))
            self._made = {}
        return self._cut[1]

    def _read(
        self,
        reading: CheckpointShards,
        name: str,
        keys: Collection[str] = (),
        hint: int | None = None,
    ) -> Any:
        return reading.load(
            name, hint, self._known.allow_pickle, self.ckpt.settings["threads"], keys
        )

    def _open(self, directory: str) -> CheckpointShards:
        """Opens the checkpoint that a tag's directory names, and notes that the job resumes it."""
        place = _files.place(directory)
        place = self._stand_ins.get(place, place)
        known = self._reading
        ours = _same(place.run, self._run)
        if known is None or known.found.step != place.step or not _same(known.run, place.run):
            if ours:
                reader = self._known.reader()
            else:
                reader = open_reader(place.run, self._known.ram_dir, self._storage_options)
            try:
                found = reader.choose_for(self.ckpt.rank, place.step)
            except CheckpointNotFoundError as error:
                older = self._stand_in(directory, place.step) if ours else None
                if older is None:
                    raise CheckpointNotFoundError(
                        f"{place.run} has no complete step {place.step}, though DeepSpeed's "
                        "directory names it: tierkeep.deepspeed.resume loads the newest complete "
                        "checkpoint"
                    ) from error
                if self.ckpt.rank == 0:
                    placeholders.warn_of_loss(directory, place.step, older.step)
                self._stand_ins[place] = place._replace(step=older.step)
                found = reader.choose_for(self.ckpt.rank, older.step)
            known = self._reading = CheckpointShards(place.run, found, reader)
        if ours:
            at = (known.found.step, tag_of(known.found))
            self._loaded = None if at == self._saved else at
        return known

    def _stand_in(self, directory: str, lost: int) -> StepInfo | None:
        """Any checkpoint may stand for `latest`, but only one with the same tag for another tag."""
        steps = self._known.lineage()
        if any(info.step > lost for info in steps):
            return None  # The step was deleted on purpose.
        tag = None if _files.is_latest(directory) else os.path.basename(directory)
        return placeholders.stand_in(steps, lost, tag)

    def _go_on(self, step: int) -> None:
        """Begins the attempt that saves `step`, if no attempt is running. If a checkpoint was
        loaded since the last save, goes back to it and abandons newer ones.
        """
        loaded, self._loaded = self._loaded, None
        if loaded is None:
            if not self._known.has_begun:
                self._known.make_room(step, None)
            return
        back = self._known.has_begun or loaded[0] != self.ckpt.latest_step()
        if back:
            logger.warning("%s resumes from %s and abandons newer steps", self._run, loaded[1])
        self._known.find(loaded[0] if back else None, rollback=back)
        self._saved = loaded


def _number(tag: str) -> int:
    """The number at the end of a tag."""
    numbered = re.search(r"([0-9]{1,18})$", tag)
    if numbered is None:
        raise InvalidError(
            f"{tag!r} has no number at its end, so its step is unknown: use "
            "tierkeep.deepspeed.attach, which takes the step from the engine"
        )
    return int(numbered[1])


def _same(path: str, other: str) -> bool:
    return path == other or os.path.realpath(path) == os.path.realpath(other)


def _is_first_here() -> bool:
    """Whether this rank writes the files that its whole node needs."""
    return os.environ.get("LOCAL_RANK", "0") == "0"
