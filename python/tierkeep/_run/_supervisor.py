"""What the process that has started this one will do if it fails: torchrun, or `tierkeep run`.

`tierkeep run` passes its plan in a variable, and reads reports from a folder. Each open rank leaves
a file there, so that the command can store its newest step (`node-agent/src/run/last_copies.rs`).
For `--hang-after`, a heartbeat there shows that the rank is training (`hang.rs` in that folder).

# Invariants

- The command watches a process only from the end of its first step until its Checkpointers close.
- While any rank of the job waits for tierkeep, as for a slow tier, all ranks count as training. The
  waiting rank tells those on other nodes through the store of the process group.
"""

from __future__ import annotations

import contextlib
import faulthandler
import fcntl
import itertools
import json
import logging
import os
import signal
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tierkeep._base.settings._address import run_key
from tierkeep._cluster.ranks.entries import SharedEntries
from tierkeep._tierkeep import Handle, slices_waited

logger = logging.getLogger("tierkeep")

#: How often the thread looks for waits within the command's limit.
_LOOKS = 5
_LINE_BYTES = 80

#: By process, the heartbeat that its Checkpointers share.
_running: dict[int, _Heartbeat] = {}
_numbers = itertools.count()
#: The processes that have reported a stop.
_stopped: set[int] = set()


def plan() -> dict[str, Any]:
    """The plan of `tierkeep run`. Empty without that command."""
    found: dict[str, Any] = json.loads(os.environ.get("_TIERKEEP_ATTACH") or "{}")
    return found


def reports() -> Path | None:
    """Its folder, if the command runs on this node and is new enough to store steps."""
    given = plan()
    is_here = "restarts_left" in given and os.path.isdir(given["reports"])
    return Path(given["reports"]) if is_here else None


def will_restart(env: Mapping[str, str]) -> bool:
    """Whether a failed rank is started again on this node, where its RAM and its agent wait."""
    restarts = env.get("TORCHELASTIC_RESTART_COUNT", "")
    limit = env.get("TORCHELASTIC_MAX_RESTARTS", "")
    if restarts.isdecimal() and limit.isdecimal() and int(restarts) < int(limit):
        return True
    return reports() is not None and plan()["restarts_left"] > 0


def report_stop() -> None:
    """The ranks have agreed to stop for a signal, so the command must not be restarted."""
    if (folder := reports()) is not None:
        _stopped.add(os.getpid())
        with contextlib.suppress(OSError):
            (folder / "stopped").touch()


class OpenRank:
    """The reports of one rank."""

    def __init__(self, rank: int, world_size: int) -> None:
        self._rank, self._world_size = rank, world_size
        self._file: Path | None = None
        self._wants_heartbeat = plan().get("hang_after_s") is not None and reports() is not None
        self._heartbeat: _Heartbeat | None = None

    def beat(self, handle: Handle | None) -> None:
        """A step or a save has ended."""
        if self._wants_heartbeat and handle is not None:
            self._wants_heartbeat, rank = False, self._rank
            try:
                if os.getpid() not in _running:
                    entries = SharedEntries(rank, self._world_size)
                    _running[os.getpid()] = _Heartbeat(rank, entries, handle.attempt_name())
                self._heartbeat = _running[os.getpid()]
                self._heartbeat.users += 1
            except OSError as error:
                logger.warning("--hang-after does not watch rank %d: %s", rank, error)
        if self._heartbeat is not None:
            self._heartbeat.beat()

    def stop_beating(self) -> None:
        heartbeat, self._heartbeat, self._wants_heartbeat = self._heartbeat, None, False
        if heartbeat is not None:
            heartbeat.leave()

    @property
    def is_reported(self) -> bool:
        """Whether `tierkeep run` stores this rank's newest step before it exits."""
        return self._file is not None

    def report(self, settings: Mapping[str, Any], options: object, agent_dir: str | None) -> None:
        """`options` are those of the bucket, and `agent_dir` belongs to the job's own agent."""
        self.withdraw()
        folder = reports()
        if folder is None:
            return
        if os.getpid() not in _stopped:  # torchrun stops its ranks before it restarts them.
            with contextlib.suppress(OSError):
                (folder / "stopped").unlink()
        destination = os.fsdecode(settings["destination"])
        run = settings.get("object") or destination
        keeper: dict[str, Any]
        if agent_dir is not None:
            keeper = {"agent": agent_dir}
        elif settings["agent"] is None and _is_named(run, options):
            ram_root = os.path.dirname(os.fsdecode(settings["ram_dir"]))
            keeper = {"ram": {"destination": destination, "ram_root": ram_root}}
        else:
            return  # An installed agent outlives the job.
        file = folder / f"rank-{os.getpid()}-{next(_numbers)}"
        with contextlib.suppress(OSError):  # The rank then waits for its own copies.
            file.write_text(json.dumps(keeper))
            self._file = file

    def withdraw(self) -> None:
        """The rank has stored its last step."""
        file, self._file = self._file, None
        if file is not None:
            with contextlib.suppress(OSError):
                file.unlink()


def _is_named(run: str, options: object) -> bool:
    """Whether the command line has this run, and the options to reach it."""
    named = plan()["options"]
    has_options = not options or options == named.get("storage_options")
    return has_options and run_key(run) == run_key(named["destination"])


class _Heartbeat:
    """The file that this process rewrites. Its lock ends with the process."""

    def __init__(self, rank: int, entries: SharedEntries, attempt: str | None) -> None:
        folder = Path(plan()["reports"])
        self.users = 0
        self._rank = rank
        self._beats = itertools.count()
        self._has_ended = threading.Event()
        self._file = (folder / f"steps-{os.getpid()}").open("wb", buffering=0)
        self._stacks = (folder / f"stacks-{os.getpid()}").open("w")
        faulthandler.register(signal.SIGURG, self._stacks, all_threads=True)
        fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        arguments = (entries, f"tierkeep/{attempt}/waiting", plan()["hang_after_s"])
        threading.Thread(
            target=self._excuse_waits, args=arguments, name="tierkeep-heartbeat", daemon=True
        ).start()

    def beat(self) -> None:
        line = f"rank {self._rank}, beat {next(self._beats)}".ljust(_LINE_BYTES)
        with contextlib.suppress(OSError, ValueError):  # Another thread may have closed the file.
            os.pwrite(self._file.fileno(), line.encode(), 0)

    def leave(self) -> None:
        self.users -= 1
        if self.users == 0:
            del _running[os.getpid()]
            self._has_ended.set()
            faulthandler.unregister(signal.SIGURG)
            self._stacks.close()
            self._file.close()

    def _excuse_waits(self, entries: SharedEntries, key: str, limit_s: float) -> None:
        """A waiting rank posts the next of a series of entries, which each rank follows."""
        number = 0
        slices = slices_waited()
        while not self._has_ended.wait(limit_s / _LOOKS):
            before, slices = slices, slices_waited()
            if slices != before:
                self.beat()
                entries.post(f"{key}-{number}", f"rank {self._rank}")
            with contextlib.suppress(RuntimeError):  # The store has ended with rank 0.
                while entries.read(f"{key}-{number}") is not None:
                    number += 1
                    self.beat()
