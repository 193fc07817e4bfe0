"""The chart on real kubelets. test_kube_faults.py has the scenarios that take longer."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from chart import CHART, Object, Values
from kube import cgroups
from kube.cluster import Cluster, run, until
from kube.fixtures import release, shared_release
from kube.jobs import Example, Job
from kube.release import NAMESPACE, Release, resource
from lab import LabUnavailableError

pytestmark = [pytest.mark.heartbeats, pytest.mark.long]

__all__ = ["release", "shared_release"]

VALUES: Values = {
    "devicePlugin": {"enabled": True},
    "priorityClass": {"create": True},
    "updateStrategy": {"maxUnavailable": 2},
}


@pytest.fixture
def cluster(release: Release) -> Cluster:
    if release.values is None:
        release.install(VALUES)
    return release.cluster


def test_helm_test_saves_and_restores_through_two_agents(
    cluster: Cluster, release: Release
) -> None:
    def received() -> int:
        return sum(release.status(node)["peers"]["received_bytes"] for node in cluster.nodes)

    before = received()
    assert "Succeeded" in release.helm("test")
    assert received() - before >= 2 * 256 * 1024
    assert sum("/helm-test/" in cluster.log(pod) for pod in release.pods("agent")) >= 2
    assert "helm-test" not in release.command(cluster.nodes[0], "ls", "--cluster")


def test_newly_installed_agents_log_no_network_warning(cluster: Cluster, release: Release) -> None:
    for pod in release.pods("agent"):
        assert not re.search(r"warning +network|not an agent of|could not learn", cluster.log(pod))


def writable_mounts(cluster: Cluster, pod: Object, uid: int) -> set[str]:
    """Also checks that the container runs as `uid` without any privilege."""
    process = cluster.node_of(pod).path(f"/proc/{cluster.pid(pod)}")
    status = dict(re.findall(r"^(\w+):\t(.*)$", (process / "status").read_text(), re.M))
    assert {value for key, value in status.items() if key.startswith("Cap")} == {"0" * 16}
    assert (status["NoNewPrivs"], status["Seccomp"]) == ("1", "2")
    assert status["Uid"].split() == [str(uid)] * 4
    mounts = [line.split() for line in (process / "mountinfo").read_text().splitlines()]
    writable = {mount[4] for mount in mounts if "rw" in mount[5].split(",")}
    return {path for path in writable if not re.match("/(proc|sys|dev|etc/hosts)(/|$)", path)}


def test_the_agent_can_write_only_to_its_directories(cluster: Cluster, release: Release) -> None:
    own = {"/var/lib/tierkeep", "/run/tierkeep", "/run/tierkeep-control"}
    assert writable_mounts(cluster, release.agent(cluster.nodes[0]), 9177) == own


def test_the_status_page_needs_a_port_forward(cluster: Cluster, release: Release) -> None:
    name = release.agent(cluster.nodes[0])["metadata"]["name"]
    for path, status in (("", 403), ("status.json", 403), ("metrics", 200)):
        url = f"/api/v1/namespaces/{NAMESPACE}/pods/{name}:9177/proxy/{path}"
        assert cluster.request(url)[0] == status
    words = [cluster.folder / "bin/kubectl", "port-forward", "-n", NAMESPACE, name, "9177"]
    fetch = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:9177').read(100))"
    with subprocess.Popen(words, stdout=subprocess.PIPE) as forward:
        try:
            assert b"Forwarding" in forward.stdout.readline()
            assert "<!doctype html>" in run(*cluster.inside, sys.executable, "-c", fetch).lower()
        finally:
            forward.kill()


def test_restricted_pods_resume_from_ram_even_as_another_user(
    cluster: Cluster,
) -> None:
    job = Job(cluster, "again", "team-b")
    job.start(cluster.nodes[:2], restart="OnFailure")
    step = job.trains()
    job.until(lambda: all(p["status"]["phase"] == "Running" for p in job.pods()), "their status")
    assert writable_mounts(cluster, job.pods()[0], 1000) == set()
    cluster.kill(*job.pods())
    assert {event["tier"] for event in job.resumes(step, starts=2)} == {"ram"}
    step = job.trains()
    job.delete()
    job.start(cluster.nodes[:2], uid=2002)
    assert {event["tier"] for event in job.resumes(step)} == {"ram"}
    job.trains()
    assert "To start over at step 0" not in job.log()


def test_chart_upgrade_refuses_values_that_would_hide_the_runs(
    cluster: Cluster, release: Release
) -> None:
    for value in ("ram.hostPath=/mnt/other", "disk.hostPath=/mnt/other", "agent.identity=kernel"):
        with pytest.raises(AssertionError, match=": the installed release uses"):
            release.helm("upgrade", str(CHART), "--reuse-values", f"--set={value}")


def test_chart_upgrade_fails_no_save_and_no_starting_pod(
    cluster: Cluster, release: Release
) -> None:
    def secrets() -> list[Object]:
        path = f"/api/v1/namespaces/{NAMESPACE}/secrets"
        return [cluster.get(f"{path}/tierkeep-{name}")["data"] for name in ("cluster", "tls")]

    def plugin_images() -> set[str]:
        return {pod["spec"]["containers"][0]["image"] for pod in release.pods("device-plugin")}

    job, before = Job(cluster, "upgraded"), secrets()
    job.start(cluster.nodes)
    job.trains()
    release.apply(VALUES | {"image": {"tag": "next"}, "agent": {"trainersMax": 200}})
    job.until(release.is_rolled_out, "the upgrade")
    job.until(lambda: plugin_images() == {"tierkeep-agent:next"}, "the old plugins to exit")
    release.wait()
    assert secrets() == before

    release.delete_agent(cluster.nodes[0])
    arriving = Job(cluster, "arriving", "team-b")
    arriving.start(cluster.nodes[:1])
    arriving.trains()

    step = job.trains()  # A rank exits if one of its saves fails.
    job.delete()
    job.start([*cluster.nodes[1:], cluster.nodes[0]])
    job.resumes(step)


@pytest.mark.parametrize("manifest", ["jobset-torch.yaml", "jobset-jax.yaml"])
def test_example_kubernetes_jobs_resume_from_ram_after_their_pods_are_killed(
    cluster: Cluster, release: Release, manifest: str
) -> None:
    job = Example(cluster, manifest)
    job.spec["backoffLimit"], job.pod["restartPolicy"] = 100, "OnFailure"
    world, has_bucket = job.spec["completions"], manifest == "jobset-torch.yaml"

    def starts() -> list[str]:
        return re.findall(r"^starts after step [1-9]\d* (.*)$", job.log(), re.M)

    job.start()
    job.until(lambda: "step 100 loss" in job.log(), "step 100")
    if has_bucket:
        job.until(lambda: any(rank["object_step"] for rank in release.ranks(job.name)), "an upload")
        assert "Checkpointer('s3://models/team-a/gpt'" in job.log()
    cluster.kill(*job.pods())
    job.until(lambda: len(starts()) >= world, "the restore")
    assert set(starts()) == {"from ram"}


def test_job_loses_no_step_when_a_node_fails(cluster: Cluster) -> None:
    first, second, third = cluster.nodes
    job = Job(cluster, "lost")
    job.start([third, second])
    step = job.trains()
    third.lose()  # The tests below need only two nodes.
    job.delete()
    job.start([first, second])
    job.resumes(step)
    job.trains()


def test_helm_uninstall_unblocks_node_removal_and_new_trainers_get_a_clear_error(
    cluster: Cluster, release: Release
) -> None:
    def holds() -> list[str]:
        nodes = cluster.get("/api/v1/nodes")["items"]
        keys = [key for node in nodes for key in node["metadata"]["annotations"]]
        return [key for key in keys if re.search("tierkeep|karpenter|autoscaler", key)]

    job, theirs = Job(cluster, "held"), "karpenter.sh/do-not-disrupt"
    job.start(cluster.nodes[:2])
    job.until(lambda: len(holds()) >= 6, "two nodes to be held")
    node = resource("Node", "node1", "")
    node["metadata"]["annotations"] = {theirs: "true"}
    cluster.apply(node)
    release.uninstall()
    assert holds() == [theirs]
    role = "/apis/rbac.authorization.k8s.io/v1/clusterroles/tierkeep-tierkeep-uninstall"
    until(lambda: not cluster.get(role), "the hook's role to be deleted")

    impatient = '{"timeouts_s": {"attempt_wait_s": 1, "lock_wait_s": 0}}'
    cases = [
        ("token", True, impatient, "a pod with a token needs its agent"),
        ("socket", False, impatient, "a pod with a volume at /run/tierkeep needs its agent"),
        ("budget", True, '{"ram_bytes_max": 10000000}', "would be saved into the container"),
    ]
    for name, token, options, _ in cases:
        Job(cluster, name).start(cluster.nodes[:1], uid=0, token=token, OPTIONS=options, STEPS="0")
    for name, _, _, error in cases:
        assert Job(cluster, name).ended() == {"Failed"}
        assert error in Job(cluster, name).log()


def test_test_nodes_use_the_nearest_delegating_cgroup_on_cgroup_v2(tmp_path: Path) -> None:
    (tmp_path / "slice/scope").mkdir(parents=True)
    (tmp_path / "cgroup.controllers").touch()
    for folder in ("", "slice", "slice/scope"):
        (tmp_path / folder / "cgroup.subtree_control").write_text("memory")
    with pytest.raises(LabUnavailableError, match="Delegate=yes"):
        cgroups.parents(tmp_path, "0::/slice/scope\n")
    for folder in (tmp_path, tmp_path / "slice"):
        (folder / "cgroup.subtree_control").write_text("cpuset cpu io memory pids")
        assert cgroups.parents(tmp_path, "0::/slice/scope\n") == [folder]
