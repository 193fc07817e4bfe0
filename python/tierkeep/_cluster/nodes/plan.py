"""Decides how a job saves on its nodes. Touches no file and no network.

# Invariants

- In a set-up that works without the job's own agents they are optional (`protection`), unless the
  user asks for them. An optional plan refuses nothing.
- A run that is marked as shared, and has no bucket, takes no node that does not see its folder.
- A run on the nodes' own disks that has had them keeps them, because only they can read its copies.
- A run that has had installed agents never changes by itself, because nodes outside the job may
  have its newest step.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from tierkeep._base._advice import some
from tierkeep._cluster.nodes.place import MARKER, Place
from tierkeep._cluster.nodes.probe import Sight


@dataclass(frozen=True, slots=True)
class Plan:
    #: "staged": a file:// run gets a disk tier inside its own folder, where the ranks meet.
    action: Literal["as_given", "own_agents", "staged", "refuse"]
    #: The reason, or a warning.
    text: str = ""
    #: How long a refusal waits, because installed agents may be about to start.
    patience_s: float = 0.0
    is_shared: bool = False
    #: If the agents do not fit or cannot start, the job goes on as given.
    is_optional: bool = False
    #: Each rank can tell from the others' file locks whether they are alive.
    are_locks_shared: bool = False


@dataclass(frozen=True, slots=True)
class Node:
    #: That of its lowest rank.
    place: Place
    saves: bool
    #: Whether it sees rank 0's folder of the run, and that of a file:// URL.
    home: Sight = "shared"
    bucket: Sight = "shared"
    bucket_error: str = ""
    sees_locks: bool = True
    #: For the only node of a job: `Place.needs_ram`.
    needs_ram: bool = False
    #: For the only node of a job: `Place.is_locked_by_agents`.
    is_locked_by_agents: bool = False


def _hosts(nodes: Iterable[Node]) -> str:
    return some([node.place.host for node in nodes], 8)


def needs_probe(nodes: list[Node]) -> bool:
    return len(nodes) > 1 and not {"mesh", "unknown"} & {node.place.agent for node in nodes}


def choose(nodes: list[Node], is_staged: bool) -> Plan:
    """`is_staged`: an earlier start has chosen "staged"."""
    first, kinds = nodes[0].place, {node.place.agent for node in nodes}
    had_installed = any(node.place.had_installed for node in nodes) and "job" not in kinds
    patience_s = first.wait_s / (2 if had_installed else 12)
    if "unknown" in kinds:
        return Plan("as_given")
    if "mesh" in kinds:
        return _with_mesh(nodes, patience_s)
    if refusal := _check_folders(nodes):
        return Plan("refuse", refusal)
    if is_staged:
        return Plan("staged")
    apart = [node for node in nodes if _is_apart(node, first)]
    wants_replicas = first.wants_replicas and len(nodes) > 1
    if apart:
        others = [node for node in apart if node is not nodes[0]] or nodes[1:]
        why = not_shared(first, f"{first.host} and {_hosts(others)}")
        if not first.bucket and any(node.place.is_marked_as_shared for node in nodes):
            return Plan(
                "refuse",
                f"{why}, although the run is on a shared folder: mount it on all nodes. If you "
                f"have moved the run to the nodes' own disks, delete {first.path}/{MARKER} there",
            )
    elif wants_replicas:
        why = "the job wants replicas"
    elif "job" in kinds:
        why = 'agent="job" asks for them'
    elif broken := [node for node in nodes if node.place.needs_bucket]:
        why = f"the disk of {_hosts(broken)} has failed"
    elif len(nodes) == 1 and nodes[0].needs_ram:
        why = f"the disk of {first.host} is full"
    elif len(nodes) > 1 and all(_may_get_agents(node.place, first) for node in nodes):
        return Plan("own_agents", is_shared=True, is_optional=True)
    elif nodes[0].is_locked_by_agents and _may_get_agents(first, first):
        # Only an agent can take over a rank from an agent on another node.
        return Plan("own_agents", "the agents of the last start still run", is_shared=True)
    elif any(node.place.folder_id and not node.place.is_marked_as_shared for node in nodes):
        why = "the run's last start had them"
    else:
        return Plan("as_given")
    if kinds <= {"none", "job"} and not had_installed:
        if other := next((node.place for node in nodes if node.place.path != first.path), None):
            return Plan(
                "refuse",
                f"the run is {first.path} on {first.host}, but {other.path} on {other.host}: give "
                "all ranks the same absolute path",
            )
        return Plan("own_agents", why, is_shared=not apart and len(nodes) > 1)
    if not apart:
        warning = "the job gets no replicas, because it has no connected agents"
        return Plan("as_given", warning if wants_replicas and not had_installed else "")
    if kinds == {"none"}:
        return Plan(
            "refuse",
            f"{why}, and the installed agents that this run has used are not running. Start them. "
            "If they are gone for good, set TIERKEEP_AGENT=job, so that the job starts its own",
            patience_s,
        )
    if first.bucket_folder and not first.has_disk and all(n.bucket == "shared" for n in nodes):
        return Plan("staged")
    lone = [node for node in nodes if node.place.agent == "lone"]
    return Plan("refuse", f"{why}, and {without_agents(_hosts(lone))}")


def _is_apart(node: Node, first: Place) -> bool:
    """Without a disk, the run's folder is in the RAM tier. Two tiers may share a parent."""
    has_other_ram = not first.has_disk and node.place.home != first.home
    return node.home == "separate" or has_other_ram


