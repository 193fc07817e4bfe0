"""Faults on real kubelets: the scenarios that take too long for test_kube.py."""

from __future__ import annotations

import json
import random
import re
import shlex
import subprocess
from pathlib import Path

import lab_release
import pytest
import yaml
from chart import CHART, EXAMPLES, Values
from kube.cluster import HERE, HUB_IP, Node, until
from kube.fixtures import release, shared_release
from kube.jobs import Example, Job
from kube.release import ENV, NAMESPACE, Release, env_list
from lab_job import expected
from repository import last_release
from seeds import SEED

pytestmark = [pytest.mark.heartbeats, pytest.mark.long]

__all__ = ["release", "shared_release"]

AT_ONCE: Values = {"updateStrategy": {"maxUnavailable": "100%"}}
#: A state of 52 MiB. `ram.bytes` is 4.9 times that, and docs/sizing.md asks for 4.
LARGE = 6_200_000
IMPATIENT = json.dumps({"timeouts_s": {"attempt_wait_s": 20}})


def test_a_model_is_exported_with_the_job_deleted_and_a_node_gone(
    release: Release, tmp_path: Path
) -> None:
    """Run with `-s` to see the commands and their output."""
    from kube.train_gpt import CONFIG, digest
    from transformers import AutoModelForCausalLM

    def kubectl(words: str) -> str:
        command = [cluster.folder / "bin/kubectl", "-n", NAMESPACE, *shlex.split(words)]
        both = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        done = subprocess.run(command, cwd=tmp_path, text=True, **both)
        print(f"$ kubectl -n {NAMESPACE} {words}\n{done.stdout}")
        assert done.returncode == 0
        return done.stdout

    release.install(AT_ONCE | {"agent": {"buckets": []}})
    cluster = release.cluster
    job = Example(cluster, "jobset-torch.yaml")
    job.pod["containers"][0]["command"][-1] = str(HERE / "train_gpt.py")
    job.start()
    job.until(lambda: job.log().count("saved weights") == 2, "the save")
    [saved] = set(re.findall(r"saved weights (\w+)", job.log()))
    used = [cluster.node_of(pod) for pod in job.pods()]
    [other] = [node for node in cluster.nodes if node not in used]
    job.delete()
    used[0].lose()
    release.wait()
    print(f"\n# The job ran on {used[0].name} and {used[1].name}. It and the former are gone.")

    kubectl("get nodes")
    command = f"exec {release.agent(other)['metadata']['name']} -- tierkeep"
    assert "/runs/gpt" in kubectl(f"{command} ls --cluster")
    assert "broken" not in kubectl(f"{command} ls /runs/gpt")
    kubectl(f"{command} verify /runs/gpt")
    kubectl(f"{command} export /runs/gpt --to /var/lib/tierkeep/.export/")
    image = "docker.io/library/busybox:1.37"
    created = kubectl(f"debug node/{other.name} --profile=general --image={image} -- sleep 3600")
    [pod] = re.findall(r"node-debugger-\S+", created)
    kubectl(f"wait pod/{pod} --for=condition=Ready --timeout=5m")
    kubectl(f"cp {pod}:host/var/lib/tierkeep/.export gpt")
    kubectl(f"delete pod {pod} --now")
    CONFIG.save_pretrained(tmp_path / "gpt")
    print("# Added the config.json of the training script to gpt/.")
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "gpt")
    loaded = digest(model.state_dict())
    print(f"# from_pretrained('gpt'): {type(model).__name__}\n# saved  {saved}\n# loaded {loaded}")
    assert loaded == saved


FAULTS = ("pod killed", "agent killed", "agent deleted", "drained", "rebooted", "lost", "shuffled")


def strike(release: Release, job: Job, fault: str, node: Node) -> None:
    cluster = release.cluster
    match fault:
        case "pod killed":
            cluster.kill(next(pod for pod in job.pods() if cluster.node_of(pod) is node))
        case "agent killed":
            cluster.kill(release.agent(node))
        case "agent deleted":
            release.delete_agent(node)
        case "drained":
            cluster.kubectl("drain", node.name, "--ignore-daemonsets", "--force")
            until(lambda: release.status(node)["leaving"], "the agent to notice")
        case "rebooted":
            node.power_off()
            cluster.start_nodes()
        case "lost":
            node.lose()
        case "power cut":
            for each in cluster.nodes:
                each.power_off()
            cluster.start_nodes()


def test_job_under_random_cluster_faults_ends_bit_for_bit(release: Release) -> None:
    release.install(AT_ONCE)
    cluster, chance = release.cluster, random.Random(SEED)
    job, places = Job(cluster, "gameday"), list(cluster.nodes)
    job.start(places)
    for fault in chance.sample([*FAULTS, "power cut"], len(FAULTS) + 1):
        step, node = job.trains(10), chance.choice(places)
        strike(release, job, fault, node)
        outcome = "the job went on"
        if not fault.startswith("agent"):
            step = max(step, job.saved())
            job.delete()
            left = [n for n in cluster.nodes if n is not node or fault not in ("drained", "lost")]
            before = places
            while places == before:
                places = (chance.sample(left, len(left)) * 2)[: job.world]
            job.start(places)
            events = job.resumes(step)
            tiers = ", ".join(f"{places[e['rank']].name} ({e['tier']})" for e in events)
            outcome = f"resumed from step {events[0]['step']} on {tiers}"
        job.trains()
        print(f"step {step}: {node.name}, {fault}: {outcome}", flush=True)
        cluster.start_nodes()
        cluster.kubectl("uncordon", node.name)
        release.wait()
    last = job.trains() + 50
    job.delete()
    job.start(cluster.nodes, STEPS=str(last))
    assert job.ended() == {"Succeeded"}
    crcs = [event["crc"] for event in job.events("done")]
    assert crcs == expected(job.world, last, job.numbers)[last]
    print(f"step {last}: all {job.world} ranks have the bits of a run without faults")


