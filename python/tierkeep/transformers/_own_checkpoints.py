"""Decides which of the Trainer's own checkpoints continue a run.

`output_dir` may also have those of another job, or of an abandoned start. So each folder that is
written beside a run gets a mark with that run. It counts only for the `trainer_state.json` that it
was made for, because the Trainer overwrites folders without emptying them.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from transformers.trainer import SCHEDULER_NAME, TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from tierkeep._base.settings._address import run_key
from tierkeep.transformers import _extra_checkpoint

logger = logging.getLogger("tierkeep")

_MARK, _ABANDONED = ".tierkeep-run", "abandoned"
#: A second mark, for the `rollback_to` that was in effect. The run may lose its own record of that.
_ROLLBACK_MARK = ".tierkeep-rollback"
#: An `Omission`. It is written first, so that no kill leaves the checkpoint without it.
_OMISSION = ".tierkeep-omitted"

Log = list[dict[str, Any]]


class Omission(NamedTuple):
    """The parts of the training that a checkpoint lacks (`_omitted.py`)."""

    parts: list[str]
    #: Whether the job had saved nothing before, so that starting over costs only one interval.
    is_first: bool


class OwnCheckpoints:
    """The folders in `output_dir`, for the run at `destination`. Only the first rank uses this."""

    def __init__(
        self, output_dir: str, destination: str | os.PathLike[str], rollback: str | None = None
    ) -> None:
        self._rollback = _hash(os.fsencode(rollback)) if rollback else None
        self._output_dir = output_dir
        self._run = _hash(os.fsencode(run_key(os.fspath(destination)).rstrip("/")))

    def newest(self, step: int, log: Log, is_usable: Callable[[str], bool]) -> str | None:
        """The newest usable one that continues the run, which has reached `step` with `log`."""
        extra = _extra_checkpoint.find(self._output_dir)
        later = [path for path in self._after(step) if Path(path) != extra]
        continuing = [path for path in later if self._continues(path, step, log)]
        if later and not continuing and step == 0:
            logger.warning(
                "%s is from another run or an abandoned start, so this run does not use it. To "
                "resume from it, name it as resume_from_checkpoint. In a script with a keeper, "
                "write `keeper.newest(trainer) or PATH`, so that a restart takes the newest step",
                later[0],
            )
        return next(filter(is_usable, continuing), None)

    def has_any(self) -> bool:
        """Whether the run has written one of the folders."""
        return any(_owner(path) == self._run for path in self._after(0))

    def at(self, step: int, named: str | None) -> str | None:
        """A complete one of `step`: the `named` one, or the one that this run has written."""
        if named and _is_complete(named) and step_of(named) == step:
            return named
        path = os.path.join(self._output_dir, f"{PREFIX_CHECKPOINT_DIR}-{step}")
        return path if _is_complete(path) and _owner(path) == self._run else None

    def is_newest(self, path: str, resumed: int, *, is_in_output_dir: bool) -> bool:
        """Whether a tool that looks for its job's last checkpoint may have found `path`, or it is
        the run's own step `resumed`. Some tools give each start another `output_dir`.
        """
        step = step_of(path) or 0
        is_ours = _owner(path) in (self._run, _ABANDONED)
        is_last = not self._after(step)
        return (is_ours and step >= resumed) or (is_last and (is_ours or is_in_output_dir))

    def will_write(self, step: int, omission: Omission | None) -> None:
        """Called before the Trainer saves `step`."""
        file = _extra_checkpoint.folder_of(self._output_dir, step) / _OMISSION
        with contextlib.suppress(OSError):  # The Trainer reports that it cannot write there.
            if omission is None:
                file.unlink(missing_ok=True)
            else:
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(json.dumps(omission))

    def was_written(self, step: int) -> None:
        """Called after the Trainer has saved `step`."""
        path = os.path.join(self._output_dir, f"{PREFIX_CHECKPOINT_DIR}-{step}")
        _mark(path, self._run)
        if self._rollback:
            _mark(path, self._rollback, _ROLLBACK_MARK)

    def since_rollback(self, step: int, log: Log, is_usable: Callable[[str], bool]) -> str | None:
        """Like `newest`, for a run that has lost its steps from after the rollback."""
        extra = _extra_checkpoint.find(self._output_dir)
        for path in filter(self._follows_rollback, self._after(step)):
            if Path(path) != extra and self._continues(path, step, log) and is_usable(path):
                return path
        return None

    def _follows_rollback(self, path: str) -> bool:
        """Whether it was written after an earlier start had carried out the same request."""
        return self._rollback is not None and _owner(path, _ROLLBACK_MARK) == self._rollback

    def abandon_after(self, step: int) -> None:
        """Called when the run starts over or goes back."""
        for path in self._after(step):
            if _owner(path) in (None, self._run) and not self._follows_rollback(path):
                _mark(path, _ABANDONED)

    def move_aside_after(self, step: int) -> None:
        """Renames this run's later checkpoints. Tools take the highest number for their result,
        and `save_total_limit` would delete the new checkpoints first.
        """
        for path in self._after(step):
            if _owner(path) != self._run or self._follows_rollback(path):
                continue
            aside = Path(self._output_dir, f"{_ABANDONED}-{os.path.basename(path)}")
            while os.path.lexists(aside):
                aside = aside.with_name(f"{aside.name}+")
            with contextlib.suppress(OSError):  # It then only gets its mark.
                os.rename(path, aside)

    def _continues(self, path: str, step: int, log: Log) -> bool:
        try:
            theirs = json.loads(Path(path, TRAINER_STATE_NAME).read_bytes()).get("log_history", [])
        except ValueError:
            return False  # The job was killed while it wrote this file.
        owner, losses = _owner(path), _losses(log)
        may_be_ours = owner == self._run if owner else step == 0 or bool(losses)
        return may_be_ours and _losses(theirs)[: len(losses)] == losses

    def _after(self, step: int) -> list[str]:
        """The complete ones with a later step, newest first."""
        found = {}
        for name in os.listdir(self._output_dir) if os.path.isdir(self._output_dir) else ():
            numbered = re.fullmatch(rf"{PREFIX_CHECKPOINT_DIR}-(\d+)", name)
            path = os.path.join(self._output_dir, name)
            if numbered and int(numbered[1]) > step and _is_complete(path):
                found[int(numbered[1])] = path
        return [found[number] for number in sorted(found, reverse=True)]


def step_of(path: str) -> int | None:
    """The step of the Trainer's checkpoint at `path`, if it can be read."""
    with contextlib.suppress(OSError, ValueError, KeyError):
        return int(json.loads(Path(path, TRAINER_STATE_NAME).read_bytes())["global_step"])
    return None


