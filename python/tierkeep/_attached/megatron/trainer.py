"""Wraps the functions of `megatron.training.training` that set a job up and that save it.

# Invariants

- Megatron's own saves happen as they would without tierkeep.
- While the run has no checkpoint, Megatron loads what it would load without tierkeep.
- The last step is stored only after Megatron has saved it. A job that resumes from its last step
  trains nothing, and Megatron then saves nothing.
- A step is loaded only by ranks that hold the same shards as those that have saved it.
- A job drops neither steps nor its optimizer without a request.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import inspect
import os
import sys
import types
from collections.abc import Callable
from typing import Any

from tierkeep._attached.megatron import _compat, choice
from tierkeep._attached.megatron.choice import Asked
from tierkeep._base.settings._address import run_key
from tierkeep._base.settings._checks import switch
from tierkeep._job import carried_files
from tierkeep._job.job import Job
from tierkeep._job.managers import plan, run
from tierkeep._job.patches import replaced, wrapped
from tierkeep._restore._request import Request
from tierkeep._state import _markers
from tierkeep._tierkeep import Found, join_path
from tierkeep.errors import InvalidError

MODULE = "megatron.training.training"

#: The arguments that decide which shards a rank holds.
_LAYOUT = (
    "world_size",
    "tensor_model_parallel_size",
    "pipeline_model_parallel_size",
    "virtual_pipeline_model_parallel_size",
    "expert_model_parallel_size",
    "expert_tensor_parallel_size",
)

#: The settings of tierkeep's steps, whatever those of Megatron's own checkpoints are.
_SETTINGS = {
    "non_persistent_ckpt_type": "local",
    "ckpt_format": "torch_dist",
    "async_save": False,
    "save_optim": True,
    "save_rng": True,
    "dist_ckpt_optim_fully_reshardable": False,
}

#: The arguments with which `load_checkpoint` continues a job, and does not begin a new one.
_RESUME = {"finetune": False, "load_optim": True, "load_rng": True, "pretrained_checkpoint": None}

_trainer: _Trainer | None = None
_is_patched = False


def patch() -> None:
    """Call it once `MODULE` is imported. A release that does not fit fails when a job is set up."""
    global _is_patched
    training: Any = sys.modules[MODULE]
    if _is_patched or not hasattr(training, "setup_model_and_optimizer"):
        return
    _is_patched = True
    for name, around in (
        ("setup_model_and_optimizer", _set_up),
        ("checkpoint_and_decide_exit", _after_step),
        ("save_checkpoint_and_time", _save_natively),
    ):
        if (original := getattr(training, name, None)) is not None:
            wrapper = functools.partial(around, original)
            setattr(training, name, functools.update_wrapper(wrapper, original))


def _arguments(function: Callable[..., Any], args: Any, kwargs: Any) -> dict[str, Any]:
    return dict(inspect.signature(function).bind(*args, **kwargs).arguments)


def _set_up(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    global _trainer
    if _trainer is not None:
        _trainer.until_trained.close()
    _trainer = None
    if plan.current() is None:
        return original(*args, **kwargs)
    training = sys.modules[MODULE]
    checkpointing = sys.modules["megatron.training.checkpointing"]
    _compat.check(training, checkpointing)
    _leave_old_ranks()
    context = _arguments(original, args, kwargs).get("checkpointing_context")
    trainer = _Trainer(training, checkpointing, context)
    run.join(trainer.manager)
    if run.of(trainer.manager) is None:
        return original(*args, **kwargs)
    _trainer = trainer
    with trainer.loading():
        return original(*args, **kwargs)


def _leave_old_ranks() -> None:
    """A restart within the processes may renumber the ranks, or bring in spare ones. All ranks then
    open the run anew, because they can only open it together.
    """
    import torch

    ranks = torch.distributed
    device = "cpu" if ranks.get_backend() == "gloo" else "cuda"
    is_open = run.is_open_as(ranks.get_rank(), ranks.get_world_size())
    is_same = torch.tensor([int(is_open)], device=device)
    ranks.all_reduce(is_same, ranks.ReduceOp.MIN)
    if not is_same:
        run.give_up_rank()


def _after_step(original: Callable[..., bool], *args: Any, **kwargs: Any) -> bool:
    if _trainer is None:
        return original(*args, **kwargs)
    return _trainer.after_step(original, _arguments(original, args, kwargs))


def _save_natively(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    original(*args, **kwargs)
    if _trainer is not None:
        _trainer.after_native_save(_arguments(original, args, kwargs))


class _OtherShardsError(Exception):
    """Some rank wants shards that it has not saved."""


class _Trainer:
    """One start of Megatron's trainer. All ranks make the same calls."""

    def __init__(self, training: Any, checkpointing: Any, context: Any) -> None:
        # These import more of Megatron, which is complete only now.
        from tierkeep._attached.megatron import loader_files, native, state

        self._training = training
        self._checkpointing = checkpointing
        self._config = training.get_run_config()
        _check_settings(self._config)
        settings = self._config.checkpoint
        self._flags = choice.Flags(
            load=settings.load and run_key(settings.load),
            save=settings.save and run_key(settings.save),
            ckpt_step=settings.ckpt_step,
            finetune=settings.finetune,
            can_load=checkpointing.checkpoint_exists(settings.load),
        )
        self._source = choice.source(self._flags)
        self._folder: str = settings.save or os.devnull
        non_persistent = _compat.newest_non_persistent(checkpointing, settings, context)
        self.manager = native.Manager(training, self._folder, non_persistent)
        self.manager.reload()
        self._state, self._loader_files = state, loader_files
        #: What a resume provides for the script until the first step has ended.
        self.until_trained = contextlib.ExitStack()
        self._holders: state.Holders | None = None
        self._native_step: int | None = None
        self._is_capturing = False

    def _layout(self) -> str:
        arguments = self._training.get_args()
        return " ".join(f"{name}={getattr(arguments, name, None)}" for name in _LAYOUT)

    # -- loading -----------------------------------------------------------------------------

    def loading(self) -> contextlib.ExitStack:
        """A block in which Megatron's load goes through `_load`, even without `--load`."""
        stack = contextlib.ExitStack()
        stack.enter_context(wrapped(self._training, "load_checkpoint", self._load))
        settings = self._config.checkpoint
        opened = run.of(self.manager)
        found = None if opened is None else opened.found(self.manager)
        if found is not None and settings.load is None:
            # A script restores its external loader later, and only if it has that flag.
            until = self.until_trained if _loader_folder_of(found) else stack
            for owner in (settings, self._training.get_args()):
                until.enter_context(replaced(owner, load=self._folder))
        return stack

    def _load(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        load = functools.partial(original, *args, **kwargs)
        opened = run.of(self.manager)
        if opened is None or not kwargs.get("record_finetune"):  # Such as a teacher's weights.
            return load()
        newest = opened.found(self.manager)
        loaded = load() if newest is None else self._resume(opened, newest, load)
        if loaded[0] or newest is not None:
            run.note_load(self.manager, loaded[0])
        return loaded

    def _resume(self, opened: run.Run, newest: Found, load: Callable[..., Any]) -> Any:
        recorded_source = _markers.at(newest.tree, _markers.MEGATRON, "source")
        asked = choice.asked(self._flags, recorded_source)
        if asked is Asked.OTHER:
            return load()
        self._source = recorded_source
        if asked is Asked.STEP:
            step = self._flags.ckpt_step or 0
            is_native = step in self.manager.native_steps()
            is_complete = is_native and self.manager.has_complete_steps
            found = None if is_complete else opened.older(self.manager, step)
            if found is not None:
                with contextlib.suppress(_OtherShardsError):
                    return self._load_ours(opened, found, load)
                if not is_native:
                    raise InvalidError(_other_shards(found, f"--ckpt-step {step} "))
            return load(non_persistent_ckpt_type=None)
        if opened.shown(self.manager) is not None:
            with contextlib.suppress(_OtherShardsError):
                return self._load_ours(opened, newest, load)
            self._leave_behind(opened, newest)
        if self.manager.newest_native() is None:
            return load()
        # Megatron fails if it has to load what the job does not save.
        settings = self._config.checkpoint
        saved = {"load_optim": settings.save_optim, "load_rng": settings.save_rng}
        resume = _RESUME | {name: None for name, is_saved in saved.items() if not is_saved}
        return load(load_dir=self._folder, ckpt_step=None, **resume)

    def _leave_behind(self, opened: run.Run, found: Found) -> None:
        """Raises unless Megatron has `found` too, or the job accepts the loss of that step."""
        native = self.manager.newest_native()
        if native == found.step and self.manager.has_complete_steps:
            return
        start = "start over" if native is None else f"resume from Megatron's own step {native}"
        if native is not None and not self.manager.has_complete_steps:
            start += ", which lacks the optimizer or the random number generators"
        if not switch("TIERKEEP_ACCEPT_OLDER", default=False):
            raise InvalidError(
                f"{_other_shards(found)}. Or pass --accept-older to `tierkeep run`, to {start}"
            )
        opened.warn(f"this job cannot load the shards of step {found.step}, so it will {start}")

    def _load_ours(self, opened: run.Run, found: Found, load: Callable[..., Any]) -> Any:
        """Raises `_OtherShardsError` before anything has changed."""
        state = self._state
        if _layout_of(found) != self._layout():
            raise _OtherShardsError
        ours = opened.job
        saved = {state.OBJECTS: b""}
        ours.fill_part(found, saved, [state.OBJECTS])
        objects = state.decode(saved[state.OBJECTS])
        name = f"step {found.step} of {ours.facts.run}"
        kind = self._checkpointing.CheckpointType.LOCAL

        def read(*_: Any, rank0: bool = False, sharded_state_dict: Any = None, **__: Any) -> Any:
            self._checkpointing.set_loaded_iteration(found.step)
            if rank0:  # Megatron asks for the values that are not sharded first.
                return state.common_of(objects), name, False, kind
            template = state.Template(sharded_state_dict)
            shards = template.shards
            has_tensors = shards.tensors.keys() <= _names_in(found, state.TENSORS)
            fits = has_tensors and shards.objects.keys() <= objects.sharded.keys()
            if not ours.decide(lambda: fits, all):
                raise _OtherShardsError
            _fill(ours, found, state.TENSORS, state.without_overlaps(shards.tensors))
            holders = state.holders_of(shards, self._data_parallel_group())
            ours.adopt({state.TENSORS: state.marked(shards.tensors, holders), **saved})
            return template.loaded(objects), name, False, kind

        settings = replaced(self._config.checkpoint, **_SETTINGS, override_ckpt_iteration=None)
        with settings, _compat.reading_with(self._checkpointing, read):
            loaded = load(**_RESUME)
        self._provide_loader_files(found)
        return loaded

    def _provide_loader_files(self, found: Found) -> None:
        """Checkpoints of release 0.3 have none, because Megatron wrote them to their folder."""
        if (recorded := _loader_folder_of(found)) is None:
            return
        manager = self.manager
        folder = self._loader_files.folder(self._training.get_args()) or recorded
        files = carried_files.saved(found, self._state.LOADER)
        self._loader_files.put_back(folder, manager.name_of(found.step), files)
        if found.step not in (*manager.native_steps(), manager.newest_native()):
            names = [name for name, _ in files]
            self.until_trained.callback(self._loader_files.remove, folder, names)

    def _data_parallel_group(self) -> Any:
        return self._training.mpu.get_data_parallel_group(with_context_parallel=True)

    # -- saving ------------------------------------------------------------------------------

    def after_step(self, decide_exit: Callable[..., bool], arguments: dict[str, Any]) -> bool:
        """Returns whether Megatron ends the job here, as it does after `--exit-interval`."""
        self.until_trained.close()
        opened = run.of(self.manager)
        if opened is None:
            return decide_exit(**arguments)
        step: int = arguments["iteration"]
        state = functools.partial(self._capture, arguments)
        if step >= self._config.train.train_iters:
            exits = decide_exit(**arguments)
            if not self._config.checkpoint.save:
                opened.save_last(self.manager, step, state)
            return exits
        exits = False

        def native() -> bool:
            nonlocal exits
            exits = decide_exit(**arguments)
            return self._native_step == step

        opened.save(self.manager, step, state, native)
        if exits:
            opened.save_before_exit(self.manager, step, state)
        return exits

    def after_native_save(self, arguments: dict[str, Any]) -> None:
        step = arguments["iteration"]
        opened = run.of(self.manager)
        is_persistent = not arguments.get("non_persistent_ckpt")
        if opened is None or self._is_capturing:
            return
        if is_persistent or not self.manager.has_complete_steps:
            self._native_step = step
        if is_persistent and step >= self._config.train.train_iters:
            self.manager.wait()
            opened.save_last(self.manager, step, functools.partial(self._capture, arguments))

    def _capture(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Lets Megatron begin a local checkpoint, and takes the state that it would store."""
        from megatron.core.dist_checkpointing import tensor_aware_state_dict

        state = self._state
        taken: list[dict[str, Any]] = []
        manager = types.SimpleNamespace(
            local_ckpt_dir="tierkeep", save=lambda state_dict, *_, **__: taken.append(state_dict)
        )
        unchanged = types.SimpleNamespace(from_state_dict=lambda it, **_: (it, None))
        context = {"local_checkpoint_manager": manager}
        ours = {"checkpointing_context": context, "non_persistent_ckpt": True}
        # The script's callbacks expect a folder.
        theirs = {name: it for name, it in arguments.items() if name != "callback_manager"}
        with (
            replaced(self._config.checkpoint, **_SETTINGS),
            replaced(tensor_aware_state_dict, MCoreTensorAwareStateDict=unchanged),
            replaced(self._checkpointing, print_rank_0=_print_nothing),
            replaced(self._training.get_timers(), log=_print_nothing),
            replaced(self, _is_capturing=True),
            _compat.without_timing(self._checkpointing),
            self._loader_files.taken(self._checkpointing) as files,
        ):
            self._training.save_checkpoint_and_time(**theirs | ours)
        if len(taken) != 1:
            raise _compat.unsupported("does not give its state to a local checkpoint manager")
        shards, common = state.split(taken.pop())
        objects = state.encode(state.Objects(common, shards.objects))
        if self._holders is None:
            state.decode(objects)  # The first save raises what a restore would raise.
            self._holders = state.holders_of(shards, self._data_parallel_group())
        record = {"layout": self._layout(), "source": self._source}
        if folder := self._loader_files.folder(self._training.get_args()):
            record["loader_folder"] = folder
        return {
            state.TENSORS: state.marked(shards.tensors, self._holders),
            state.OBJECTS: objects,
            **({state.LOADER: {carried_files.FILES: files}} if files else {}),
            _markers.MEGATRON: record,
        }


def _check_settings(config: Any) -> None:
    why = None
    if config.checkpoint.ckpt_format not in ("torch_dist", "torch"):
        why = f"--ckpt-format {config.checkpoint.ckpt_format}"
    elif getattr(config.train, "freeze_all_layers", False):
        why = "--freeze-all-layers"
    if why is not None:
        raise InvalidError(
            f"tierkeep cannot attach to a Megatron job with {why}: start the job with `tierkeep "
            "run --folder`, which stores Megatron's own checkpoints"
        )


def _fill(ours: Job, found: Found, entry: str, groups: list[dict[str, Any]]) -> None:
    """Fills the tensors in place. Only the first group is there on all ranks."""
    first, *others = groups
    request = Request(strict="state", include=[entry], cast=True)
    ours.fill(found, {entry: first}, request, internal=[entry])
    for group in others:
        paths = [glob.escape(join_path((entry, name))) for name in group]
        ours.fill_part(found, {entry: group}, paths)


def _other_shards(found: Found, step_flag: str = "") -> str:
    return (
        f"this job cannot load step {found.step}, because the parallelism or the model has changed "
        f"since it was saved with {_layout_of(found)}. To convert the step, start the earlier job "
        f"with {step_flag}--ckpt-convert-format torch_dist --ckpt-convert-save FOLDER, and then "
        "this one with --load FOLDER/torch_dist. Leave out any --no-save-optim in the first start, "
        "and --finetune in the second"
    )


def _layout_of(found: Found) -> Any:
    return _markers.at(found.tree, _markers.MEGATRON, "layout")


def _loader_folder_of(found: Found) -> Any:
    return _markers.at(found.tree, _markers.MEGATRON, "loader_folder")


def _names_in(found: Found, entry: str) -> set[str]:
    return set(_markers.children(_markers.at(found.tree, entry)) or ())


def _print_nothing(*_: Any, **__: Any) -> None:
    """Megatron prints several lines for each save, and tierkeep may save at every step."""
