"""The job's own agent on this node, as the node's lowest rank starts, keeps and releases it.
`node-agent/src/service/job.rs` has the agent's side, and lists the files that both use.

# Invariants

- Only the holder of the lease starts or stops the agent, so a live job's agent is never replaced.
- While the lease is held, an agent that dies is started again.
- The agent is no child of the trainer, and shares neither its session nor its output. So it
  outlives the trainer, also under Ray, and holds up no launcher.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import logging
import os
import select
import shutil
import signal
import stat
import subprocess
import sys
import threading
from pathlib import Path
from typing import IO, Any

from tierkeep._base._files import is_locked, read, replace
from tierkeep._cluster.nodes.place import Place
from tierkeep._cluster.ranks.store import until
from tierkeep._tierkeep import __file__ as _EXTENSION
from tierkeep._tierkeep import agent_peers
from tierkeep.errors import FencedError, InvalidError, UnavailableError

logger = logging.getLogger("tierkeep")

#: Takes the cores of all the node's ranks, loads only the extension module, and ignores the signals
#: that schedulers send to a whole job.
_PROGRAM = """\
import _signal, posix, sys
if posix.fork(): posix._exit(0)
mask = int(sys.argv.pop(1), 16)
try: posix.sched_setaffinity(0, [core for core in range(mask.bit_length()) if mask >> core & 1])
except OSError: pass
from importlib.machinery import ExtensionFileLoader, ModuleSpec
for name in "SIGHUP", "SIGUSR1", "SIGUSR2": _signal.signal(getattr(_signal, name), _signal.SIG_IGN)
_signal.signal(_signal.SIGINT, _signal.SIG_DFL)
loader = ExtensionFileLoader("tierkeep._tierkeep", sys.argv[1])
module = loader.create_module(ModuleSpec(loader.name, loader, origin=loader.path))
loader.exec_module(module)
sys.exit(module.command(sys.argv[2:]))
"""

_START_SECONDS = 60.0
#: A shorter wait for the lease is most often for a process that is exiting.
_QUIET_SECONDS = 0.5
#: How long `close` waits for the other ranks to close. They may be waiting for this one.
_OTHERS_SECONDS = 10.0

#: A POSIX lock belongs to the process, so a second Checkpointer of a run takes over from the first.
_holders: dict[Path, JobAgent] = {}


def fingerprint(ram_bytes_max: int | None) -> str:
    """Differs if an agent that started now would behave differently, as with new credentials."""
    prefixes = ("AWS_", "GOOGLE_", "AZURE_", "TIERKEEP_")
    variables = sorted(item for item in os.environ.items() if item[0].startswith(prefixes))
    built = os.stat(_EXTENSION).st_mtime_ns
    return hashlib.sha256(ascii((variables, built, ram_bytes_max)).encode()).hexdigest()


def is_leased_by_this_process(agent_dir: Path) -> bool:
    return agent_dir in _holders and not _holders[agent_dir].is_released


class JobAgent:
    """Creating one takes the lease.

    Raises:
        FencedError: another live job has it.
    """

    def __init__(self, place: Place) -> None:
        self._place, self._dir = place, Path(place.agent_dir)
        self._has_started = False
        self._released, self._starting = threading.Event(), threading.Lock()
        self._lease: IO[bytes] | None = None
        self.socket = self._dir / "agent.sock"
        if earlier := _holders.get(self._dir):
            earlier.release()
        if not self._wait_for_lease():
            raise FencedError(
                f"{place.path} is in use by a live job on {place.host}: give this job a path of "
                "its own, or stop the other job first"
            )
        _holders[self._dir] = self
        for name in ("closed", "ending"):
            (self._dir / name).unlink(missing_ok=True)

    @property
    def is_released(self) -> bool:
        return self._released.is_set()

    def _wait_for_lease(self) -> bool:
        place = self._place
        if until(self._take_lease, min(place.lock_wait_s, _QUIET_SECONDS)):
            return True
        if place.lock_wait_s <= _QUIET_SECONDS:
            return False
        logger.warning(
            "%s is locked by a job on %s: waiting up to %d s for it to end",
            *(place.path, place.host, place.lock_wait_s),
        )
        return until(self._take_lease, place.lock_wait_s - _QUIET_SECONDS)

    def _take_lease(self) -> bool:
        self._dir.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = self._dir / "lease"
        # An agent that ends deletes the file and the folder.
        with contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as stack:
            self._dir.mkdir(mode=0o700, exist_ok=True)
            folder, owners = self._dir.lstat(), (0, os.geteuid())
            is_private = stat.S_ISDIR(folder.st_mode) and not folder.st_mode & 0o077
            if not (is_private and {folder.st_uid, self._dir.parent.stat().st_uid} <= {*owners}):
                raise InvalidError(
                    f"other users can access {self._dir} on {self._place.host}, so the job's key "
                    "cannot be stored there: set TIERKEEP_RAM_DIR to a folder of your own"
                )
            file = stack.enter_context(path.open("ab"))
            with contextlib.suppress(BlockingIOError):
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if os.path.samestat(os.fstat(file.fileno()), path.stat()):
                    self._lease = file
                    stack.pop_all()
        return self._lease is not None

    def _is_alive(self) -> bool:
        try:
            with (self._dir / "run.lock").open("r+b") as file:
                return is_locked(file)
        except (BlockingIOError, PermissionError):
            return True
        except FileNotFoundError:
            return False

    def peers(self) -> list[str]:
        """The live agents that this one knows. Empty if it does not answer."""
        return agent_peers(self.socket, True) or []

    def started_with(self) -> dict[str, Any] | None:
        """The `identity` that an earlier trainer has given to `configure`, if its agent answers."""
        identity: dict[str, Any] | None = json.loads(read(self._dir / "identity.json") or "null")
        return identity if self.peers() else None

    def stop(self) -> None:
        """Ends the agent of an earlier start. What it has in RAM stays."""
        for number in (signal.SIGINT, signal.SIGKILL):
            if self._is_alive() and (pid := read(self._dir / "run.lock")):
                with contextlib.suppress(OSError):  # In another container the pid is another one's.
                    if os.fsencode(self._dir) in Path(f"/proc/{pid}/cmdline").read_bytes():
                        os.kill(int(pid), number)
                until(lambda: not self._is_alive(), 5)

    def configure(self, identity: dict[str, Any], settings: dict[str, Any], job: object) -> None:
        files = {name: str(self._dir / name) for name in identity["secrets"]}
        for name, text in identity["secrets"].items():
            if read(self._dir / name) != text.strip():
                replace(self._dir / name, text)
        settings = {**settings, **files, "tls_ca": files["tls_cert"], "idle": "5m"}
        settings |= {"socket": str(self.socket), "state_dir": str(self._dir)}
        settings |= {"ram_dir": self._place.ram_root, "node": identity["name"]}
        lines = (f"{k} = {json.dumps(v, ensure_ascii=False)}\n" for k, v in settings.items() if v)
        replace(self._dir / "agent.toml", "".join(lines))
        replace(self._dir / "job.json", json.dumps(job))
        replace(self._dir / "identity.json", json.dumps(identity))

    def keep_running(self) -> None:
        """Starts the agent unless it is alive, now and until `release`."""
        self._start()
        threading.Thread(target=self._watch, name="tierkeep-agent", daemon=True).start()

    def _start(self) -> None:
        log = self._dir / "agent.log"
        with self._starting:
            if self._released.is_set() or self._is_alive():
                return
            python = [sys.executable, "-S", "-c", _PROGRAM, hex(self._place.cores), _EXTENSION]
            env = {"TIERKEEP_LOG": "warn", **os.environ, "PYTHONSAFEPATH": "1"}
            env.pop("_TIERKEEP_ATTACH", None)
            env.pop("_TIERKEEP_START", None)  # `tierkeep run` ends the processes that have it.
            with log.open("ab") as file:
                parent = subprocess.Popen(
                    [*python, "tierkeep", "agent", "job", self._dir],
                    env=env,
                    stdin=subprocess.PIPE,
                    stdout=file,
                    stderr=file,
                    start_new_session=True,
                )
            self._has_started = True
            # Before the agent has its lock, only the closing of its input shows that it has died.
            with parent:
                assert parent.stdin is not None
                (closed := select.poll()).register(parent.stdin, select.POLLERR)
                until(lambda: self.peers() or closed.poll(0), _START_SECONDS)
        if not self.peers():
            last = " ".join((read(log) or "").splitlines()[-2:])
            raise UnavailableError(f"the job's agent on {self._place.host} did not start: {last}")

    def _watch(self) -> None:
        pause = 0.5
        while not self._released.wait(pause):
            if not self._is_alive() and not self._released.is_set():
                logger.warning("the job's agent on %s has died: restarting it", self._place.host)
                try:
                    self._start()
                    pause = 0.5
                except (UnavailableError, OSError) as error:
                    logger.error("%s", error)
                    pause = min(2 * pause, 60)

    def release(self) -> None:
        """Leaves the agent to wait for a restart."""
        with self._starting:
            self._released.set()
            if self._lease is not None:
                self._lease.close()

    def finish(self, seconds: float) -> None:
        """Tells the agent that no restart will come, and waits for its end. A scheduler kills it
        when the trainers exit, and its memory would stay.
        """
        if self._released.is_set():
            return
        with contextlib.suppress(OSError):
            (self._dir / "closed").touch()
        self.release()
        ending = self._dir / "ending"
        until(lambda: ending.exists() or not self._is_alive(), min(seconds, _OTHERS_SECONDS))
        until(lambda: not (ending.exists() and self._is_alive()), seconds)
        if not self.socket.exists() or not (self._dir / "closed").exists():
            until(lambda: not self._is_alive(), min(seconds, 1))

    def abandon(self) -> None:
        """After a start that has failed: leaves nothing that this start has created."""
        self._released.set()
        if self._has_started:
            self.stop()
        if not self._is_alive():
            with contextlib.suppress(OSError):
                for file in sorted(self._dir.iterdir(), key=lambda file: file.name == "lease"):
                    shutil.rmtree(file) if file.is_dir() else file.unlink()
                self._dir.rmdir()
        self.release()
