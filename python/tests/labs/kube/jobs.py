"""Training jobs in the lab. Their pods are those of examples/kubernetes."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence

from chart import EXAMPLES, Object, objects, the
from lab_job import expected

from kube.cluster import HERE, Cluster, Node, until
from kube.release import env_list, resource


def _example(manifest: str) -> tuple[str, Object]:
    """The name of an example's JobSet and the spec of its Job, with small requests."""
    jobset = the(objects((EXAMPLES / manifest).read_text()), "JobSet")
    job = jobset["spec"]["replicatedJobs"][0]["template"]["spec"]
    pod = job["template"]["spec"]
    pod["terminationGracePeriodSeconds"] = 1
    pod["volumes"].append({"name": "host", "persistentVolumeClaim": {"claimName": "host"}})
    [trainer] = pod["containers"]
    trainer["volumeMounts"].append({"name": "host", "mountPath": "/host", "readOnly": True})
    trainer["resources"]["requests"] = {"cpu": "50m", "memory": "64Mi"}
    return jobset["metadata"]["name"], job


class Pods:
    """Pods that find each other by name, as those of a JobSet do."""

    LABEL = "jobset.sigs.k8s.io/jobset-name"

    def __init__(self, cluster: Cluster, name: str, namespace: str = "team-a") -> None:
        self.cluster, self.name, self.namespace = cluster, name, namespace
        self._labels = {self.LABEL: name}

    def _create(self, *items: Object) -> None:
        spec = {"clusterIP": "None", "publishNotReadyAddresses": True, "selector": self._labels}
        for item in items:
            item["metadata"]["labels"] = self._labels
        self.cluster.apply(resource("Service", self.name, self.namespace, spec=spec), *items)

    def pods(self) -> list[Object]:
        return self.cluster.pods(self.namespace, f"{self.LABEL}={self.name}")

    def log(self) -> str:
        return "".join(map(self.cluster.log, self.pods()))

    def until(self, probe: Callable[[], object], what: str) -> None:
        """Fails at once if a pod does."""

        def while_alive() -> object:
            for pod in self.pods():
                assert pod["status"]["phase"] != "Failed", (pod["status"], self.cluster.log(pod))
            return probe()

        until(while_alive, what)

    def ended(self) -> set[str]:
        """Waits for the end of all pods, and returns their phases."""

        def phases() -> set[str] | None:
            found = {pod["status"]["phase"] for pod in self.pods()}
            return found if found <= {"Succeeded", "Failed"} else None

        return until(phases, f"the end of {self.name}")

    def delete(self) -> None:
        own = (f"--namespace={self.namespace}", f"--selector={self.LABEL}={self.name}")
        self.cluster.kubectl("delete", "job,pod", *own, "--wait=false", "--ignore-not-found")
        until(lambda: not self.pods(), f"the pods of {self.name} to be deleted")


class Example(Pods):
    """An example's JobSet, as the indexed Job that JobSet's controller would create."""

    def __init__(self, cluster: Cluster, manifest: str) -> None:
        name, self.spec = _example(manifest)
        super().__init__(cluster, name)
        self.spec["template"]["metadata"] = {"labels": self._labels}
        self.pod = self.spec["template"]["spec"]
        self.pod["subdomain"] = name

    def start(self) -> None:
        job = resource("Job", f"{self.name}-workers-0", self.namespace, spec=self.spec)
        self._create(job | {"apiVersion": "batch/v1"})


class Job(Pods):
    """trainer.py, with each rank on a given node. In team-b it uses the device plugin."""

    #: The size of a rank's weights. Its state has 8.8 bytes for each.
    numbers = 20_000
    world = 0

    def start(
        self,
        nodes: Sequence[Node],
        *,
        uid: int = 1000,
        restart: str = "Never",
        token: bool = True,
        **env: str,
    ) -> None:
        self.world = len(nodes)
        has_plugin = self.namespace == "team-b"
        is_mounted = {"tierkeep": not has_plugin, "identity": token}
        defaults = {
            "WORLD_SIZE": str(self.world),
            "MASTER": f"{self.name}-0.{self.name}",
            "DEST": f"/runs/{self.name}",
            "NUMBERS": str(self.numbers),
            "PYTHONPATH": str(HERE.parent),
        }
        pods = []
        for rank, node in enumerate(nodes):
            name = f"{self.name}-{rank}"
            spec = _example("jobset-jax.yaml")[1]["template"]["spec"]
            spec |= {"hostname": name, "subdomain": self.name, "nodeName": node.name}
            spec["restartPolicy"] = restart
            spec["securityContext"] |= {"runAsUser": uid, "runAsNonRoot": uid != 0}
            [trainer] = spec["containers"]
            trainer["command"] = ["python", "-m", "kube.trainer"]
            trainer["env"] = env_list(defaults | env | {"RANK": str(rank)})
            # Root may write to its container, as in most training images.
            trainer["securityContext"]["readOnlyRootFilesystem"] = uid != 0
            for volumes in (spec["volumes"], trainer["volumeMounts"]):
                volumes[:] = [each for each in volumes if is_mounted.get(each["name"], True)]
            if has_plugin:
                trainer["resources"]["limits"]["tierkeep.dev/agent"] = "1"
            pods.append(resource("Pod", name, self.namespace, spec=spec))
        self._create(*pods)

    def events(self, kind: str) -> list[Object]:
        found = [json.loads(line) for line in self.log().splitlines() if line.startswith("{")]
        return [event for event in found if event["event"] == kind]

    def saved(self) -> int:
        """The newest step that was reported to a rank as complete."""
        return max((event["step"] for event in self.events("saved")), default=0)

    def trains(self, steps: int = 3) -> int:
        """Waits for this many more steps, and returns `saved`."""
        goal = len(self.events("saved")) + steps * self.world
        self.until(lambda: len(self.events("saved")) >= goal, f"{steps} steps of {self.name}")
        return self.saved()

    def resumes(self, at_least: int, starts: int = 1) -> list[Object]:
        """Checks that all ranks restore one step, with the bits of an uninterrupted run."""
        self.until(lambda: len(self.events("resumed")) >= starts * self.world, "the restore")
        events = list({event["rank"]: event for event in self.events("resumed")}.values())
        step = events[0]["step"]
        assert step >= at_least, events
        assert [event["crc"] for event in events] == expected(self.world, step, self.numbers)[step]
        return events
