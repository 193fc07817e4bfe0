"""Derives a name of the job from what its scheduler keeps over restarts.

The name tells a restart on other nodes from another job with the same path.

# Invariants

- No part of the name changes if a job is requeued or submitted again, or gets new pods.
- If that is not certain, there is no name: a name that changes would refuse a restart.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

# The kubelet writes another first line for a pod with hostNetwork, whose host name is its node's.
_HOSTS_OF_POD = "# Kubernetes-managed hosts file."
_NAMESPACE = "var/run/secrets/kubernetes.io/serviceaccount/namespace"
# What Kubernetes appends to names: five random characters, or the hash of a pod template.
_GENERATED = r"-(?:[bcdfghjklmnpqrstvwxz2456789]{5}|[bcdf456789]{6,10})(?=-|$)"
_NAME_MAX = 120


def derived(env: Mapping[str, str], root: Path = Path("/")) -> str | None:
    """The name that the job's scheduler or launcher has for it, if there is a stable one."""
    name = _of_slurm(env) or _of_kubernetes(env, root) or _of_torchrun(env)
    return name and "".join(c if c.isprintable() else "?" for c in name[-_NAME_MAX:])


def _of_slurm(env: Mapping[str, str]) -> str | None:
    if not (name := env.get("SLURM_JOB_NAME")):
        return None
    task = env.get("SLURM_ARRAY_TASK_ID")
    return f"slurm:{name}[{task}]" if task else f"slurm:{name}"


def _of_kubernetes(env: Mapping[str, str], root: Path) -> str | None:
    # Ray places a trainer in any pod of its cluster.
    if "KUBERNETES_SERVICE_HOST" not in env or "RAY_CLUSTER_NAME" in env:
        return None
    hosts, pod = _read(root / "etc/hosts"), env.get("HOSTNAME", "")
    if hosts.partition("\n")[0] != _HOSTS_OF_POD:
        return None
    # The pods of a JobSet or a TrainJob are `<set>-<job>-<number>-<index>.<set>`.
    if found := re.search(rf"\s{re.escape(pod)}\.([^.\s]+)\.", hosts):
        is_of_set = re.fullmatch(rf"{re.escape(found[1])}-.+-\d+-\d+", pod)
        pod = f"{found[1]}-0" if is_of_set else pod
    # A PyTorchJob; an indexed Job or a StatefulSet; a Job or a Deployment.
    for suffix in (r"-(?:master|worker)-\d+", r"-\d{1,4}", _GENERATED):
        if found := re.fullmatch(rf"(.+){suffix}", pod):
            # A CronJob appends the time to the names of its Jobs.
            workload = re.sub(rf"{_GENERATED}|-\d{{8,}}$", "", found[1])
            namespace = _read(root / _NAMESPACE).strip()
            return f"kubernetes:{namespace}/{workload}" if namespace else f"kubernetes:{workload}"
    return None


def _of_torchrun(env: Mapping[str, str]) -> str | None:
    """The rendezvous id, unless it may be a UUID, a time or the number of a job."""
    name = env.get("TORCHELASTIC_RUN_ID", "")
    is_word = re.search(r"[g-zG-Z]", name) and not re.search(r"\d{3}|[0-9a-f]{8}", name)
    # TorchX appends random letters to the name of each submission.
    is_stable = is_word and name not in ("none", "default") and "TORCHX_JOB_ID" not in env
    return f"torchrun:{name}" if is_stable else None


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
