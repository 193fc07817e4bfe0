"""Makes a job work on the nodes that it has, or refuses it on all ranks before the first step.

    Checkpointer()      the ranks report their places (`place`), probe the folders (`probe`), and
                        rank 0 makes a plan (`plan`)
    restore, or a save  the plan is carried out: on one node nothing, else most often agents start
                        (`mesh`). On a shared folder, that depends on what fits (`protection`)
    close               those agents end (`job_agent`)

# Invariants

- A Checkpointer that only reads starts no agent, is never refused, and leaves no file.
- If the plan is to do nothing, no rank waits for another one in `restore`.
- If the agents are optional, all ranks get them or none does, and no error of theirs is raised.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import time
from collections.abc import Sequence
from typing import Any

from tierkeep._base import _status
from tierkeep._base.settings import _launchers
from tierkeep._base.settings._address import is_url
from tierkeep._base.settings._checks import setting
from tierkeep._cluster.nodes import last_nodes, memory, plan, protection
from tierkeep._cluster.nodes.folder import Folder
from tierkeep._cluster.nodes.job_agent import JobAgent
from tierkeep._cluster.nodes.mesh import Mesh
from tierkeep._cluster.nodes.place import Place
from tierkeep._cluster.nodes.plan import Node, Plan
from tierkeep._cluster.nodes.probe import Beacon, Probe
from tierkeep._cluster.nodes.protection import Choice, NodeMemory, Protection
from tierkeep._cluster.ranks import identity
from tierkeep._cluster.ranks.group import RANKS_MAX, Group
from tierkeep._tierkeep import (
    JoinKey,
    check_bucket,
    is_local_folder,
    memory_left,
    ram_room,
    settings_for,
)
from tierkeep.errors import InvalidError, TierkeepError, UnavailableError

logger = logging.getLogger("tierkeep")

#: Ranks may be this far apart when they create their Checkpointers, as in any collective.
_CREATED_WITHIN = 1800.0
#: The disk tier of a "staged" run, in the folder of its file:// URL.
_STAGE = "_disk"


class Nodes:
    """One rank's part in that. `given` are its settings, and `requested_agent` is what the user has
    said about agents.
    """

    def __init__(
        self, path: str, given: dict[str, Any], requested_agent: str | None, fresh: bool
    ) -> None:
        self.folder = Folder(path, given)
        self._given = given
        self._requested_agent = requested_agent
        self._fresh = fresh
        self._rank: int = given["rank"]
        self._group: Group | None = None
        self._plan: Plan | None = None
        self._leads = True
        self._is_one_node = False
        #: The cores of all ranks of this node, as a bit mask.
        self._cores = 0
        #: The ranks with this rank's RAM tier. Empty if unknown, or if no node has several ranks.
        self.neighbours: tuple[int, ...] = ()
        self._mesh: Mesh | None = None
        self._beacon: Beacon | None = None
        self._has_saved = self._has_room = False
        self._set_ups = 0
        #: A lower bound for the size of this rank's shard, if `wants_state_bytes`.
        self.state_bytes = 0

    @property
    def _path(self) -> str:
        return self.folder.path

    def _look(self) -> Place:
        return Place.look(self._path, self._given, self._requested_agent)

    def _find_group(self) -> Group | None:
        size = self._given["world_size"]
        return (
            Group.find(self._rank, size, self._given["attempt_id"]) if size <= RANKS_MAX else None
        )

    def meet(self, ranks: identity.Ranks) -> None:
        """Makes the plan now. All ranks must call this, or none."""
        self._group = self._find_group()
        if self._group is not None:
            with identity.warning_if_late(ranks):
                # The other rounds ask the storage, so a wait there shows nothing about the ranks.
                self._group.decide(None, lambda _: None, _CREATED_WITHIN)
            self.folder.agree(self._group, _CREATED_WITHIN)
            self._plan = self._survey(self._group, _CREATED_WITHIN)

    @property
    def has_own_agents(self) -> bool:
        return self._mesh is not None

    @property
    def may_refuse(self) -> bool:
        if self._plan is None:
            return _launchers.has_other_nodes(os.environ, self._given["world_size"])
        return self._plan.action != "as_given" and not self._plan.is_optional

    @property
    def agent_dir(self) -> str | None:
        """The folder of the job's own agent on this node."""
        return None if self._mesh is None else self._mesh.agent_dir

    @property
    def wants_state_bytes(self) -> bool:
        """Whether the size of the state may decide how the job is protected."""
        return self.may_refuse if self._plan is None else self._plan.is_optional

    def ranks_with_visible_locks(self) -> Sequence[int]:
        """The ranks whose file locks are known to reach this node, which may include this one."""
        # Without a common id, the ranks have found each other by their locks.
        are_shared = self._plan is not None and self._plan.are_locks_shared
        if are_shared or self._given["attempt_id"] is None:
            return range(self._given["world_size"])
        return self.neighbours

    def _survey(self, group: Group, seconds: float, waited: float = 0) -> Plan:
        place, nodes = self._look(), dict[int, Node]()
        folders = {"home": place.home, "bucket": place.bucket_folder}
        name = f"{self._given['attempt_id']}-{int(waited > 0)}"
        probes = {key: Probe(folder, name) for key, folder in folders.items() if folder}

        def gather(reports: list[dict[str, Any]]) -> dict[str, Any]:
            places, leads = [Place(**report) for report in reports], dict[str, int]()
            saving = {other.node for other in places if other.saves}
            for rank, other in enumerate(places):
                if leads.setdefault(other.node, rank) == rank:
                    nodes[rank] = Node(other, other.node in saving)
            lead_of = [leads[other.node] for other in places]
            cores = dict.fromkeys(map(str, nodes), 0)
            for lead, other in zip(lead_of, places, strict=True):
                cores[str(lead)] |= other.cores
            found = {"leads": lead_of, "cores": cores}
            if plan.needs_probe([*nodes.values()]):
                return {**found, "up": {key: it.put() for key, it in probes.items()}}
            is_one = len({(other.node, other.agent_dir) for other in places}) == 1 < group.size
            return {**found, "plan": choose([{}] * group.size), "is_one_node": is_one}

        def look() -> dict[str, Any]:
            if not self._leads:
                return {}
            seen: dict[str, Any] = {
                key: it.look(decision["up"].get(key)) for key, it in probes.items()
            }
            seen["sees_locks"] = probes["home"].sees_lock(decision["up"].get("home"))
            try:
                if place.bucket and place.agent != "lone":  # An agent has its own credentials.
                    check_bucket(self._path, self._given)
            except TierkeepError as error:
                seen["bucket_error"] = str(error)
            return seen

        def choose(sights: list[dict[str, Any]]) -> dict[str, Any]:
            seen = [dataclasses.replace(node, **sights[rank]) for rank, node in nodes.items()]
            if len(seen) == 1:
                needs_ram, is_locked = place.needs_ram(), place.is_locked_by_agents()
                seen = [
                    dataclasses.replace(seen[0], needs_ram=needs_ram, is_locked_by_agents=is_locked)
                ]
            chosen = plan.choose(seen, _is_staged(place))
            is_local = place.agent in ("none", "job", "off") and not place.bucket
            if is_local and chosen.action != "refuse" and not self._fresh:
                is_shared = plan.needs_probe(seen) and all(node.home == "shared" for node in seen)
                refusal = last_nodes.refusal([node.place for node in seen], is_shared=is_shared)
                chosen = Plan("refuse", refusal) if refusal else chosen
            return {
                **dataclasses.asdict(chosen),
                "patience_s": chosen.patience_s - waited,
                "are_locks_shared": all(node.sees_locks for node in seen),
            }

        try:
            decision = group.decide(lambda: dataclasses.asdict(place), gather, seconds)
            self._leads = self._rank in decision["leads"]
            self._cores = decision["cores"].get(str(self._rank), 0)
            self._is_one_node = decision.get("is_one_node", False)
            self.neighbours = _neighbours(self._rank, decision["leads"])
            return Plan(**(decision.get("plan") or group.decide(look, choose, seconds)))
        finally:
            for probe in probes.values():
                probe.remove()

    def set_up(self) -> tuple[str, dict[str, Any]]:
        """Carries out the plan. Returns the path and the settings with which to open the rank.

        Raises:
            TierkeepError: the job cannot save on these nodes.
        """
        path, given = self._carry_out()
        return path, {**given, "is_one_node": True} if self._is_one_node else given

    def _carry_out(self) -> tuple[str, dict[str, Any]]:
        self._claim_folder()
        if self._has_nothing_to_do():
            return self._path, self._given
        place, begun = self._look(), time.monotonic()
        is_open = self._plan is None and (self.may_refuse or self._given["world_size"] == 1)
        if is_open and not place.has_token and (group := self._find_group()):
            self._group, self._plan = group, self._survey(group, place.wait_s)
        chosen, group = self._plan or self._without_group(place), self._group
        if chosen.patience_s > 0 and self._rank == 0:
            logger.warning("waiting up to %d s, because %s", chosen.patience_s, chosen.text)
        while group and chosen.patience_s > 0:
            time.sleep(0.25)
            chosen = self._survey(group, place.wait_s, time.monotonic() - begun)
        self._plan = chosen
        if chosen.action == "refuse":
            raise InvalidError(chosen.text)
        if group and chosen.is_optional:
            if (given := self._with_best_protection(group, chosen, place)) is not None:
                return self._path, given
        elif group and chosen.action == "own_agents":
            return self._path, self._with_own_agents(group, chosen)
        if place.agent == "mesh" and place.folder_id:
            place.mark(None)
        if self._leads and os.path.isdir(place.agent_dir):
            agent = JobAgent(place)  # An earlier start's agent still owns the ranks.
            agent.stop()
            agent.abandon()
        if chosen.text and self._rank == 0:
            logger.warning("%s", chosen.text)
        return self._staged(place) if chosen.action == "staged" else (self._path, self._given)

    def serve_readers(self, group: Group) -> None:
        """Starts the job's agents, and leaves them to the next start. See `reading`."""
        seconds = self._look().wait_s
        self.folder.agree(group, seconds)
        chosen = self._survey(group, seconds)
        if chosen.action == "refuse":
            raise InvalidError(chosen.text)
        if chosen.action == "own_agents":
            why = "the steps to load are spread over its nodes"
            # The first save keeps these agents only if it wants the same kind.
            is_optional = chosen.is_shared and not self._look().wants_replicas
            self._with_own_agents(
                group, dataclasses.replace(chosen, text=why, is_optional=is_optional)
            )
            if not chosen.is_shared:
                # The agents copy the run's records to a new node. Without the mark, the next start
                # would take them for those of installed agents.
                with contextlib.suppress(OSError):
                    os.makedirs(self._look().home, exist_ok=True)
                self.was_opened()
            self.close(0, is_final=False)

    def _claim_folder(self) -> None:
        """The ranks wait for each other only if they would do so for the plan too."""
        group = None
        if self.may_refuse and not self.folder.is_final:
            if self._plan is None and not self._look().has_token:
                group = self._find_group()
            elif self._plan and (self._plan.action == "own_agents" or self._plan.patience_s > 0):
                group = self._group
        self.folder.claim(group, self._look().wait_s if group else 0)

    def _has_nothing_to_do(self) -> bool:
        """True for most jobs. Asks no agent."""
        has_work = self._plan is not None and (self._plan.text or self._plan.is_optional)
        if self.may_refuse or self._requested_agent == "job" or has_work:
            return False
        place = Place.look(self._path, {**self._given, "agent": "off"}, None)
        if place.needs_bucket or (self._plan is None and place.needs_ram()):
            return False
        had_agents = place.folder_id or os.path.isdir(place.agent_dir)
        return not (had_agents or last_nodes.exists(place.path) or _is_staged(place))

    def _with_best_protection(
        self, group: Group, chosen: Plan, place: Place
    ) -> dict[str, Any] | None:
        """The settings with optional agents, or None if the job goes on without them."""
        try:
            choice = self._choose_protection(group, place)
            given = None
            if choice.protection is not Protection.FOLDER:
                given = self._with_own_agents(group, chosen)
        except (UnavailableError, InvalidError) as error:
            if self._rank == 0:
                without = Choice(Protection.FOLDER, "its agents did not start")
                logger.warning("%s. The cause: %s", protection.describe(without, ""), error)
            return None
        if self._rank == 0:
            _status.report(
                protection.describe(choice, self._mesh.addresses() if self._mesh else "")
            )
        if given is not None and choice.protection is Protection.AGENTS:
            given["replicas"] = 0
        return given

    def _choose_protection(self, group: Group, place: Place) -> Choice:
        settings = settings_for(self._path, self._given)
        report: dict[str, Any] = {"node": place.node, "host": place.host, "bytes": 0}
        if place.saves:
            report["bytes"] = self.state_bytes
        if self._leads:
            with contextlib.suppress(TierkeepError):  # Opening the rank says what is wrong.
                report["room"] = ram_room(settings["ram_dir"], settings["ram_bytes_max"])
            report["left"] = memory_left()

        def judge(reports: list[dict[str, Any]]) -> tuple[str, str]:
            nodes: dict[str, NodeMemory] = {}
            for it in reports:
                first = NodeMemory(it["host"], 0, it.get("room", 0), it.get("left"))
                node = nodes.get(it["node"], first)
                nodes[it["node"]] = node._replace(state_bytes=node.state_bytes + it["bytes"])
            is_fixed = setting("slots", self._given.get("slots"), "") != ""
            choice = protection.choose(
                [*nodes.values()], settings["slots"], are_slots_fixed=is_fixed
            )
            return choice.protection.name, choice.why

        # A script may let its ranks restore in turns. Other ranks wait for the leader anyway, and
        # ranks that have met in an earlier start will come.
        follows_rank_0 = self._rank != 0 and min(settings["savers"]) == 0
        waits_long = follows_rank_0 or place.folder_id is not None
        seconds = place.wait_s if waits_long else place.wait_s / 12
        self._set_ups += 1
        answer = group.try_decide(f"room-{self._set_ups}", report, judge, seconds, lambda: False)
        if answer is None:
            raise UnavailableError(
                f"the ranks did not all open the run within {seconds:g} s. Call restore or loop on "
                "all ranks, with no barrier in between, or set TIERKEEP_AGENT=off"
            )
        return Choice(Protection[answer[0]], answer[1])

    def _with_own_agents(self, group: Group, chosen: Plan) -> dict[str, Any]:
        if not is_url(self._path):
            # Until this exists, links in the path are not resolved for the run's name in RAM.
            with contextlib.suppress(OSError):
                os.makedirs(os.path.dirname(self._path), exist_ok=True)
        place, settings = self._look(), settings_for(self._path, self._given)
        place = dataclasses.replace(place, cores=place.cores | self._cores)
        key = JoinKey(self._path, self._given, chosen.is_shared)
        mesh = Mesh(group, place, chosen, key, self._leads, settings["ram_bytes_max"])
        mesh.start()
        self._mesh, others = mesh, len(mesh.nodes) - 1
        if self._rank == 0 and chosen.text:
            kept = sum(node["is_kept"] for node in mesh.nodes)
            _status.report(
                f"this job runs an agent on each node, because {chosen.text}: {mesh.addresses()} "
                f"({len(mesh.nodes) - kept} started, {kept} kept from the last start). They use "
                "TLS, and end with the job. TIERKEEP_AGENT=off turns this off"
            )
        given = {**self._given, "agent": os.path.join(place.agent_dir, "agent.sock")}
        if others < (settings["replicas"] or 1):
            if self._rank == 0 and place.wants_replicas:
                logger.warning("each shard gets %d replicas: the job has no more nodes", others)
            given |= {"replicas": others, "redundancy": "copies"}
        return given

    def _staged(self, place: Place) -> tuple[str, dict[str, Any]]:
        folder = place.bucket_folder or ""
        if self._rank == 0:
            logger.warning(
                "each checkpoint is written twice, first to %s/%s, where nodes without agents "
                "meet. To write it once, give the run as %s, without file://",
                *(folder, _STAGE, folder),
            )
        settings = settings_for(self._path, self._given)
        path = os.path.join(folder, _STAGE, os.path.basename(folder))
        return path, {**self._given, "disk_every": settings["object_every"]}

    def _without_group(self, place: Place) -> Plan:
        """The ranks can meet only in the run's folder, so each judges by itself."""
        if place.agent in ("mesh", "unknown") or place.had_installed:
            return Plan("as_given")
        if not self.may_refuse:
            if not (place.bucket or self._fresh) and (refusal := last_nodes.refusal([place])):
                return Plan("refuse", refusal)
            return Plan("staged" if _is_staged(place) else "as_given")
        home, fine = place.home, Plan("as_given")
        if place.bucket_folder and not place.has_disk:
            home, fine = os.path.join(place.bucket_folder, _STAGE), Plan("staged")
        try:
            os.makedirs(place.ram_root, mode=0o700, exist_ok=True)  # The home may be in there.
            self._beacon = Beacon(home, place.node, self._rank, self._given["world_size"])
            seen = self._beacon.wait(place.wait_s / 12, lambda: self._look().agent == "mesh")
        except OSError:
            return fine  # Opening the rank says what is wrong with the folder.
        if self._look().agent == "mesh":
            return Plan("as_given")
        group = (
            "create the Checkpointer after torch.distributed.init_process_group() or "
            "jax.distributed.initialize()"
        )
        if seen == "unlocked" and self._given["attempt_id"] is None:
            return Plan(
                "refuse",
                f"the file locks in {home} do not reach other nodes, so the ranks cannot find each "
                f"other: {group}. Or mount Lustre with `flock` in place of `localflock`, and NFS "
                "without `nolock` and `local_lock`",
            )
        if seen is None and is_local_folder(home):
            why = plan.not_shared(place, f"{place.host} and the job's other nodes")
            fix = f"the job needs a process group to start its own agents: {group}"
            if place.agent in ("off", "lone"):
                fix = plan.without_agents(place.host if place.agent == "lone" else "")
            return Plan("refuse", f"{why}, and {fix}")
        if place.wants_replicas:
            return Plan(fine.action, f"the job gets no replicas without agents: {group}")
        return fine

    def was_opened(self) -> None:
        """The rank is open, so the run's folder exists."""
        if self._mesh is not None and self._leads:
            self._look().mark(self._mesh.folder_id)
            self._mesh.key.keep()

    def check_memory(self, settings: dict[str, Any], state_bytes: int) -> None:
        """All ranks call this before they begin."""
        if self._plan is not None and self._plan.is_optional:
            return
        if self._mesh is not None and self._group is not None and not self._has_room:
            memory.check(self._group, self._look(), settings, state_bytes)
            self._has_room = True

    def will_save(self) -> None:
        if self._has_saved or self._plan is None:
            return
        self._has_saved = True
        if self._rank != 0 or self._given["object"]:
            return
        if self._mesh is None or self._plan.is_shared:
            last_nodes.forget(self._path)
        # A full disk takes no mark, and the next start would take it for another disk.
        elif len(self._mesh.nodes) > 1 or (is_local_folder(self._path) and self._look().folder_id):
            hosts = {node["folder_id"]: node["host"] for node in self._mesh.nodes}
            last_nodes.remember(self._path, hosts)

    def close(self, seconds: float, *, is_final: bool) -> None:
        """`is_final`: the job has ended as it should, so its agents wait for no restart."""
        if self._beacon is not None:
            self._beacon.remove()
        if self._mesh is not None and self._mesh.agent is not None:
            if is_final:
                self._mesh.agent.finish(seconds)
            self._mesh.agent.release()


def _neighbours(rank: int, leads: list[int]) -> tuple[int, ...]:
    """`leads` has, for each rank, the lowest rank of its node."""
    if len(set(leads)) == len(leads):
        return ()
    return tuple(other for other, lead in enumerate(leads) if lead == leads[rank])


def _is_staged(place: Place) -> bool:
    folder = None if place.has_disk else place.bucket_folder
    return folder is not None and os.path.isdir(f"{folder}/{_STAGE}/{os.path.basename(folder)}")
