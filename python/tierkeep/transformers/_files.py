"""The files that a subclass or a patch of the Trainer adds to its checkpoints, and the folder from
which the Trainer resumes a step of the run.

# Invariants

- A saver runs only as a part of a real checkpoint, and once for each step.
- If no override gets the checkpoint's path at a resume, tierkeep calls no saver.
- The run has the model and the optimizer as tensors. It also stores the Trainer's files of them
  only for an override that loads those files, and only if they are not sharded.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
import transformers.trainer
from accelerate.utils import gather_object
from transformers.trainer import SCHEDULER_NAME, TRAINER_STATE_NAME, Trainer

from tierkeep._job import carried_files, overrides
from tierkeep._job.patches import wrapped
from tierkeep._state._trainer_log import plain
from tierkeep._tierkeep import Found
from tierkeep.accelerate import _common
from tierkeep.transformers import _compat, _extra_checkpoint

logger = logging.getLogger("tierkeep")

#: An entry in `stateful_callbacks["TrainerControl"]`: `SubclassFiles.have_model`.
HAS_MODEL = "tierkeep_model_files"

_MODEL_FILES = r"(adapter_|pytorch_)?model(-\d+-of-\d+)?\.(safetensors|bin)(\.index\.json)?"
_OPTIMIZER_FILES = r"(optimizer|scheduler)\.pt"

#: The files of each part that the Trainer writes and reads with a pair of methods.
_PARTS = {
    "optimizer_and_scheduler": _OPTIMIZER_FILES,
    "scaler": r"scaler\.pt",
    "rng_state": r"rng_state(_\d+)?\.pth",
}

#: The Trainer's other files, and those of DeepSpeed and FSDP.
_NEVER_STORED = (
    r"trainer_state\.json|training_args\.bin|\.tierkeep-(run|rollback|omitted)",
    r"global_step\d+/.*|latest|zero_to_fp32\.py",
    r"(pytorch_model_fsdp|optimizer)(_\d+/.*|(_rank\d+)?\.bin)",
)

#: The overrides in these modules add nothing that a resume needs, unless the trainer has the named
#: option. `test_trainer_libraries.py` checks each.
_STATELESS = {
    "trl.trainer.sft_trainer": None,
    "trl.trainer.dpo_trainer": None,
    "trl.trainer.grpo_trainer": "use_adaptive_entropy",
    "sentence_transformers.base.trainer": None,
}


def _is_overridden(trainer: Any, *names: str) -> bool:
    """Whether one of these methods has code that may keep state of its own."""
    for name in names:
        for method in overrides.of(trainer, name):
            module = overrides.module_of(method)
            option = _STATELESS.get(module)
            if module not in _STATELESS or (option and getattr(trainer, option, False)):
                return True
    return False


def _adds_files(trainer: Any, train_gets_path: bool) -> bool:
    """Whether `trainer` can add files to a checkpoint, and read them back."""
    reads_best = trainer.args.load_best_model_at_end and _is_overridden(trainer, _compat.LOAD_BEST)
    # Tracing libraries patch `Trainer.train`.
    has_own_train = any(one is not Trainer.train for one in overrides.of(trainer, "train"))
    reads_model = reads_best or _is_overridden(trainer, _compat.LOAD_MODEL)
    if reads_model and _is_overridden(trainer, *_compat.MODEL_WRITERS):
        return True
    reads = (
        reads_best
        or (has_own_train and train_gets_path)
        or _is_overridden(trainer, *_compat.READERS)
    )
    return reads and _is_overridden(trainer, _compat.SAVE, *_compat.PART_WRITERS.values())


class SubclassFiles:
    """Saves and loads those files, for one call of `train`. Create it before patching `trainer`."""

    def __init__(self, trainer: Any, train_gets_path: bool) -> None:
        self._trainer = trainer
        self._save = getattr(trainer, _compat.SAVE)
        #: Whether each step of the run needs a checkpoint of the Trainer.
        self.are_needed = _adds_files(trainer, train_gets_path)
        #: Whether the script has code of its own to load the model.
        self.loads_model = _is_overridden(trainer, _compat.LOAD_MODEL)
        self._writes_parts = _is_overridden(trainer, *_compat.PART_WRITERS.values())
        is_sharded = trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled
        #: Whether they include the files of the model.
        self.have_model = self.are_needed and self.loads_model and not is_sharded
        self._left_out = list(_NEVER_STORED)
        if not self.have_model:
            self._left_out.append(_MODEL_FILES)
        for part, files in _PARTS.items():
            pair = _compat.PART_WRITERS[part], _compat.PART_READERS[part]
            has_pair = all(_is_overridden(trainer, name) for name in pair)
            if is_sharded or not has_pair:
                self._left_out.append(files)
        self._written_step: int | None = None
        #: Whether the saver has raised for an extra checkpoint.
        self.have_failed = False

    # -- saving ------------------------------------------------------------------------------

    def around_own_save(self, save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Wraps the `_save_checkpoint` that the Trainer calls by its own schedule."""
        _extra_checkpoint.remove(self._trainer)
        self._trainer.accelerator.wait_for_everyone()
        return save(*args, **kwargs)

    def was_written(self, step: int) -> None:
        """Called if `output_dir` has the Trainer's own checkpoint of the current step."""
        lacks_parts = self._trainer.args.save_only_model and self._writes_parts
        if not lacks_parts:
            self._written_step = step

    def collect(self) -> carried_files.Files | None:
        """This rank's files of the current step, or None if the saver fails on any rank. All ranks
        must call it.
        """
        trainer = self._trainer
        step = trainer.state.global_step
        folder = _extra_checkpoint.folder_of(trainer.args.output_dir, step)
        errors = []
        if step != self._written_step:
            folder = _extra_checkpoint.reserve(trainer)
            try:
                _extra_checkpoint.write(trainer, self._save, folder)
            except Exception as error:  # The script has not asked for it, so training continues.
                errors.append(repr(error))
        if errors := gather_object(errors):
            self._report_failure(step, errors[0])
            return None
        left_out = re.compile("|".join(self._left_out))
        return _common.share_of_files(folder, lambda name: not left_out.fullmatch(name))

    def _report_failure(self, step: int, error: str) -> None:
        if self._trainer.is_world_process_zero() and not self.have_failed:
            logger.warning(
                "step %d is NOT saved: it needs the files that %s adds to a checkpoint, and its "
                "_save_checkpoint raised %s. Until that works at any step, the run gets only the "
                "steps of the Trainer's save_strategy",
                *(step, type(self._trainer).__name__, error),
            )
        self.have_failed = True

    def end(self, will_continue: bool) -> None:
        """Called after the last save. A subclass may have made the extra checkpoint the script's
        newest one, as with a link. So it stays if the next start will write a later one.
        """
        stays = will_continue and self._trainer.args.save_strategy != "no"
        if self.are_needed and not stays:
            _extra_checkpoint.remove(self._trainer)

    # -- resuming ----------------------------------------------------------------------------

    @contextlib.contextmanager
    def resume_folder(
        self, shards: Sequence[Found], state: dict[str, Any], is_changed: bool
    ) -> Iterator[str]:
        """The folder from which the Trainer resumes, with its `state` and the files of `shards`.

        `is_changed`: the restore excludes or changes tensors, so the Trainer must not load them.
        """
        files: carried_files.Files = []
        for shard in dict.fromkeys(shards):
            files += carried_files.saved(shard, "trainer")
        has_model = state["stateful_callbacks"].get("TrainerControl", {}).get(HAS_MODEL, False)
        if is_changed:
            tensors = re.compile(f"{_MODEL_FILES}|{_OPTIMIZER_FILES}")
            files = [(name, data) for name, data in files if not tensors.fullmatch(name)]
            has_model = False
        with tempfile.TemporaryDirectory(prefix="tierkeep-") as scratch:
            folder = _extra_checkpoint.folder_of(scratch, shards[0].step)
            folder.mkdir()
            carried_files.write(str(folder), files)
            (folder / TRAINER_STATE_NAME).write_text(json.dumps(state, default=plain))
            with self._loading(str(folder), bool(files), has_model):
                files.clear()  # This generator lives until training ends.
                yield str(folder)

    @contextlib.contextmanager
    def _loading(self, folder: str, has_files: bool, has_model: bool) -> Iterator[None]:
        """Lets the Trainer resume from `folder`, although it may have no model and no optimizer."""
        trainer = self._trainer

        def load_model(load: Callable[..., None], path: str, *rest: Any, **more: Any) -> None:
            if path != folder or (has_model and self.have_model):
                load(path, *rest, **more)
            elif self.loads_model and has_files:
                self._load_without_model(folder, lambda: load(path, *rest, **more))

        def load_engine(
            load: Callable[..., None], engine: Any, path: str, *rest: Any, **more: Any
        ) -> None:
            if path != folder:
                load(engine, path, *rest, **more)
            else:  # With DeepSpeed the Trainer insists on this file. Loading it changes nothing.
                torch.save(trainer.lr_scheduler.state_dict(), os.path.join(folder, SCHEDULER_NAME))

        with contextlib.ExitStack() as stack:
            stack.enter_context(wrapped(trainer, _compat.LOAD_MODEL, load_model))
            if trainer.is_deepspeed_enabled:
                stack.enter_context(
                    wrapped(transformers.trainer, "deepspeed_load_checkpoint", load_engine)
                )
            yield

    def _load_without_model(self, folder: str, load: Callable[[], None]) -> None:
        """An override needs its files, and the Trainer's loader insists on weights. It gets the
        live ones, which the restore replaces later.
        """
        model = self._trainer.model
        with contextlib.ExitStack() as stack:
            if self._trainer.is_fsdp_enabled:
                Path(folder, "pytorch_model_fsdp.bin").touch()
                stack.enter_context(
                    wrapped(transformers.trainer, "load_fsdp_model", lambda *_, **__: None)
                )
            elif hasattr(model, "peft_config"):
                model.save_pretrained(folder)
            else:
                torch.save(model.state_dict(), Path(folder, "pytorch_model.bin"))
            try:
                load()
            except OSError as error:
                logger.warning(
                    "this resume may lack state of %s, because its %s needs a file that the step "
                    "does not have (%s). If it matters, protect the Trainer's own checkpoints with "
                    "`tierkeep run --folder` instead",
                    *(type(self._trainer).__name__, _compat.LOAD_MODEL, error),
                )
