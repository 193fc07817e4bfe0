"""Connects the nodes of a restarted job before a framework lists or loads the steps of its run.

A `Reader` reaches other nodes only through agents, and a job starts its own at its first save. But
DCP and Orbax choose and load a step before that, so each rank would see only its own node. This
module starts the agents early. It cannot know whether all ranks read, or whether they will save.

# Invariants

- No attempt begins and no lock stays taken, so an evaluator never keeps a job from starting. The
  agents wait for a save as they wait for a restart, and end if none comes.
- Agents start only if a node has a shard that the others cannot read, and no live job uses it.
- A process waits at most once for each run, and then reads what it can reach.
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tierkeep._base._files import read
from tierkeep._base.settings import _address, _agent, _launchers, _names
from tierkeep._base.settings._core import place_settings
from tierkeep._cluster.nodes import Nodes, job_agent
from tierkeep._cluster.nodes.folder import Folder
from tierkeep._cluster.nodes.place import Place
from tierkeep._cluster.ranks import identity
from tierkeep._cluster.ranks.group import RANKS_MAX, Group
from tierkeep._tierkeep import is_local_folder, reader_for
from tierkeep.errors import TierkeepError

logger = logging.getLogger("tierkeep")

#: How far apart the ranks may be. If only one rank reads, the others wait so long in a collective.
_WAIT_SECONDS = 30.0

#: The folder of a run that lists the nodes of its last start (core/FORMAT.md).
_ROSTER = "_roster"

_LOOPBACK = re.compile(r"localhost|127\.[0-9.]+|::1")

#: The runs for which this process waits no more.
_settled: set[str] = set()


def settle(run: str) -> None:
    """Notes that the job saves to `run`, so it has the agents that it needs."""
    _settled.add(_address.run_key(run))


def connect(run: str, step: int | None, options: Mapping[str, Any]) -> None:
    """Call this before reading `step` of `run` or, with None, before choosing a step."""
    ranks = identity.of_process_group()
    is_rehearsal = _address.redirect is not None
    if ranks is None or not 1 < ranks.world_size <= RANKS_MAX or is_rehearsal:
        return
    key = _address.run_key(run)
    topic = hashlib.sha256(os.fsencode(key)).hexdigest()
    readers = Group.named(ranks.rank, ranks.world_size, f"readers-{topic}")
    if _is_settled(key) or readers is None or not _may_have_other_nodes(readers.host, ranks):
        return
    view = _View(run, ranks, options)
    if view.may_start_agents():
        view.list_steps()
        if step is not None and view.is_shared(step):
            return
        if view.may_miss_steps():
            _meet(view, readers, key)
    _settled.add(key)


def _is_settled(key: str) -> bool:
    """Scripts also ask whether a step has other files, and such a path looks like a run."""
    folder = os.path.dirname(key).rstrip("/")
    if key in _settled or not folder:
        return key in _settled
    above = _names.place(folder)
    return above.step is not None and above.run in _settled


def _may_have_other_nodes(host: str | None, ranks: identity.Ranks) -> bool:
    if _launchers.has_other_nodes(os.environ, ranks.world_size):
        return True
    if "LOCAL_WORLD_SIZE" in os.environ or os.environ.get("SLURM_STEP_NUM_NODES") == "1":
        return False
    return host is not None and not _LOOPBACK.fullmatch(host)


class _View:
    """What one rank knows about the run without the others."""

    def __init__(self, run: str, ranks: identity.Ranks, options: Mapping[str, Any]) -> None:
        path, url = _address.places(run, options.get("disk"))
        self.ranks = ranks
        self.path = _address.absolute(path)
        self.given = place_settings(options, (path, url), ranks.rank, ranks.world_size)
        folder = Folder(self.path, self.given).look()
        self.place = Place.look(folder, self.given, _agent.explicit_setting(options.get("agent")))
        self._steps: list[dict[str, Any]] = []

    def may_start_agents(self) -> bool:
        place = self.place
        uses_installed = place.agent == "none" and place.had_installed
        if place.agent not in ("none", "job") or place.has_token or uses_installed:
            return False
        return not self._has_live_job()

    def _has_live_job(self) -> bool:
        agent_dir = Path(self.place.agent_dir)
        if job_agent.is_leased_by_this_process(agent_dir):
            return True
        if _is_locked(agent_dir / "run.lock"):  # An agent may still own the ranks of a dead job.
            return _is_locked(agent_dir / "lease")
        return any(map(_is_locked, Path(self.place.ram_dir).glob("_live/*")))

    def list_steps(self) -> None:
        reader = reader_for(self.place.path, {**self.given, "agent": "off"})
        self._steps = [] if reader is None else reader.steps()

    def _has_own_disk(self) -> bool:
        """Whether other nodes may have another folder under the run's path."""
        place = self.place
        if not place.has_disk or place.is_marked_as_shared:
            return False
        if place.folder_id is not None:
            return True
        is_new_here = not os.path.isdir(os.path.join(place.path, "attempts"))
        return is_new_here and is_local_folder(place.path)

    def is_shared(self, step: int) -> bool:
        """Whether every node can read `step` without agents."""
        return any(row["step"] == step and self._is_shared(row) for row in self._steps)

    def _is_shared(self, row: dict[str, Any]) -> bool:
        if not (row["complete"] and row["sealed"] and row["in_lineage"]):
            return False
        is_on_own_disk = self._has_own_disk() and is_local_folder(self.place.path)
        return "object" in row["tiers"] or not is_on_own_disk

    def has_private_shards(self) -> bool:
        """Whether this node has a part of a step that is newer than all shared ones."""
        shared = max((row["step"] for row in self._steps if self._is_shared(row)), default=-1)
        tiers = {"ram", "disk"} if self._has_own_disk() else {"ram"}
        return any(row["step"] > shared and tiers.intersection(row["tiers"]) for row in self._steps)

    def may_miss_steps(self) -> bool:
        """A shared folder without agents has no replicas, so a step needs this node's shard."""
        # Agents delete the list of their nodes when they have stored the job's last step.
        has_roster = any(Path(self.place.home).glob(f"{_ROSTER}/*"))
        may_have_replicas = self.place.is_marked_as_shared and has_roster
        is_spread = bool(self.place.bucket) or self._has_own_disk() or may_have_replicas
        return is_spread or self.has_private_shards()


