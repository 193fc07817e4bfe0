"""`tierkeep run` without `--folder`: starts the command so that its trainers get the callback.

The Rust command executes this module, with its flags as JSON and then the training command.
`tierkeep/_attach` is the part inside the training processes, and lists the reports that they leave.

# Invariants

- The exit code is 0 only if a trainer has finished with the callback, and none has trained without.
- After a failure or a signal, no process of the command is left, except the job's agent.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

_PLAN = "_TIERKEEP_ATTACH"
_STOPS = {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM}
_FORWARDED = _STOPS | {signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM}
_SI_KERNEL = 0x80
#: How long processes may outlive the command: after a failure, and to save after SIGTERM.
_FAILURE_SECONDS, _STOP_SECONDS = 30, 1800
#: How long a command may load its model and data without a warning, in units of `--warn-after`.
_LOADING = 15
_ADVICE = (
    "tierkeep attaches to Trainer.train of Transformers, Trainer.fit of Lightning, and the "
    "checkpoint managers of torchtitan and Orbax, in processes on this node that inherit "
    "PYTHONPATH. For any other command, pass --folder with the folder of its checkpoints"
)


def environment(flags: dict[str, Any], reports: str) -> dict[str, str]:
    """The variables that attach the callback. `reports` is an empty folder."""
    paths = (name for name in ("destination", "disk", "ram_dir") if flags.get(name))
    options: dict[str, Any] = {name: flags[name] for name in paths}
    options["storage_options"] = flags.get("storage_options") or None
    folders = str(Path(__file__).with_name("startup")), os.environ.get("PYTHONPATH")
    return {
        _PLAN: json.dumps({"options": options, "reports": reports}),
        "PYTHONPATH": os.pathsep.join(filter(None, folders)),
        **({"TIERKEEP_ACCEPT_OLDER": "1"} if flags.get("accept_older") else {}),
    }


class _Start:
    """One start of the command. It stays in this process group, so it keeps the terminal."""

    def __init__(self, flags: dict[str, Any], reports: str) -> None:
        self._reports, self._variables = Path(reports), environment(flags, reports)
        self._warn_at: float = time.monotonic() + _LOADING * flags["warn_after_s"]
        #: Signals that are ignored, as under `nohup`, stay so.
        self._signals = {one for one in _FORWARDED if signal.getsignal(one) != signal.SIG_IGN}
        #: The signal that has asked the job to stop.
        self.stop = 0

    def run(self, command: list[str]) -> int:
        """Returns the exit code, as a shell reports it."""
        blocked = {*self._signals, signal.SIGCHLD}
        signal.pthread_sigmask(signal.SIG_BLOCK, blocked)
        process = subprocess.Popen(
            command,
            env=os.environ | self._variables,
            close_fds=False,
            preexec_fn=lambda: signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked),
        )
        while (code := process.poll()) is None:
            if number := self._next_signal(1):
                process.send_signal(number)
            if time.monotonic() > self._warn_at and not self._has("*"):
                self._warn_at = float("inf")
                _log(f"warning: no trainer has started yet, so nothing is saved. {_ADVICE}")
        if code == 0 and (not self.stop or self._has("finished")):
            return 0
        self._end_orphans()
        return 128 + self.stop if self.stop else 128 - code if code < 0 else code

    def objection(self) -> str | None:
        """Why a command that has exited with 0 is no success."""
        if not self._has("attached"):
            return f"nothing was saved, because the callback was never attached. {_ADVICE}"
        if self._has("unprotected"):
            return f"a process has trained without checkpoints. {_ADVICE}"
        if not self._has("finished"):
            return "training has not finished: start the same command again to resume"
        return None

    def _has(self, report: str) -> bool:
        return any(self._reports.glob(f"{report}-*"))

    def _next_signal(self, seconds: float) -> int | None:
        """Waits for a signal, and returns it if the command has not received it too."""
        info = signal.sigtimedwait({*self._signals, signal.SIGCHLD}, seconds)
        if info is None or info.si_signo not in self._signals:
            return None
        if info.si_signo in _STOPS:
            self.stop = info.si_signo
        is_key = info.si_signo in (signal.SIGINT, signal.SIGQUIT) and info.si_code == _SI_KERNEL
        return None if is_key else info.si_signo

    def _end_orphans(self) -> None:
        """Shell scripts and many tools die of SIGTERM without passing it on to their workers."""
        seconds = _STOP_SECONDS if self.stop == signal.SIGTERM else _FAILURE_SECONDS
        deadline = time.monotonic() + seconds
        asked: set[int] = set()
        while (parents := self._processes()) and time.monotonic() < deadline:
            orphans = {pid for pid, parent in parents.items() if parent not in parents}
            _send(orphans - asked, signal.SIGTERM)
            asked |= orphans
            self._next_signal(0.1)
        _send(set(parents), signal.SIGKILL)

    def _processes(self) -> dict[int, int]:
        """The live processes of this start, each with its parent."""
        mark, parents = f"{_PLAN}={self._variables[_PLAN]}".encode(), {}
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if mark in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
                    parents[int(pid)] = int(fields[1])
        return parents


def _send(pids: set[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, number)


def _log(text: str) -> None:
    print(f"tierkeep: {text}", file=sys.stderr)


def main(flags: dict[str, Any], command: list[str]) -> int:
    """Runs `command` until it succeeds or has no restart left; returns the exit code."""
    restarts = 0
    while True:
        with tempfile.TemporaryDirectory(prefix="tierkeep-run-") as reports:
            start = _Start(flags, reports)
            try:
                code = start.run(command)
            except OSError as error:
                _log(f"error: could not start {command[0]}: {error.strerror}")
                return 127 if isinstance(error, FileNotFoundError) else 126
            if code == 0 and (objection := start.objection()):
                _log(f"error: {objection}")
                return 1
        if code == 0 or start.stop or restarts == flags["restarts"]:
            return code
        restarts += 1
        _log(f"the command ended with code {code}: restart {restarts} of {flags['restarts']}")


if __name__ == "__main__":
    sys.exit(main(json.loads(sys.argv[1]), sys.argv[2:]))