@pytest.mark.parametrize("replicas", ["0", "1"])
def test_a_job_does_not_start_over_while_a_node_is_late(release: Release, replicas: str) -> None:
    release.install(AT_ONCE)
    cluster = release.cluster
    first, second, late = cluster.nodes
    job = Job(cluster, f"late{replicas}")
    env = {"TIERKEEP_REPLICAS": replicas, "LEVELS": "disk"}
    job.start([second, late], **env)
    step = job.trains()
    job.delete()
    for node in cluster.nodes:
        node.power_off()
    cluster.start_nodes(first, second)
    release.wait()
    if replicas == "0":  # Otherwise another disk has a replica of the late node's shard.
        job.start([second, first], OPTIONS=IMPATIENT, STEPS="0", **env)
        assert job.ended() == {"Failed"}
        assert late.name in job.log()
        job.delete()
        cluster.start_nodes()
    job.start([second, first], **env)
    job.resumes(step)


def test_moving_ranks_stays_within_the_memory_budget_and_frees_memory(release: Release) -> None:
    release.install(AT_ONCE | {"agent": {"idle": "30s"}})
    nodes, job, step = release.cluster.nodes, Job(release.cluster, "moved"), 0
    job.numbers = LARGE
    for order in ((0, 1, 2), (1, 2, 0), (2, 0, 1), (1, 0, 2)):
        job.start([nodes[index] for index in order])
        job.resumes(step)
        step = job.trains(2)
        job.delete()
    until(lambda: all(release.status(n)["ram_bytes"] < 10 << 20 for n in nodes), "free memory")


def test_agents_start_with_a_full_disk_and_without_their_bucket(release: Release) -> None:
    cluster = release.cluster
    fill = "mkdir /full && mount -t tmpfs -o size=1m full /full && fallocate -l 1m /full/filler"
    cluster.nodes[0].run("sh", "-c", fill)
    values = {
        "disk": {"hostPath": "/full/tierkeep"},
        "doctor": {"bucket": "s3://models/preflight"},
        "extraEnv": env_list(ENV | {"AWS_ENDPOINT_URL": f"http://{HUB_IP}:9"}),
    }
    release.install(AT_ONCE | values)
    log = cluster.log(release.agent(cluster.nodes[0]))
    assert re.search("warning +disk +could not", log) and re.search("warning +bucket", log)
    job = Job(cluster, "full")
    job.start(cluster.nodes[:2], LEVELS="peer")
    job.trains()


def test_second_helm_release_is_refused_without_harming_the_first(release: Release) -> None:
    release.install(AT_ONCE)
    cluster, other = release.cluster, ("other", "--namespace=team-a")
    cluster.helm("install", *other, str(CHART), "--set=ram.bytes=256Mi")
    error = f"in use by the release {NAMESPACE}/tierkeep"
    until(lambda: any(error in cluster.log(pod) for pod in cluster.pods("team-a")), "the refusal")
    cluster.helm("uninstall", *other)
    release.helm("test")


@pytest.mark.parametrize(
    "values", [{"agent": {"identity": "kernel"}}, {"peers": {"enabled": False}}], ids=str
)
def test_helm_test_passes_with_non_default_chart_values(release: Release, values: Values) -> None:
    release.uninstall()  # An upgrade refuses another identity.
    release.apply(AT_ONCE | values)
    until(release.is_rolled_out, "the rollout")
    release.helm("test")


def test_the_chart_of_the_last_release_is_upgraded(release: Release) -> None:
    chart = lab_release.tree(last_release()) / "charts/tierkeep"
    values = AT_ONCE | {"devicePlugin": {"enabled": True}, "priorityClass": {"create": True}}
    release.uninstall()
    # The nodes have no image of that release.
    release.apply(values | {"image": {"tag": "next"}}, chart)
    release.wait()
    with pytest.raises(AssertionError, match="the installed release uses"):
        release.apply(values | {"disk": {"hostPath": "/var/lib/other"}})
    release.apply(values)
    release.wait()
    release.helm("test")


@pytest.mark.parametrize("platform", ["eks", "gke", "aks", "rke2", "openshift"])
def test_helm_test_passes_with_the_example_values_for_each_platform(
    release: Release, platform: str
) -> None:
    if platform == "openshift":  # The lab stores its constraints, and does not enforce them.
        release.cluster.kubectl("apply", f"--filename={HERE}/etc/openshift.yaml")
        release.cluster.kubectl("wait", "crd", "--all", "--for=condition=Established")
    values = yaml.safe_load((EXAMPLES / f"values-{platform}.yaml").read_text())
    release.install(AT_ONCE | values)
    release.helm("test")
