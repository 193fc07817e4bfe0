"""Gives every node of a job an agent, and checks that they reach each other.

The lowest rank of each node works, in five rounds of the group:

1. Take the lease. Report a public key, and the certificate of an agent that an earlier start has
   left. Rank 0 chooses a node with the most common certificate, or else itself.
2. That node encrypts its secrets, or new ones, for the other nodes.
3. Keep the earlier agent if it fits. Otherwise stop it, and choose a port.
4. Start the agent, with all nodes as its seeds.
5. Connect to other nodes (TCP), and wait until the agent knows them all (UDP).

If the run has storage that all nodes share, they agree on a `JoinKey` in a round before those. The
public keys and the secrets then come with proofs that their senders have it.
"""

from __future__ import annotations

import collections
import contextlib
import json
import os
import re
import secrets
import socket
import uuid
from collections.abc import Callable
from typing import Any

from tierkeep._base._advice import some
from tierkeep._cluster.nodes import domains, interfaces
from tierkeep._cluster.nodes.job_agent import JobAgent, fingerprint
from tierkeep._cluster.nodes.place import SHARED, Place
from tierkeep._cluster.nodes.plan import Plan
from tierkeep._cluster.ranks import jax_job
from tierkeep._cluster.ranks.group import Group
from tierkeep._cluster.ranks.store import until
from tierkeep._tierkeep import JoinKey, KeyPair, encrypt, job_certificate
from tierkeep.errors import UnavailableError

#: Each node tries so many of the nodes after it.
_TRIED_MAX = 32
#: A firewall adds this to each start. All agents run already, and TCP and gossip repeat a lost
#: packet within a second.
_ANSWER_SECONDS = 1.5


class Mesh:
    """One rank's part in that. `leads`: it is the lowest rank of its node."""

    def __init__(
        self,
        group: Group,
        place: Place,
        plan: Plan,
        key: JoinKey,
        leads: bool,
        ram_bytes_max: int | None,
    ) -> None:
        self._group, self._place, self._leads = group, place, leads
        self._plan = plan
        self.key = key
        self._ram_bytes_max = ram_bytes_max
        self._identity: dict[str, Any] = {}
        self._secrets: dict[str, str] = {}
        self._key_pair = KeyPair()
        self._ports = contextlib.ExitStack()
        self.agent: JobAgent | None = None
        self.agent_dir = place.agent_dir
        self.folder_id = _folder_id(place, plan, group.size)
        #: The name, host, address, port and folder id of each node.
        self.nodes: list[dict[str, Any]] = []

    def start(self) -> None:
        """Raises the same error on all ranks."""
        try:
            with self._ports:
                key_id = self._agree_on_key()
                job = self._round(lambda: self._take_lease(key_id), _choose)
                [envelope] = self._round(lambda: self._encrypt_secrets(job))
                self.nodes = self._round(lambda: self._choose_port(job, envelope))
                self._round(self._start_agent)
            self._round(self._check)
        except BaseException:
            if self.agent is not None:
                self.agent.abandon()
            raise

    def addresses(self) -> str:
        """For messages."""
        return some([f"{node['name']} at {_endpoint(node)}" for node in self.nodes], 8)

    def _agree_on_key(self) -> str | None:
        """The id of the key. None if there is no other node, or no storage to prove access to."""

        def choose(reports: list[dict[str, str | None]]) -> str | None:
            ids = {report["id"] for report in reports}
            if len(reports) == 1 or (len(ids) == 1 and None not in ids):
                return ids.pop()
            self._ports.callback(self.key.withdraw)
            return self.key.offer()

        if not self.key.is_required:
            return None
        key_id: str | None = self._round(lambda: {"id": self.key.id()}, choose)
        return key_id

    def _check_proof(self, text: str, proof: str) -> None:
        if self.key.is_required and not self.key.is_proof(text, proof):
            raise UnavailableError(
                f"a process without access to {self.key.place} has taken part in the start of the "
                "job's agents, so it got no keys. Let only the job's nodes reach the launcher's "
                "master port"
            )

    def _round(self, work: Callable[[], Any], judge: Callable[[list[Any]], Any] = list) -> Any:
        return self._group.decide(
            lambda: work() if self._leads else None,
            lambda reports: judge([report for report in reports if report is not None]),
            self._place.wait_s,
        )

    def _take_lease(self, key_id: str | None) -> dict[str, Any]:
        if key_id is not None:
            self.key.fetch(key_id)
        self.agent = JobAgent(self._place)
        self._secrets = (self.agent.started_with() or {}).get("secrets", {})
        own = {"rank": self._group.rank, "host": self._place.host, "address": self._address(None)}
        public = self._key_pair.public.hex()
        public_key = [public, self.key.proof(f"recipient {public}")]
        return {**own, "certificate": self._secrets.get("tls_cert"), "public_key": public_key}

    def _encrypt_secrets(self, job: dict[str, Any]) -> dict[str, str] | None:
        """On the sender: the body, and the header for each recipient's rank."""
        if job["sender"] != self._group.rank:
            return None
        self._secrets = self._secrets or _new_secrets()
        keys = []
        for public, proof in job["recipients"].values():
            self._check_proof(f"recipient {public}", proof)
            keys.append(bytes.fromhex(public))
        text = json.dumps(self._secrets)
        headers, body = encrypt(text.encode(), keys)
        envelope = dict(zip(job["recipients"], map(bytes.hex, headers), strict=True))
        return {**envelope, "body": body.hex(), "proof": self.key.proof(f"secrets {text}")}

    def _address(self, other: str | None) -> str:
        """`other` is some node's address. The store's own node may know it only as loopback."""
        if self._group.size == 1:
            return "127.0.0.1"
        if named := interfaces.named_address():
            return named
        address = interfaces.address_towards(self._group.host) or interfaces.usual_address()
        if interfaces.is_loopback(address):
            return interfaces.address_towards(other) or address
        return address

    def _choose_port(self, job: dict[str, Any], envelope: dict[str, str]) -> dict[str, Any]:
        assert self.agent is not None
        if header := envelope.get(str(self._group.rank)):
            text = self._key_pair.decrypt(bytes.fromhex(header), bytes.fromhex(envelope["body"]))
            self._check_proof(f"secrets {text.decode(errors='replace')}", envelope["proof"])
            self._secrets = json.loads(text)
        own = {"name": job["names"][str(self._group.rank)], "address": self._address(job["other"])}
        private = {
            "secrets": self._secrets,
            "fingerprint": fingerprint(self._ram_bytes_max),
            "is_optional": self._plan.is_optional,
            "rack": domains.rack(os.environ, jax_job.slice_index()),
        }
        earlier = self.agent.started_with() or {}
        port = earlier.pop("port", None)
        if not (is_kept := earlier == own | private):
            self.agent.stop()
            reserved = self._ports.enter_context(interfaces.reserve_port(own["address"]))
            port = reserved.getsockname()[1]
        self._identity = {**own, **private, "port": port}
        folder = {"host": self._place.host, "folder_id": self.folder_id}
        return {**own, **folder, "port": port, "is_kept": is_kept}

    def _start_agent(self) -> None:
        assert self.agent is not None
        rack = self._identity["rack"]
        settings = {
            "gossip": _endpoint(self._identity),
            "seeds": [_endpoint(node) for node in self._others()],
            "ram_bytes_max": self._ram_bytes_max,
            "connections_max": 1024 + 8 * len(self.nodes),
            "labels": rack and f"rack={rack}",
        }
        names = [node["name"] for node in self.nodes]
        job = {
            "destination": self._place.path,
            "nodes": names,
            "is_shared": self._plan.is_shared,
            "is_optional": self._plan.is_optional,
        }
        self.agent.configure(self._identity, settings, job)
        self.agent.keep_running()

    def _others(self) -> list[dict[str, Any]]:
        own = [node["name"] for node in self.nodes].index(self._identity["name"])
        return (self.nodes[own + 1 :] + self.nodes[:own])[:_TRIED_MAX]

    def _check(self) -> None:
        agent = self.agent
        assert agent is not None
        seconds = max(len(self.nodes) / 8, _ANSWER_SECONDS)
        if not self._plan.is_optional:  # A refusal costs more than a wait.
            seconds = max(seconds, self._place.wait_s / 24, 5)
        for node in self._others():
            try:
                socket.create_connection((node["address"], node["port"]), seconds).close()
            except OSError as error:
                raise self._unreachable(node, f"TCP ({error})") from None

        def unknown() -> list[dict[str, Any]]:
            known = agent.peers()
            return [node for node in self.nodes if node["name"] not in known]

        if not until(lambda: not unknown(), seconds) and (nodes := unknown()):
            raise self._unreachable(nodes[0], "UDP")

    def _unreachable(self, node: dict[str, Any], how: str) -> UnavailableError:
        if self._plan.is_optional:
            otherwise = "To do without agents and this warning, set TIERKEEP_AGENT=off"
        elif self._plan.is_shared:
            otherwise = "Or do not ask for agents or replicas, because the nodes share the folder"
        else:
            otherwise = "Or save to a folder that all nodes share"
        ports = "open some ports for TCP and UDP and name them, as in TIERKEEP_JOB_PORTS=9180-9189"
        if given := os.environ.get("TIERKEEP_JOB_PORTS"):
            ports = f"open the ports of TIERKEEP_JOB_PORTS={given} for TCP and UDP"
        return UnavailableError(
            f"{self._identity['name']} ({self._identity['address']}) cannot reach the job's agent "
            f"on {node['name']} at {_endpoint(node)} by {how}. If a firewall is between them, "
            f"{ports}. If that is the wrong network, set TIERKEEP_SOCKET_IFNAME. {otherwise}"
        )


