"""`CheckpointIO`: Lightning saves its checkpoints as steps of a run, not as files."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from typing import Any

import torch

from tierkeep._base._facts import NAMED
from tierkeep._base._notes import add_note
from tierkeep._base.settings._checks import names
from tierkeep._base.settings._retention import keeping
from tierkeep._cluster.nodes.folder import homes
from tierkeep._job import placeholders, storage
from tierkeep._job.checkpointer import Level
from tierkeep._run._load import load, steps
from tierkeep.errors import CheckpointNotFoundError, InvalidError
from tierkeep.lightning import _changes, _host, _markers
from tierkeep.lightning._compat import load_options, module_from
from tierkeep.lightning._hyperparameters import check_complete, with_configs, without_code


class CheckpointIO(_host.CheckpointIO):  # type: ignore[misc]
    """A Lightning plugin that stores the checkpoints of `ModelCheckpoint` and
    `Trainer.save_checkpoint` in a tierkeep run.

        trainer = Trainer(plugins=[tierkeep.lightning.CheckpointIO()], ...)
        trainer.fit(model, ckpt_path="last")

    Each checkpoint is copied to RAM, with checksums and without pickle, and from there to the run's
    other tiers, such as the disk. The `.ckpt` file that Lightning asks for is only a small pointer
    file, which names the run and the step. Because that file exists, versioned names (`-v1`),
    `save_last="link"`, `ckpt_path="last"`, `ckpt_path="best"` and `save_top_k` work as usual. The
    plugin can also load ordinary `.ckpt` files that `torch.save` has written.

    While a pointer file exists, its checkpoint is pinned, which protects the checkpoint from
    deletion. When Lightning removes or overwrites the file, the plugin removes the pin. The
    checkpoint is then deleted, unless it is among the `keep_last` newest ones (1 by default with
    this plugin). If you delete a `.ckpt` file by hand, the pin stays, so remove it with
    `tierkeep pin RUN STEP --remove`.

    A file that Lightning removes stays until a newer checkpoint is in the run's most durable tier,
    and so does the checkpoint of a file that Lightning overwrites. If the machine is lost before
    that, loading the new file logs a warning, and returns the checkpoint that it was to replace, or
    else the run's newest one. The plugin records unfinished changes in a file beside the run,
    `tierkeep.pins` by default, and the next process finishes or undoes them.

    A checkpoint's step number in tierkeep is normally Lightning's `global_step`, but this plugin
    needs a higher number for each save. Lightning may save the same step twice, for example once
    more as `last.ckpt`, or may go back to an earlier step. Such a checkpoint gets the run's newest
    step number plus 1.

    The `Checkpointer` option `busy="skip"` has no effect here, because this plugin never skips a
    save. If you pass that option, you get a warning.

    Only rank 0 saves, so use this plugin under DDP or on a single device. FSDPStrategy,
    ModelParallelStrategy and DeepSpeedStrategy write their checkpoints without calling the plugin.
    For ModelParallelStrategy, use `tierkeep.lightning.CheckpointCallback` instead.

    `LightningModule.load_from_checkpoint` cannot read pointer files, so use
    `tierkeep.lightning.load_from_checkpoint` in its place.

    Args:
        destination: The run's directory or bucket URL. By default, the run is a folder named
            `tierkeep` in the directory that Lightning saves the checkpoint to.
        level: The tier that a save waits for: `"ram"`, `"peer"` (another node's RAM), `"disk"` or
            `"object"` (the bucket). By default, a save waits for the disk. If the step is not
            written to disk, for example because `disk_every` skips it, the save waits for the
            bucket instead. If the step is not uploaded either, the save waits only for RAM.
        timeout_s: The longest time that a save waits for that tier, in seconds.
        options: Other keyword arguments are passed to `tierkeep.Checkpointer`. If a value in
            Lightning's checkpoint needs pickling, list its type in the option `allow_pickle`, or
            else the save fails. If that value is a hyperparameter, the save does not fail, but
            leaves the value out and logs a message. You must then pass the value to
            `load_from_checkpoint`.
    """

    def __init__(
        self,
        destination: str | os.PathLike[str] | None = None,
        *,
        level: Level | None = None,
        timeout_s: float = 1800.0,
        **options: Any,
    ) -> None:
        self._destination = destination
        self._level: Level | None = level
        self._timeout_s = timeout_s
        self._options = options
        self._allow_pickle = frozenset(names(options.get("allow_pickle", ())))
        #: Maps the runs that this plugin has opened to the notes that it has written for them.
        self._used: dict[str, set[str]] = {}
        self._warned: set[str] = set()

    def save_checkpoint(
        self, checkpoint: dict[str, Any], path: str | os.PathLike[str], storage_options: Any = None
    ) -> None:
        """Saves `checkpoint` as the next step, then writes a small file to `path` that names it.

        Raises:
            InvalidError: something in it would need a pickle that `allow_pickle` does not name.
            TierkeepError: the checkpoint did not reach `level`.
        """
        if storage_options is not None:
            raise InvalidError(
                "give storage_options to tierkeep.lightning.CheckpointIO(...) instead"
            )
        run = _markers.run_of(path, self._destination)
        known = self._handle(run)
        if not known.has_begun:
            known.find()
        note = self._note(run, path)
        _changes.undo_lost(known, note)
        step = max(int(checkpoint.get("global_step", 0)), known.newest_step + 1)
        tree = without_code(checkpoint, self._allow_pickle, self._warned)
        save = known.ckpt.save(step, tree, tags=[os.path.basename(os.fspath(path)), NAMED])
        known.durability.follow(save)
        storage.wait(save, self._level, self._timeout_s)
        # If `path` is a link, the checkpoint behind it also has another name, which stays.
        before = None if os.path.islink(path) else _markers.read(path)
        replaces = before is not None and os.path.realpath(before.run) == os.path.realpath(run)
        marker = _markers.Marker(run, step, known.attempt)
        _changes.write(known, note, os.fspath(path), marker, before if replaces else None)
        if before is not None and not replaces:
            self._handle(before.run).ckpt.unpin(before.step)

    def load_checkpoint(
        self,
        path: str | os.PathLike[str],
        map_location: Any = None,
        weights_only: bool | None = None,
    ) -> dict[str, Any]:
        """Reads the checkpoint that `path` names into new memory on the CPU, or on `map_location`.

        tierkeep unpickles only what `allow_pickle` names, and with `weights_only` not even that.

        Raises:
            CheckpointNotFoundError: the checkpoint that `path` names is not where it was.
            FileNotFoundError: there is no such file.
            CorruptError: no tier has a good copy.
        """
        return self._load(path, map_location, weights_only, may_resume=True)

    def _load(
        self,
        path: str | os.PathLike[str],
        map_location: Any,
        weights_only: bool | None,
        *,
        may_resume: bool,
    ) -> dict[str, Any]:
        marker = _markers.read(path)
        if marker is None:
            file = _host.TorchCheckpointIO()
            where = {} if map_location is None else {"map_location": map_location}
            how = load_options(_host.PACKAGE, file, weights_only)
            found: dict[str, Any] = file.load_checkpoint(path, **how, **where)
            return found
        try:
            checkpoint = self._read(marker, weights_only)
        except CheckpointNotFoundError as error:
            at = os.path.realpath(path) if os.path.islink(path) else os.fspath(path)
            older = None
            if _changes.is_unfinished(at, marker):
                known = [
                    info for home, how in self._homes(marker.run) for info in steps(home, **how)
                ]
                older = placeholders.stand_in(known, marker.step, os.path.basename(at))
                if older is None and may_resume:
                    older = placeholders.stand_in(known, marker.step)
            if older is None:
                add_note(
                    error,
                    f"({os.fspath(path)} only names step {marker.step} of {marker.run}: the data "
                    "is in the run, so move or copy both together)",
                )
                raise
            placeholders.warn_of_loss(os.fspath(path), marker.step, older.step)
            checkpoint = self._read(
                marker._replace(step=older.step, attempt=older.attempt), weights_only
            )
        return with_configs(_moved(checkpoint, map_location))

    def _read(self, marker: _markers.Marker, weights_only: bool | None) -> Any:
        for home, how in self._homes(marker.run):
            try:
                return load(
                    home,
                    marker.step,
                    attempt=marker.attempt,
                    threads=self._options.get("threads"),
                    # An empty list would allow the types in TIERKEEP_ALLOW_PICKLE.
                    allow_pickle=[dict] if weights_only else self._allow_pickle,
                    **how,
                )
            except CheckpointNotFoundError as error:
                missing = error
        raise missing

    def _homes(self, run: str) -> list[tuple[str, dict[str, Any]]]:
        ram_dir = self._options.get("ram_dir")
        return [
            (home, {"ram_dir": ram_dir, "storage_options": options})
            for home, options in homes(run, self._options)
        ]

    def remove_checkpoint(self, path: str | os.PathLike[str]) -> None:
        """Removes the file at `path` and unpins its checkpoint, so that retention may delete it.
        If the newest checkpoint is not in the run's most durable tier yet, a later save or
        `teardown` does this.
        """
        # If `path` is a link, the checkpoint still has its own name.
        marker = None if os.path.islink(path) else _markers.read(path)
        if marker is None:
            _host.TorchCheckpointIO().remove_checkpoint(path)
            return
        known = self._handle(marker.run)
        _changes.remove(known, self._note(marker.run, path), os.fspath(path), marker)

    def teardown(self) -> None:
        """Waits until the newest checkpoints are on disk, or in the bucket, and
        closes their runs.
        """
        while self._used:
            run, notes = self._used.popitem()
            known = storage.opened(run)
            if known is None:
                continue
            with contextlib.closing(known.ckpt):
                for note in filter(_markers.read_note, notes):
                    known.wait_before_close(self._timeout_s)
                    _changes.settle(known, note)

    def _handle(self, run: str) -> storage.OpenRun:
        self._used.setdefault(run, set())
        return storage.open_run("CheckpointIO", run, 0, 1, keeping(1, self._options))

    def _note(self, run: str, path: str | os.PathLike[str]) -> str:
        note = _markers.note_of(run, path)
        self._used[run].add(note)
        return note


def load_from_checkpoint(
    cls: Any,
    path: str | os.PathLike[str],
    *,
    strict: bool | None = None,
    io: CheckpointIO | None = None,
    **kwargs: Any,
) -> Any:
    """Does what `cls.load_from_checkpoint(path)` does, for a checkpoint that `CheckpointIO` has
    saved. Lightning's own method cannot load these, because it reads only `torch.save` files.

    Args:
        cls: The class to create, which is a subclass of LightningModule or LightningDataModule.
        path: A path that `ModelCheckpoint` has saved to, such as its `best_model_path`.
        strict: Whether all names in the checkpoint must match those in the module.
        io: The `CheckpointIO` that reads the checkpoint. Pass one if you need options other than
            the defaults.
        kwargs: Arguments for the constructor of `cls`, which override the saved hyperparameters.

    Returns:
        A new instance of `cls`, on the CPU.

    Raises:
        InvalidError: The checkpoint omits a hyperparameter that is code or an object, such as the
            class of an activation, and `kwargs` lacks it. You need not pass a class or a function
            that is the constructor's default.
    """
    # A job may resume from the checkpoint of another file, but that is not the model asked for.
    checkpoint = (io or CheckpointIO())._load(path, None, None, may_resume=False)
    check_complete(checkpoint, cls, kwargs)
    key = cls.CHECKPOINT_HYPER_PARAMS_KEY
    checkpoint[key] = {**checkpoint.get(key, {}), **kwargs}
    return module_from(_host.saving, cls, checkpoint, strict=strict, **kwargs)


def _moved(value: Any, where: Any) -> Any:
    """Moves tensors from the CPU to where torch's `map_location` says."""
    if isinstance(value, torch.Tensor):
        if callable(where):
            storage = where(value.untyped_storage(), "cpu")
            return value if storage is None else value.to(storage.device)
        device = where.get("cpu", "cpu") if isinstance(where, Mapping) else where
        return value if device is None else value.to(device)
    if isinstance(value, dict):
        for key in value:
            value[key] = _moved(value[key], where)
    elif type(value) in (list, tuple):
        return type(value)(_moved(item, where) for item in value)
    return value
