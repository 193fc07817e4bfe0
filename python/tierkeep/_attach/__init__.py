"""The part of `tierkeep run` without `--folder` that runs in the command's training processes.

`_tierkeep_launcher/startup` calls `train` of the modules `transformers` and `lightning` here in
place of the trainer's own method. They report to the launcher with empty files in a folder:

| file | meaning |
|---|---|
| `attached-<pid>` | a trainer has started with the callback |
| `unprotected-<pid>` | an optimizer has stepped in a process without such a trainer |
| `finished-<torchrun's restarts>` | the trainer has finished |
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tierkeep._run import _stop
from tierkeep._settings._address import run_key
from tierkeep._settings._checks import setting
from tierkeep.errors import InvalidError

#: With one of these settings, the user has chosen a schedule.
_SCHEDULES = ("every", "every_minutes", "disk_every", "object_every")

#: The trainer of this process that saves to the run.
_owner: weakref.ref[Any] | None = None
_is_attached = False


def _plan() -> Any:
    return json.loads(os.environ["_TIERKEEP_ATTACH"])


def run() -> str:
    """The run that the command line names."""
    return str(_plan()["options"]["destination"])


def options(model: Any) -> dict[str, Any]:
    """The arguments of the callback."""
    has_schedule = any(setting(name, None, "") for name in _SCHEDULES)
    is_peft = any(getattr(module, "peft_config", None) for module in model.modules())
    every = None if has_schedule else "auto"
    chosen = {"every": every, "trainable_only": is_peft, "stop_signals": _stop.with_ignored()}
    return {**_plan()["options"], **chosen}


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
    _create(_report("attached"))
    _report("unprotected").unlink(missing_ok=True)


@contextlib.contextmanager
def training() -> Iterator[None]:
    """Reports the beginning of a training run, and its end unless it raises."""
    begin()
    yield
    _create(_finished())


def on_first_step() -> None:
    """Called after the first step of any optimizer."""
    if not _is_attached:
        _create(_report("unprotected"))
        _log(
            f"warning: this process trains outside the Transformers Trainer and Lightning, so it "
            f"saves NOTHING to {run()}: pass --folder with the folder of its checkpoints"
        )


def announce(name: str, origin: object) -> None:
    """Logs that the callback is attached to the class `name`, and what it resumes from."""
    start = f"resuming from {origin}" if origin else "starting at step 0"
    _log(f"attached to {name}: {start}, saving to {run()}")


def announce_own(destination: str | os.PathLike[str]) -> None:
    """Logs that the script has the callback already."""
    path = os.fspath(destination)
    unused = "" if run_key(path) == run_key(run()) else f", and nothing to {run()}"
    _log(f"the script's own CheckpointCallback saves to {path}{unused}")


def _log(text: str) -> None:
    """The launcher's messages do not depend on how the tool has configured `logging`."""
    print(f"tierkeep: {text}", file=sys.stderr)


def _report(kind: str, key: str | None = None) -> Path:
    return Path(_plan()["reports"], f"{kind}-{key or os.getpid()}")


def _finished() -> Path:
    return _report("finished", os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))


def _create(report: Path) -> None:
    with contextlib.suppress(FileNotFoundError):  # The launcher is on another node.
        report.touch()