def _folder_id(place: Place, plan: Plan, ranks: int) -> str:
    # Without a bucket, the mark is what makes the nodes require a key.
    is_outdated = place.is_marked_as_shared and place.bucket and not plan.is_shared and ranks > 1
    if place.folder_id and not is_outdated:
        return place.folder_id
    return (SHARED if plan.is_shared else "") + uuid.uuid4().hex


def _endpoint(node: dict[str, Any]) -> str:
    address = node["address"]
    return f"[{address}]:{node['port']}" if ":" in address else f"{address}:{node['port']}"


def _new_secrets() -> dict[str, str]:
    certificate, key = job_certificate()
    return {"cluster_key": secrets.token_hex(32), "tls_cert": certificate, "tls_key": key}


def _choose(nodes: list[dict[str, Any]]) -> dict[str, Any]:
    """The sender and the recipients of the job's secrets, the names of its nodes by rank, and an
    address that is not loopback.
    """
    used = collections.Counter(node["certificate"] for node in nodes if node["certificate"])
    sender = max(nodes, key=lambda node: used[node["certificate"]])
    recipients = {node["rank"]: node["public_key"] for node in nodes if node is not sender}
    names, count = {}, collections.Counter[str]()
    for node in sorted(nodes, key=lambda node: node["address"]):
        name = re.sub(r"[^\w.-]", "_", node["host"], flags=re.ASCII) or "node"
        count[name] += 1
        names[node["rank"]] = name if count[name] == 1 else f"{name}_{count[name]}"
    routable = (node["address"] for node in nodes if not interfaces.is_loopback(node["address"]))
    return {
        "sender": sender["rank"],
        "recipients": recipients,
        "names": names,
        "other": next(routable, None),
    }
