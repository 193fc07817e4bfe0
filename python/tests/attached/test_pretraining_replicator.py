"""Unmodified MaxText with tierkeep as the replicator service of GKE's Multi-Tier Checkpointing.

A part of `make test-pretraining`. MaxText makes the handshake only with `hardware=tpu`, so it gets
that setting while JAX runs on CPUs. Slurm's variables give JAX the number of processes.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
from pathlib import Path

import pytest
from lab import COMMAND
from nodes_job import cluster
from test_pretraining_export import NODES, SmallJob
from tools.pretraining_job import LAST_STEP

pytestmark = pytest.mark.long

LOCAL_EVERY = 10
#: The first start trains past its checkpoint, so the next one repeats some steps.
HELD = LOCAL_EVERY + 8
REPEATED = range(LOCAL_EVERY + 1, HELD - 1)


class MultiTierJob(SmallJob):
    def _command(self, rank: int, launcher: tuple[str, ...]) -> list[str]:
        local = f"{self.lab.here}/ram/local"
        metrics = "losses.jsonl" if rank == 0 else f"losses-{rank}.jsonl"
        return [
            "--unset=TIERKEEP_EVERY", "--unset=TIERKEEP_DISK_EVERY",
            "JAX_PLATFORMS=cpu", "TPU_SKIP_MDS_QUERY=1",
            "SLURM_JOB_ID=1", "SLURM_STEP_NODELIST=n0", "SLURM_LOCALID=0", f"SLURM_PROCID={rank}",
            f"SLURM_NTASKS={NODES}", f"SLURM_STEP_NUM_TASKS={NODES}",
            COMMAND, "run", self.run, "--folder", local, "--replicator", "--coordinator=n0:29600",
            "--", f"{self.bin}/python", "-m", "maxtext.trainers.pre_train.train", "job.yml",
            "hardware=tpu", "num_slices=1", "enable_multi_tier_checkpointing=true",
            f"local_checkpoint_directory={local}", f"local_checkpoint_period={LOCAL_EVERY}",
            f"multi_tier_checkpointing_backup_interval_steps={4 * LOCAL_EVERY}",
            f"metrics_file={metrics}", *self.settings,
        ]  # fmt: skip

    def logged(self, name: str) -> dict[int, float]:
        rows = map(json.loads, (self.folder / "losses.jsonl").read_text().splitlines())
        return {int(row["step"]): row[f"learning/{name}"] for row in rows}

    def _has_replicas(self) -> bool:
        mark = f"on-peers-{LOCAL_EVERY:020}-*"
        command = ("find", "/dev/shm", "-ignore_readdir_race", "-name", mark)
        return any(node.run(*command) for node in self.lab.nodes)

    def lose_first_node(self) -> None:
        """Afterwards, only the other node's RAM has the first node's part of the newest step."""
        self._wait(self._has_replicas, f"replicas of step {LOCAL_EVERY}")
        for pid in [pid for node in self.lab.nodes for pid in node.pids()]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
        for node in self.lab.nodes:
            node.kill_all()
        self.lab.nodes[0].replace()
        assert self.bucket_step() in (None, 0)


def interrupted(folder: Path, data: str, metric: str) -> tuple[dict[int, float], dict[int, float]]:
    """What the job has logged before and after the loss of a node."""
    with cluster(NODES) as lab:
        job = MultiTierJob("maxtext", lab, folder)
        job.settings = (f"dataset_type={data}",)
        job.start(hold=HELD)
        before = job.logged(metric)
        job.lose_first_node()
        job.train()
        after = job.logged(metric)
        assert list(after) == list(range(LOCAL_EVERY + 1, LAST_STEP + 1))
        assert job.bucket_step() == LAST_STEP
    assert not list(folder.glob("out/tiny/checkpoints/[0-9]*"))
    job.report(f"with {data} data, resumed step {LOCAL_EVERY} from a replica")
    return before, after


def test_maxtext_resumes_from_a_replica_with_equal_losses(tmp_path: Path) -> None:
    before, after = interrupted(tmp_path, "synthetic", "loss")
    assert len({before[step] for step in REPEATED}) == len(REPEATED)
    assert [after[step] for step in REPEATED] == [before[step] for step in REPEATED]


def test_maxtext_starts_its_data_over_as_the_guide_warns(tmp_path: Path) -> None:
    """The numbers of tokens identify the batches."""
    before, after = interrupted(tmp_path, "grain", "total_weights")
    resumed = [after[step] for step in REPEATED]
    assert resumed == [before[step] for step in range(len(REPEATED))]
    assert resumed != [before[step] for step in REPEATED]