def _is_locked(path: Path) -> bool:
    """Does not open the file, because closing it would release this process's own lock."""
    try:
        file = path.stat()
    except OSError:
        return False
    name = f" {os.major(file.st_dev):02x}:{os.minor(file.st_dev):02x}:{file.st_ino} "
    return name in (read(Path("/proc/locks")) or "")


def _meet(view: _View, readers: Group, key: str) -> None:
    ranks = view.ranks
    try:
        group = readers.meet(_WAIT_SECONDS)
    except RuntimeError:  # Rank 0 has exited, and its store with it.
        group = None
    if group is None:
        logger.log(
            logging.WARNING if view.has_private_shards() else logging.INFO,
            "rank %d reads %s without the RAM and disks of other nodes, because not all ranks have "
            "asked for them within %d s. Either a node has lost its part of the newest step, or "
            "only some ranks read: to resume a job, list and load its steps on every rank",
            *(ranks.rank, key, _WAIT_SECONDS),
        )
        return
    try:
        _start_agents(view, group)
    except TierkeepError as error:
        if ranks.rank == 0:
            logger.warning("%s is read without the RAM and disks of other nodes: %s", key, error)


def _start_agents(view: _View, group: Group) -> None:
    def report() -> dict[str, Any]:
        return {"node": view.place.node, "has_shards": view.has_private_shards()}

    def draw_id_if_needed(reports: list[dict[str, Any]]) -> str | None:
        has_several_nodes = len({it["node"] for it in reports}) > 1
        is_needed = has_several_nodes and any(it["has_shards"] for it in reports)
        return uuid.uuid4().hex if is_needed else None

    shared_id = group.decide(report, draw_id_if_needed, view.place.wait_s)
    if shared_id is not None:
        given = {**view.given, "attempt_id": shared_id, "agent": "off", "lock_wait_s": 1.0}
        Nodes(view.path, given, "job", fresh=False).serve_readers(group)
