"""Chooses the best protection that fits, for a job on a shared folder that has asked for none.

This is the same for every way in. It touches no file and no network.

# Invariants

- Replicas are chosen only if each node also has room for a further slot, which keeps a slow folder
  from delaying the saves.
- The sizes are lower bounds. If the state turns out to be larger, the agents give the replicas up
  by themselves (`core/src/cluster/optional.rs`).
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

from tierkeep._base._advice import some

#: What a memory limit must leave beside the slots, so that an agent does not endanger the job.
_AGENT_BYTES = 256 << 20
#: Each node holds two steps of one other node.
_REPLICA_SLOTS = 2
#: A further slot, and the margin that it needs.
_FURTHER_SLOTS = 2


class Protection(enum.Enum):
    REPLICAS = enum.auto()
    AGENTS = enum.auto()
    FOLDER = enum.auto()


class NodeMemory(NamedTuple):
    host: str
    #: The shards of one step on this node. 0 if that is not known yet.
    state_bytes: int
    #: What the RAM tier may take for this run.
    room_bytes: int
    #: What the job's memory limit leaves, if it has one.
    left_bytes: int | None


class Choice(NamedTuple):
    protection: Protection
    #: Why it is not better, as the end of a sentence.
    why: str = ""


def choose(nodes: Sequence[NodeMemory], slots: int, *, are_slots_fixed: bool) -> Choice:
    """`are_slots_fixed`: the user has set `slots`, and has thereby chosen the use of memory."""
    if tight := [node.host for node in nodes if not _fits_agent(node, slots)]:
        return Choice(Protection.FOLDER, f"memory is short on {some(tight, 8)}")
    if are_slots_fixed:
        return Choice(Protection.AGENTS, "it has set `slots`")
    replica_bytes = _REPLICA_SLOTS * max(node.state_bytes for node in nodes)
    tight = [
        node.host
        for node in nodes
        if (slots + _FURTHER_SLOTS) * node.state_bytes + replica_bytes > node.room_bytes
    ]
    if tight:
        return Choice(Protection.AGENTS, f"the memory of {some(tight, 8)} has no room for them")
    return Choice(Protection.REPLICAS)


def _fits_agent(node: NodeMemory, slots: int) -> bool:
    has_headroom = node.left_bytes is None or node.left_bytes >= _AGENT_BYTES
    return has_headroom and slots * node.state_bytes <= node.room_bytes


def describe(choice: Choice, agents: str) -> str:
    """The line that tells the user. `agents` lists their addresses."""
    ports = f"Agents listen at {agents}, and TIERKEEP_AGENT=off turns them off"
    if choice.protection is Protection.REPLICAS:
        return (
            "this job keeps replicas in the RAM of other nodes, so its newest step survives a "
            f"crash and the loss of one node. {ports}"
        )
    survival = (
        "Its newest step survives a crash, but after the loss of a node it resumes from the "
        "shared folder"
    )
    if choice.protection is Protection.AGENTS:
        return f"this job has agents but no replicas, because {choice.why}. {survival}. {ports}"
    return f"this job has no agents and no replicas, because {choice.why}. {survival}"
