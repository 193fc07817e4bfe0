"""Where one rank runs: its node, the run's folders there, and the node's agent."""

from __future__ import annotations

import contextlib
import errno
import os
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from tierkeep._base._files import has_steps, is_locked, nearest, read, replace
from tierkeep._base.settings._address import is_url
from tierkeep._tierkeep import agent_peers, folder_of, is_local_folder, node_facts, settings_for

#: "lone" and "mesh" are installed agents, without and with gossip. "unknown" is one that is named
#: but not there yet, or refuses this rank. "job": the user wants the job's own.
AgentKind = Literal["off", "none", "lone", "mesh", "unknown", "job"]

#: A file in the run's folder if its jobs start their own agents. It has a random id of the folder.
MARKER = "_job_agents"
#: How that id begins if all nodes share the folder. The core knows this too (`config/job.rs`).
SHARED = "shared-"
#: An agent writes only its pid into a rank's lock. A trainer writes a lease, which is longer.
_PID_BYTES_MAX = 16


@dataclass(frozen=True, slots=True)
class Place:
    #: The run's folder, or its URL if it has no disk.
    path: str
    bucket: str | None
    #: The folder with the run's records, which is in RAM if it has no disk.
    home: str
    ram_root: str
    ram_dir: str
    agent_dir: str
    host: str
    #: Equal for ranks that share their RAM tier.
    node: str
    #: The cores that the process may use, as a bit mask.
    cores: int
    saves: bool
    is_writable: bool
    #: The disk is read-only or failing, and the bucket can take its place.
    needs_bucket: bool
    wants_replicas: bool
    #: The user has set `replicas=0`.
    declines_replicas: bool
    agent: AgentKind
    #: The name of an agent that gossips and, on rank 0, those of all that it knows.
    agent_names: list[str]
    has_token: bool
    #: The run's last start here had installed agents that gossip.
    had_installed: bool
    folder_id: str | None
    wait_s: float
    lock_wait_s: float

    @classmethod
    def look(cls, path: str, given: dict[str, Any], requested_agent: str | None) -> Place:
        """`given` are the rank's settings, and `requested_agent` is what the user has said about
        agents.
        """
        settings, facts = settings_for(path, given), node_facts(path, given)
        socket, host = settings["agent"], os.uname().nodename
        names = None if socket is None else agent_peers(socket, settings["rank"] == 0)
        kind: AgentKind = "unknown" if names is None else "mesh" if names else "lone"
        if socket is None:
            kind = (
                "off" if requested_agent == "off" else "job" if requested_agent == "job" else "none"
            )
        ram = facts["ram_root"]
        boot = read(Path("/proc/sys/kernel/random/boot_id"))
        return cls(
            path=os.fsdecode(settings["destination"]),
            bucket=settings.get("object"),
            ram_dir=os.fsdecode(settings["ram_dir"]),
            host=host,
            node=f"{host} {boot} {nearest(Path(ram)).stat().st_dev} {ram}",
            cores=sum(1 << core for core in os.sched_getaffinity(0)),
            saves=settings["rank"] in settings["savers"],
            is_writable=os.access(nearest(Path(facts["home"])), os.W_OK)
            and not _is_unreadable(Path(facts["home"], MARKER)),
            needs_bucket="object" in settings
            and not is_url(path)
            and _is_broken(Path(facts["home"])),
            wants_replicas=bool(settings["replicas"]) or settings["redundancy"] != "copies",
            declines_replicas=settings["replicas"] == 0,
            agent=kind,
            agent_names=names or [],
            folder_id=read(Path(facts["home"], MARKER)),
            **facts,
        )

    @property
    def has_disk(self) -> bool:
        return not is_url(self.path)

    @property
    def is_marked_as_shared(self) -> bool:
        """The run has had agents of its own, but can be resumed without them."""
        return (self.folder_id or "").startswith(SHARED)

    @property
    def bucket_folder(self) -> str | None:
        """The folder of a file:// URL."""
        return folder_of(self.bucket or "")

    def needs_ram(self) -> bool:
        """The disk is full, and RAM has steps. Only an agent can record a start without the disk.

        This writes to the disk, so it waits behind the shards that an agent is still writing.
        """
        return self.has_disk and has_steps(self.ram_dir) and _is_full(Path(self.home))

    def is_locked_by_agents(self) -> bool:
        """Whether a job's own agent on any node has a rank of this run in a shared folder."""
        locks = Path(self.home, "_locks").glob("rank-*")
        return self.is_marked_as_shared and any(map(_is_locked_by_agent, locks))

    def mark(self, folder_id: str | None) -> None:
        """Notes that the run uses its own agents or, with None, installed ones."""
        marker = Path(self.home, MARKER)
        with contextlib.suppress(OSError):  # The job goes on without a broken disk.
            if folder_id is None:
                marker.unlink(missing_ok=True)
                return
            is_outdated = self.is_marked_as_shared and not folder_id.startswith(SHARED)
            if is_outdated or not read(marker):
                replace(marker, folder_id)


def _is_locked_by_agent(lock: Path) -> bool:
    # Does not open a trainer's lock, because closing it would release this process's own.
    with contextlib.suppress(OSError):
        if lock.stat().st_size <= _PID_BYTES_MAX:
            with lock.open("r+b") as file:
                return is_locked(file)
    return False


def _is_unreadable(file: Path) -> bool:
    try:
        file.read_bytes()
    except OSError as error:
        return error.errno == errno.EIO
    return False


def _is_full(home: Path) -> bool:
    try:
        with tempfile.TemporaryFile(dir=home, buffering=0) as file:
            file.write(bytes(4096))
            if not is_local_folder(home):
                os.fsync(file.fileno())  # A file server refuses the bytes only now.
    except OSError as error:
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    return False


def _is_broken(home: Path) -> bool:
    try:
        with contextlib.suppress(FileNotFoundError):
            home.stat()
        tempfile.TemporaryFile(dir=nearest(home)).close()
    except OSError as error:
        return error.errno in (errno.EIO, errno.EROFS)
    return False
