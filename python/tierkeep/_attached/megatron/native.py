"""The folder of Megatron's own checkpoints, `--save`."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from typing import Any

import torch
from megatron.core.msc_utils import maybe_msc

from tierkeep._job.managers import base, rollback

#: Two files name the newest step. Megatron writes this one last, and prefers the other.
_TRACKER = "latest_checkpointed_iteration.txt"
_TRACKED_STATE = "latest_train_state.pt"
#: Megatron writes this into a step's folder when the step is complete. Older releases do not.
_TRAIN_STATE = "train_state.pt"


class Manager(base.Manager):
    """`folder` need not exist, because a job may have no checkpoints of its own."""

    has_portable_steps = False

    def __init__(self, training: Any, folder: str, non_persistent: int | None) -> None:
        super().__init__("Megatron-LM", folder)
        settings = training.get_run_config().checkpoint
        self.has_complete_steps = bool(settings.save_optim and settings.save_rng)
        self._training = training
        self._path = folder
        self._non_persistent = non_persistent

    def newest_native(self) -> int | None:
        steps = [self.newest_persistent(), self._non_persistent]
        return max((step for step in steps if step is not None), default=None)

    def newest_persistent(self) -> int | None:
        tracked = self._tracked() or 0
        return max((step for step in self.native_steps() if step <= tracked), default=None)

    def native_steps(self) -> list[int]:
        tracked = self._tracked()
        if tracked is None:
            return []
        steps = []
        for entry in maybe_msc.Path(self._path).iterdir():
            match = re.fullmatch(r"iter_([0-9]+)", entry.name)
            if match and _is_complete(entry, int(match[1]) <= tracked):
                steps.append(int(match[1]))
        return sorted(steps)

    def name_of(self, step: int) -> str:
        return f"iter_{step:07d}"

    def wait(self) -> None:
        self._training.maybe_finalize_async_save(blocking=True)

    def reload(self) -> None:
        if torch.distributed.get_rank() == 0:
            self._track_remaining_step()
        torch.distributed.barrier()

    def handles_sigterm(self) -> bool:
        train = self._training.get_run_config().train
        return bool(train.exit_signal_handler and train.exit_signal.name == "SIGTERM")

    def is_preempted(self, step: int) -> bool:
        if not self._training.get_run_config().train.exit_signal_handler:
            return False
        return any(self._training.get_signal_handler().signals_received())

    def _tracked(self) -> int | None:
        """None also for converted weights, whose tracker says `release`."""
        path = os.path.join(self._path, _TRACKER)
        if not maybe_msc.os.path.isfile(path):
            return None
        with maybe_msc.open(path, "r") as file:
            text = file.read().strip()
        return int(text) if text.isdigit() else None

    def _track_remaining_step(self) -> None:
        """If a rollback has moved the tracked step aside, Megatron would fail to load it."""
        tracked = self._tracked()
        if tracked is None or not rollback.was_moved_aside(self, self.name_of(tracked)):
            return
        step = self.newest_persistent()
        tracker = os.path.join(self._path, _TRACKER)
        tracked_state = os.path.join(self._path, _TRACKED_STATE)
        with contextlib.suppress(FileNotFoundError):
            os.remove(tracked_state)
        if step is None:
            os.remove(tracker)
            return
        with contextlib.suppress(FileNotFoundError):
            shutil.copy(os.path.join(self._path, self.name_of(step), _TRAIN_STATE), tracked_state)
        with open(f"{tracker}.new", "w", encoding="ascii") as file:
            file.write(str(step))
        os.replace(f"{tracker}.new", tracker)


def _is_complete(folder: Any, is_tracked: bool) -> bool:
    """A step's folder may hold nothing but the position of a data loader."""
    if folder.joinpath(_TRAIN_STATE).exists():
        return True
    return is_tracked and folder.joinpath("metadata.json").exists()
