"""The name of a job: given by the user, or derived from its scheduler."""

from __future__ import annotations

import json

import _tierkeep_launcher
import numpy as np
import pytest

import tierkeep
from tierkeep._base.settings._job_name import derived

POD = "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n"


@pytest.mark.parametrize(
    ("env", "name"),
    [
        ({}, None),
        ({"SLURM_JOB_NAME": "gpt", "SLURM_JOB_ID": "7", "TORCHELASTIC_RUN_ID": "x"}, "slurm:gpt"),
        ({"SLURM_JOB_NAME": "a\nb", "SLURM_ARRAY_TASK_ID": "3"}, "slurm:a?b[3]"),
        ({"TORCHELASTIC_RUN_ID": "gpt-7b"}, "torchrun:gpt-7b"),
        ({"TORCHELASTIC_RUN_ID": "none"}, None),
        ({"TORCHELASTIC_RUN_ID": "42"}, None),
        ({"TORCHELASTIC_RUN_ID": "job-18211"}, None),
        ({"TORCHELASTIC_RUN_ID": "0b1f6c9e-5d2a-4c1b-9a7e-3f2d1c0b9a8e"}, None),
    ],
)
def test_job_name_is_derived_only_from_stable_environment_variables(env, name, tmp_path):
    assert derived(env, tmp_path) == name


@pytest.mark.parametrize(
    ("pod", "hosts", "name"),
    [
        ("gpt-workers-1-0", POD + "10.0.0.2\tgpt-workers-1-0.gpt.a.svc.cluster.local\n", "gpt"),
        ("sweep-2-0", POD + "10.0.0.2\tsweep-2-0.pods.a.svc.cluster.local\n", "sweep-2"),
        ("gpt-master-0", POD, "gpt"),
        ("gpt-worker-3", POD, "gpt"),
        ("gpt-x7k2p", POD, "gpt"),
        ("gpt-b4n9z-0", POD, "gpt"),
        ("gpt-7c9d5b6f84-x7k2p", POD, "gpt"),
        ("gpt-29031840-x7k2p", POD, "gpt"),
        ("flow-train-1874302291", POD, None),
        ("notebook", POD, None),
        ("gpu-node-7", "# Kubernetes-managed hosts file (host network).\n", None),
    ],
)
def test_pods_of_one_workload_get_the_same_job_name(pod, hosts, name, tmp_path):
    account = tmp_path / "var/run/secrets/kubernetes.io/serviceaccount"
    for file, text in ((tmp_path / "etc/hosts", hosts), (account / "namespace", "a")):
        file.parent.mkdir(parents=True)
        file.write_text(text)
    env = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "HOSTNAME": pod}
    assert derived(env, tmp_path) == (name and f"kubernetes:a/{name}")


def test_the_command_is_given_the_derived_job_name(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_NAME", "first")
    monkeypatch.delenv("SLURM_ARRAY_TASK_ID", raising=False)
    assert "--derived-job=slurm:first" in _tierkeep_launcher._folder_flags(tierkeep.__path__)


def test_in_a_shared_folder_only_an_explicit_job_name_mismatch_is_refused(
    ram, tmp_path, monkeypatch
):
    run, state = tmp_path / "run", {"w": np.ones(3)}
    monkeypatch.setenv("SLURM_JOB_NAME", "first")
    with tierkeep.Checkpointer(run, job="lr-1") as ckpt:
        ckpt.save(1, state)
    record = json.loads((run / "attempts/00000001.json").read_text())
    assert record["start"]["job"] == {"given": "lr-1", "derived": "slurm:first"}
    monkeypatch.setenv("SLURM_JOB_NAME", "second")
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore(state).step == 1
    monkeypatch.setenv("TIERKEEP_JOB", "lr-2")
    refusal = pytest.raises(tierkeep.InvalidError, match=r'job "lr-1" .* this is job "lr-2"')
    with tierkeep.Checkpointer(run) as ckpt, refusal:
        ckpt.restore(state)
    with pytest.raises(tierkeep.InvalidError, match="job = "):
        tierkeep.Checkpointer(run, job="")
