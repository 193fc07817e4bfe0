"""The part of `tierkeep run` without `--folder` that runs in the command's training processes.

`_tierkeep_launcher/startup` calls a framework's module in `_attached` in place of the
trainer's own method. That module reports with empty files in a folder:

| file | meaning |
|---|---|
| `attached-<pid>` | a trainer has started with the callback, or a loop on the command's run |
| `unprotected-<pid>` | an optimizer has stepped in a process without such a trainer |
| `finished-<torchrun's restarts>` | the trainer has finished |
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tierkeep._base import _status
from tierkeep._base.settings._address import run_key
from tierkeep._run import _stop, _supervisor
from tierkeep.errors import InvalidError

#: The trainer of this process that saves to the run.
_owner: weakref.ref[Any] | None = None
_is_attached = False

TITAN_IS_OFF = "torchtitan has no checkpoint manager that saves: turn it on in the configuration"


def is_launched() -> bool:
    """Whether `tierkeep run` has started this process."""
    return "_TIERKEEP_ATTACH" in os.environ


def has_trainer() -> bool:
    """Whether the Transformers Trainer or Lightning has taken the run."""
    return _owner is not None


def reports() -> Path:
    """The folder for reports. It also has the socket for `results`."""
    return Path(_supervisor.plan()["reports"])


def run() -> str:
    """The run that the command line names."""
    return str(_supervisor.plan()["options"]["destination"])


def is_run(destination: str | os.PathLike[str]) -> bool:
    """Whether `tierkeep run` has started this process for this run."""
    return is_launched() and run_key(os.fspath(destination)) == run_key(run())


def places() -> dict[str, Any]:
    """The arguments of a Checkpointer that the command line gives."""
    return dict(_supervisor.plan()["options"])


def flags() -> dict[str, str]:
    """The command line's flags for the disk, the schedule and retention, by the name of their
    setting. A rehearsal has none, because it chooses these settings itself.
    """
    if "_TIERKEEP_REHEARSAL" in os.environ:
        return {}
    plan = _supervisor.plan()
    disk = plan.get("options", {}).get("disk")
    return dict(plan.get("flags", {})) | ({} if disk is None else {"disk": disk})


def rollback_to() -> str | None:
    """The value of `--rollback-to`."""
    step: str | None = _supervisor.plan().get("rollback_to")
    return step


def parent(destination: str) -> tuple[str, int | None] | None:
    """The values of `--resume-from` and `--resume-step`, if they are given for this run."""
    plan = _supervisor.plan() if is_run(destination) else {}
    return (plan["resume_from"], plan["resume_step"]) if plan.get("resume_from") else None


def refuse_rollback(why: str) -> None:
    """Raises if the command line has `--rollback-to`, which this job would ignore."""
    if rollback_to() is not None:
        raise InvalidError(f"--rollback-to does not apply to {why}")


def options(model: Any) -> dict[str, Any]:
    """The arguments of the callback."""
    is_peft = any(getattr(module, "peft_config", None) for module in model.modules())
    return {**places(), "trainable_only": is_peft, "stop_signals": _stop.with_ignored()}


def claim(trainer: Any, continues: bool) -> None:
    """Gives the run to `trainer`. `continues`: after it has finished, it can train further.

    Raises:
        InvalidError: this is the command's second training run, which would resume the first.
    """
    global _owner
    is_owner = _owner is not None and _owner() is trainer
    is_taken = _owner is not None and not is_owner
    if is_taken or (_finished().exists() and not (is_owner and continues)):
        raise InvalidError(
            f"the command starts a second training run, which would resume the first from {run()}: "
            "start each one with a `tierkeep run` and a path of its own, give each Trainer a "
            "CheckpointCallback in the script, or use `tierkeep run --folder`"
        )
    _owner = weakref.ref(trainer)


def begin() -> None:
    """Reports that the steps of this process belong to a supported trainer."""
    global _is_attached
    _is_attached = True
    _stop.ignore_repeats()
    if is_launched():
        _create(_report("attached"))
        _report("unprotected").unlink(missing_ok=True)
        _report("finished", "reading").unlink(missing_ok=True)


def finish() -> None:
    """Reports the end of a training run."""
    if is_launched():
        _create(_finished())


def finish_reading() -> None:
    """Reports a process that has only loaded a step, as a job does that was finished before."""
    if is_launched():
        _create(_report("finished", "reading"))
        _status.show(f"this process has only loaded checkpoints, and has saved nothing to {run()}")


def finish_own_loop() -> None:
    """Reports a script that has closed its own Checkpointer. A trainer may still follow."""
    begin()
    _create(_report("finished", "reading"))


def has_finished() -> bool:
    """Whether a training run of the command has ended."""
    return is_launched() and _finished().exists()


def train_further() -> None:
    """Takes back `finish`."""
    if is_launched():
        _finished().unlink(missing_ok=True)


@contextlib.contextmanager
def training() -> Iterator[None]:
    """Reports the beginning of a training run, and its end unless it raises."""
    begin()
    yield
    finish()


def on_first_step() -> None:
    """Called after the first step of any optimizer."""
    if _is_attached:
        return
    if any(name.startswith("torchtitan.components.checkpoint") for name in list(sys.modules)):
        warn_unprotected(TITAN_IS_OFF)
    else:
        _create(_report("unprotected"))
        _status.show(
            f"warning: this process trains outside the Transformers Trainer and Lightning, so it "
            f"saves NOTHING to {run()}: pass --folder with the folder of its checkpoints"
        )


@functools.cache
def warn_unprotected(why: str) -> None:
    """Reports once that this process trains without tierkeep."""
    if is_launched():
        _create(_report("unprotected"))
    _status.show(f"warning: tierkeep saves NOTHING, because {why}")


def announce(name: str, origin: object, destination: str | None = None) -> None:
    """Logs that the callback is attached to the class `name`, and what it resumes from."""
    start = f"resuming from {origin}" if origin else "starting at step 0"
    _status.report(f"attached to {name}: {start}, saving to {destination or run()}")


def announce_own(destination: str | os.PathLike[str], what: str) -> None:
    """Logs that the script uses tierkeep already."""
    path = os.fspath(destination)
    is_other = is_launched() and not is_run(path)
    if is_other and parent(run()):
        raise InvalidError(
            f"--resume-from does not apply to the script's own {what}, which saves to {path}: "
            "pass resume_from= to that"
        )
    unused = f", and nothing to {run()}" if is_other else ""
    _status.show(f"the script's own {what} saves to {path}{unused}")


def announce_own_callback(destination: str | os.PathLike[str]) -> None:
    """Results go only to the command's run, because a script's runs may share one output folder."""
    announce_own(destination, "CheckpointCallback")
    if not is_run(destination):
        _status.show(
            "warning: this trainer's output folder is NOT stored: keep it, or start the command "
            f"with `tierkeep run {os.fspath(destination)}`"
        )


def _report(kind: str, key: str | None = None) -> Path:
    return reports() / f"{kind}-{key or os.getpid()}"


def _finished() -> Path:
    return _report("finished", os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))


def _create(report: Path) -> None:
    with contextlib.suppress(FileNotFoundError):  # The launcher is on another node.
        report.touch()
