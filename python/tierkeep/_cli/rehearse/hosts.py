"""Redirects the folders in which frameworks write and delete checkpoint files of their own."""

from __future__ import annotations

import importlib
import os
from typing import Any

from tierkeep._cli.rehearse import hooks, scratch
from tierkeep._cli.rehearse.hooks import process, wrap
from tierkeep._cli.rehearse.startup._tierkeep_files import AfterImport, protect
from tierkeep._tierkeep import is_url


def _require_scratch(path: Any, manager: str) -> None:
    if not scratch.is_scratch(path):
        raise scratch.refusal(f"a save to {path} cannot be redirected: it needs {manager}")


def _orbax() -> None:
    ocp = importlib.import_module("orbax.checkpoint")
    needed = "a CheckpointManager that is created after the import of tierkeep.orbax"

    @wrap(ocp.CheckpointManager, "__init__")
    def create(original: Any, manager: Any, directory: Any, *args: Any, **kwargs: Any) -> None:
        options = kwargs.get("options", args[1] if len(args) > 1 else None)
        if getattr(options, "read_only", False):
            directory = scratch.for_reading(os.fspath(directory))
        elif not is_url(directory := scratch.for_writing(directory)):
            os.makedirs(directory, exist_ok=True)
        original(manager, directory, *args, **kwargs)

    # With `force` or `overwrite`, Orbax deletes the old step before it calls a handler.
    def save(original: Any, checkpointer: Any, directory: Any, *args: Any, **kwargs: Any) -> Any:
        _require_scratch(directory, needed)
        return original(checkpointer, directory, *args, **kwargs)

    def save_path(original: Any, path: Any, *args: Any, **kwargs: Any) -> Any:
        _require_scratch(path, needed)
        process.has_pointers = True
        return original(path, *args, **kwargs)

    for owner in (ocp.Checkpointer, ocp.AsyncCheckpointer):
        wrap(owner, "save")(save)
    functions = importlib.import_module("orbax.checkpoint.experimental.v1")
    for name in [name for name in vars(functions) if name.partition("_")[0] == "save"]:
        wrap(functions, name)(save_path)
    wrap(importlib.import_module("tierkeep.orbax._steps"), "save")(save_path)


def _deepspeed() -> None:
    theirs = importlib.import_module("deepspeed").DeepSpeedEngine
    ours = importlib.import_module("tierkeep.deepspeed").CheckpointEngine

    @wrap(theirs, "save_checkpoint")
    def save(original: Any, engine: Any, save_dir: Any, *args: Any, **kwargs: Any) -> Any:
        process.has_pointers = True
        return original(engine, scratch.for_writing(save_dir), *args, **kwargs)

    def load(original: Any, engine: Any, load_dir: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(getattr(engine, "checkpoint_engine", engine), ours):
            load_dir = scratch.for_writing(load_dir)
        return original(engine, load_dir, *args, **kwargs)

    wrap(theirs, "load_checkpoint")(load)
    wrap(ours, "begin")(load)


def _lightning() -> None:
    ours = importlib.import_module("tierkeep.lightning")
    base = importlib.import_module("tierkeep.lightning._host").Callback
    callbacks = importlib.import_module(base.__module__.rpartition(".")[0])

    def setup(original: Any, callback: Any, *args: Any, **kwargs: Any) -> None:
        original(callback, *args, **kwargs)
        callback.dirpath = callback.dirpath and scratch.for_writing(callback.dirpath)

    # Lightning resolves `ckpt_path="last"` before `setup`, which chooses the default folder.
    for name in ("__init__", "setup"):
        wrap(callbacks.ModelCheckpoint, name)(setup)

    @wrap(ours.CheckpointIO, "__init__")
    def create(original: Any, io: Any, destination: Any = None, **options: Any) -> None:
        run = destination and scratch.for_writing(destination, options.get("storage_options"))
        original(io, run, **options)

    def redirected(path: Any) -> str:
        folder, name = os.path.split(path)
        return os.path.join(scratch.for_writing(folder or "."), name)

    @wrap(ours.CheckpointIO, "save_checkpoint")
    def save(original: Any, io: Any, checkpoint: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        process.has_pointers = True
        original(io, checkpoint, redirected(path), *args, **kwargs)

    @wrap(ours.CheckpointIO, "remove_checkpoint")
    def remove(original: Any, io: Any, path: Any) -> None:
        original(io, redirected(path))


def _transformers() -> None:
    ours = importlib.import_module("tierkeep.transformers")

    @wrap(ours.CheckpointCallback, "newest")
    def newest(original: Any, callback: Any, trainer: Any, **kwargs: Any) -> Any:
        trainer.args.output_dir = scratch.for_writing(trainer.args.output_dir)
        trainer.args.push_to_hub = False
        return original(callback, trainer, **kwargs)

    # The Trainer's own checkpoints may be newer than the one to resume from.
    wrap(
        importlib.import_module("tierkeep.transformers._own_checkpoints").OwnCheckpoints, "newest"
    )(lambda *_: None)


def install() -> None:
    """Registers all hooks of a rehearsal in this process."""
    protect()  # A shell script may have replaced PYTHONPATH.
    hooks.install()
    AfterImport("tierkeep.orbax", _orbax)
    AfterImport("tierkeep.deepspeed", _deepspeed)
    AfterImport("tierkeep.lightning", _lightning)
    AfterImport("tierkeep.transformers", _transformers)
