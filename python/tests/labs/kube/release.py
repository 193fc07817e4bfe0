"""The chart, installed in the lab."""

from __future__ import annotations

import json
from pathlib import Path

from chart import CHART, Object, Values

from kube.cluster import HUB_IP, Cluster, Node, until

NAMESPACE = "tierkeep"
#: The namespaces, with their Pod Security levels.
LEVELS = {NAMESPACE: "privileged", "team-a": "privileged", "team-b": "restricted"}
ENV = {
    "TIERKEEP_DISK_FREE_MIN": "0",
    "AWS_ENDPOINT_URL": f"http://{HUB_IP}:9000",
    "AWS_ALLOW_HTTP": "true",
    "AWS_REGION": "us-east-1",
    "AWS_ACCESS_KEY_ID": "dummy",
    "AWS_SECRET_ACCESS_KEY": "dummy-secret",
    "AWS_EC2_METADATA_DISABLED": "true",
}


def env_list(variables: dict[str, str]) -> list[Object]:
    return [{"name": name, "value": value} for name, value in variables.items()]


VALUES: Values = {
    "ram": {"bytes": "256Mi"},
    "agent": {"buckets": ["s3://models/{namespace}/"]},
    "extraEnv": env_list(ENV),
}


def resource(kind: str, name: str, namespace: str, **rest: object) -> Object:
    metadata = {"name": name, "namespace": namespace}
    return {"apiVersion": "v1", "kind": kind, "metadata": metadata, **rest}


def _namespace(name: str, level: str) -> list[Object]:
    namespace = resource("Namespace", name, "")
    namespace["metadata"]["labels"] = {"pod-security.kubernetes.io/enforce": level}
    # Python comes from a claim, because "restricted" forbids hostPath.
    both, size = {"accessModes": ["ReadOnlyMany"], "storageClassName": ""}, {"storage": "1Gi"}
    volume = both | {"capacity": size, "hostPath": {"path": "/opt/host"}}
    claim = both | {"resources": {"requests": size}, "volumeName": name}
    return [
        namespace,
        resource("ServiceAccount", "trainer", name),
        resource("PersistentVolume", name, "", spec=volume),
        resource("PersistentVolumeClaim", "host", name, spec=claim),
    ]


class Release:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        #: None while the chart is not installed.
        self.values: Values | None = None
        (cluster.folder / "values.json").write_text(json.dumps(VALUES))
        cluster.apply(*(each for pair in LEVELS.items() for each in _namespace(*pair)))

    def helm(self, verb: str, *words: str, stdin: str = "") -> str:
        return self.cluster.helm(verb, "tierkeep", f"--namespace={NAMESPACE}", *words, stdin=stdin)

    def apply(self, values: Values, chart: Path = CHART) -> None:
        """Installs or upgrades the chart, and does not wait."""
        files = (f"--values={self.cluster.folder}/values.json", "--values=-")
        self.helm("upgrade", str(chart), "--install", *files, stdin=json.dumps(values))
        self.values = values

    def install(self, values: Values) -> None:
        """Also starts the nodes that are off."""
        self.cluster.start_nodes()
        if self.values is not None and values.get("disk") != self.values.get("disk"):
            self.uninstall()  # An upgrade refuses another directory.
        if values != self.values:
            self.apply(values)
        self.wait()

    def uninstall(self) -> None:
        self.helm("uninstall", "--ignore-not-found")
        self.values = None
        until(lambda: not self.pods("agent") + self.pods("device-plugin"), "the agents to exit")

    def is_rolled_out(self) -> bool:
        counts = ("numberReady", "updatedNumberScheduled")
        return all(
            each["status"].get("observedGeneration") == each["metadata"]["generation"]
            and all(each["status"].get(count, 0) >= len(self._running()) for count in counts)
            for each in self.cluster.get(f"/apis/apps/v1/namespaces/{NAMESPACE}/daemonsets")[
                "items"
            ]
        )

    def wait(self) -> None:
        """Waits until the agents of all running nodes see each other, and no others."""
        until(self.is_rolled_out, "the rollout")
        until(lambda: all(map(self._sees_all, self._running())), "the agents to meet")
        if (self.values or {}).get("devicePlugin"):
            until(lambda: all(map(self._has_plugin, self._running())), "the plugins to register")

    def _running(self) -> list[Node]:
        return [node for node in self.cluster.nodes if node.machine is not None]

    def _sees_all(self, node: Node) -> bool:
        try:
            return bool(self.status(node)["peers"]["nodes_alive"] == len(self._running()))
        except (AssertionError, KeyError):  # Its agent does not run yet.
            return False

    def _has_plugin(self, node: Node) -> bool:
        offered = self.cluster.get(f"/api/v1/nodes/{node.name}")["status"]["allocatable"]
        return int(offered.get("tierkeep.dev/agent", 0)) > 0

    def pods(self, component: str) -> list[Object]:
        return self.cluster.pods(NAMESPACE, f"app.kubernetes.io/component={component}")

    def agent(self, node: Node) -> Object:
        return {pod["spec"].get("nodeName"): pod for pod in self.pods("agent")}[node.name]

    def delete_agent(self, node: Node) -> None:
        name = self.agent(node)["metadata"]["name"]
        self.cluster.kubectl("delete", "pod", f"--namespace={NAMESPACE}", name)

    def command(self, node: Node, *words: str) -> str:
        """Runs `tierkeep` in the node's agent."""
        pod = (f"--namespace={NAMESPACE}", self.agent(node)["metadata"]["name"])
        return self.cluster.kubectl("exec", *pod, "--", "tierkeep", *words)

    def status(self, node: Node) -> Object:
        return json.loads(self.command(node, "status", "--json"))

    def ranks(self, run: str) -> list[Object]:
        ranks = [rank for node in self._running() for rank in self.status(node)["ranks"]]
        return [rank for rank in ranks if rank["destination"].endswith(f"/runs/{run}")]