def _may_get_agents(place: Place, first: Place) -> bool:
    is_left_open = place.agent == "none" and not place.declines_replicas
    has_installed = place.had_installed or place.has_token
    return is_left_open and not has_installed and place.path == first.path


def not_shared(place: Place, nodes: str) -> str:
    if place.has_disk:
        return f"{nodes} do not share the folder {place.path}"
    return f"{nodes} share no folder for the run {place.path}"


def without_agents(lone: str) -> str:
    """The cause and the fix, if agents are off or, on the nodes `lone`, do not gossip."""
    otherwise = "Or save to a folder that all nodes share (with a bucket: as disk=)"
    if lone:
        return (
            f"the agent on {lone} is not connected to others. Give every node an agent with "
            f"--gossip, or set TIERKEEP_AGENT=job, so that the job starts its own. {otherwise}"
        )
    return (
        "agents are turned off. Remove agent=False and TIERKEEP_AGENT=off, so that the job starts "
        f"its own. {otherwise}"
    )


def _with_mesh(nodes: list[Node], patience_s: float) -> Plan:
    first = nodes[0].place
    instead = "or set TIERKEEP_AGENT=job on all nodes, so that the job starts its own"
    if without := [node for node in nodes if node.place.agent != "mesh"]:
        having = _hosts(node for node in nodes if node.place.agent == "mesh")
        text = f"a connected agent runs on {having}, but none on {_hosts(without)}"
        return Plan("refuse", f"{text}: start one there, {instead}", patience_s)
    known = set(first.agent_names)
    if unknown := [node for node in nodes if node.place.agent_names[0] not in known]:
        return Plan(
            "refuse",
            f"the agent on {first.host} does not know the one on {_hosts(unknown)}: check their "
            f"seeds, cluster_key and firewall (`tierkeep status --cluster`), {instead}",
            patience_s,
        )
    return Plan("as_given")


def _check_folders(nodes: list[Node]) -> str | None:
    first = nodes[0].place
    if late := [node for node in nodes if "cached" in (node.home, node.bucket)]:
        folder = first.path if late[0].home == "cached" else first.bucket_folder
        return (
            f"{folder} is shared, but {_hosts(late)} still misses a file seconds after "
            f"{first.host} has created it. Mount NFS without `nocto` or with "
            "`lookupcache=positive`, and FUSE with `negative_timeout=0`"
        )
    if apart := [node for node in nodes if node.bucket == "separate" and node.saves]:
        return (
            f"{first.bucket} must be on a shared file system, but {first.host} and {_hosts(apart)} "
            "see different folders there. Mount it on all nodes, or give the path without file://"
        )
    # If rank 0 cannot reach the bucket either, its start says so, and accept_older applies.
    if (cut := [n for n in nodes if n.bucket_error and n.saves]) and not nodes[0].bucket_error:
        return (
            f"{first.host} can use {first.bucket}, but {_hosts(cut)} cannot: check the credentials "
            f"and the network there ({cut[0].bucket_error})"
        )
    # A run that has had agents goes on without a disk that breaks, and so does one with a bucket.
    has_run = any(
        n.place.folder_id or n.place.had_installed or n.place.agent == "lone" for n in nodes
    )
    locked = [node for node in nodes if node.saves and not node.place.is_writable]
    if locked and len(nodes) > 1 and not (has_run or first.bucket):
        return (
            f"{first.path} cannot be written on {_hosts(locked)}, so no checkpoint would reach the "
            "disks: check the mount and the permissions there"
        )
    return None