def omission_of(path: str) -> Omission | None:
    """None if the checkpoint at `path` is not known to lack anything."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        return Omission(*json.loads(Path(path, _OMISSION).read_bytes()))
    return None


def is_abandoned(path: str) -> bool:
    """Whether the run has gone back behind this checkpoint."""
    return _owner(path) == _ABANDONED


def _is_complete(path: str) -> bool:
    """The state is written last. `save_only_model` leaves out the scheduler and the RNG state."""
    files = os.listdir(path) if os.path.isfile(os.path.join(path, TRAINER_STATE_NAME)) else []
    is_deepspeed = "latest" in files  # It may have the scheduler in its own files.
    return any(name.startswith("rng_state" if is_deepspeed else SCHEDULER_NAME) for name in files)


def _losses(log: Log) -> list[tuple[Any, ...]]:
    return [
        (row.get("step"), row["loss"], row.get("learning_rate")) for row in log if "loss" in row
    ]


def _mark(path: str, owner: str, name: str = _MARK) -> None:
    with contextlib.suppress(OSError):  # A subclass may have moved the folder.
        Path(path, name).write_text(f"{_hash(Path(path, TRAINER_STATE_NAME).read_bytes())} {owner}")


def _owner(path: str, name: str = _MARK) -> str | None:
    with contextlib.suppress(OSError, ValueError):
        state, owner = Path(path, name).read_text().split()
        if state == _hash(Path(path, TRAINER_STATE_NAME).read_bytes()):
            return owner
    return None


def _hash(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
