"""`tierkeep doctor --devices`: runs `_trial` on each GPU, and finishes the command's report.

This process never initialises CUDA. Its forks do, so it survives a driver that crashes or hangs.
"""

from __future__ import annotations

import contextlib
import json
import logging.handlers
import multiprocessing
import os
import platform
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from importlib import metadata
from pathlib import Path
from typing import Any

_TIMEOUT_SECONDS = 120
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_REPORT = "do not rely on checkpoints from this device; report this output as a bug"

Finding = dict[str, str]


class _TrialError(Exception):
    """A forked process has failed."""


def main(task: dict[str, Any]) -> int:
    """`task` has the RAM directory and the findings so far. Returns the exit code."""
    for number in _SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, _exit)
    # The settings of a job must not send the trial to its bucket or its agent.
    for name in [name for name in os.environ if name.startswith("TIERKEEP_")]:
        del os.environ[name]
    os.environ["TIERKEEP_QUIET"] = "1"  # The runs of the check mean nothing to the user.
    findings = task["findings"]
    width = max(len(one["topic"]) for one in [*findings, _finding("ok", "")])
    for one in _check(Path(task["ram_dir"])):
        findings.append(one)
        if not task["json"]:
            fix = f"{'':{width + 11}}-> {one['fix']}\n" if "fix" in one else ""
            sys.stdout.write(f"{one['level']:7}  {one['topic']:{width}}  {one['found']}\n{fix}")
            sys.stdout.flush()
    levels = [one["level"] for one in findings]
    counts = {f"{level}s": levels.count(level) for level in ("error", "warning")}
    if task["json"]:
        sys.stdout.write(json.dumps({"findings": findings, **counts}, indent=2) + "\n")
    else:
        words = (f"{count} {word[:-1] if count == 1 else word}" for word, count in counts.items())
        sys.stderr.write(", ".join(words) + "\n")
    return int("error" in levels)


def _exit(number: int, _: object) -> None:
    for other in _SIGNALS:  # A second Ctrl-C must not interrupt the cleanup.
        signal.signal(other, signal.SIG_IGN)
    sys.exit(128 + number)


def _finding(level: str, found: str, **fix: str) -> Finding:
    return {"level": level, "topic": "devices", "found": found, **fix}


def _check(ram_root: Path) -> Iterator[Finding]:
    fix = "run this in the job's Python environment, on a machine with a GPU"
    try:
        from tierkeep._cli import device_trial

        names = _forked(set(), device_trial.device_names)
    except (ImportError, OSError, _TrialError) as error:
        yield _finding("warning", f"not checked: PyTorch cannot be used: {error}", fix=fix)
        return
    ours = f"tierkeep {metadata.version('tierkeep')}, Python {platform.python_version()}"
    yield _finding("note", f"{ours}, {device_trial.versions()}, Linux {platform.release()}")
    if not names:
        yield _finding("warning", "not checked: PyTorch finds no GPU", fix=fix)
    for index, name in enumerate(names):
        label = f"cuda:{index} ({name})"
        logged: set[str] = set()
        try:
            with _scratch(Path(tempfile.gettempdir())) as disk, _scratch(ram_root) as ram:
                trial = device_trial.Trial(f"cuda:{index}", disk, ram)
                trial = _forked(logged, trial.save)
                trial = _forked(logged, trial.restore)
        except OSError as error:
            fix = "set TMPDIR and --ram-dir to writable folders with 2 GiB of room"
            yield _finding("warning", f"{label}: not checked: {error}", fix=fix)
        except _TrialError as error:
            if "out of memory" in str(error) or "busy or unavailable" in str(error):
                fix = "the GPU is full or busy: try again when no job uses it"
                yield _finding("warning", f"{label}: not checked: {error}", fix=fix)
            else:
                yield _finding("error", f"{label}: {error}", fix=_REPORT)
        else:
            yield _finding("ok", f"{label}: all saves, and the restores after a kill, are exact")
            yield from (_finding("note", f"cuda:{index}: {line}") for line in trial.timings())
        yield from (_finding("warning", f"cuda:{index}: {line}") for line in sorted(logged))


@contextlib.contextmanager
def _scratch(place: Path) -> Iterator[Path]:
    """A temporary folder on the file system of `place`, which need not exist."""
    parent = next(path for path in (place, *place.parents) if path.exists())
    with tempfile.TemporaryDirectory(prefix="tierkeep-doctor-", dir=parent) as folder:
        yield Path(folder).absolute()


def _forked(logged: set[str], work: Callable[[], Any]) -> Any:
    """The result of `work` in a new process, which is then killed. Collects its warnings."""
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    process = context.Process(target=_serve, args=(work, sender))
    # The child keeps the signals blocked, and this process gets them once it can kill the child.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    process.start()
    try:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        sender.close()
        if not receiver.poll(_TIMEOUT_SECONDS):
            raise _TrialError(f"no result after {_TIMEOUT_SECONDS} s: the GPU is busy, or hangs")
        result, warnings = receiver.recv()
    except EOFError:
        process.join(_TIMEOUT_SECONDS)
        raise _TrialError(f"the process crashed with exit code {process.exitcode}") from None
    finally:
        process.kill()
        process.join(_TIMEOUT_SECONDS)
    if isinstance(result, _TrialError):
        raise result
    logged.update(warnings)
    return result


def _serve(work: Callable[[], Any], sender: Any) -> None:
    log = logging.handlers.BufferingHandler(sys.maxsize)
    log.setLevel(logging.WARNING)
    logging.getLogger("tierkeep").handlers = [log]
    try:
        result = work()
    except Exception as error:
        result = _TrialError(str(error).partition("\n")[0].partition(". ")[0] or repr(error))
    sender.send((result, [record.getMessage() for record in log.buffer]))
    signal.raise_signal(signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(main(json.loads(sys.argv[1])))
