"""Unmodified MaxText, torchtitan and Megatron-LM on nodes without agents: `make test-pretraining`.

`labs/tools/*_job.py` have the configurations, and name the stand-ins that CPUs need. A shared
folder stands in for the bucket. Steps have the numbers of the trainer's own checkpoints.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
from lab import COMMAND, Lab, Node
from nodes_job import cluster
from polling import until
from repository import LABS, ROOT
from tools.pretraining_job import LAST_STEP

pytestmark = pytest.mark.long

NODES = 3
DURABLE_EVERY = 10
FIRST_STEP = {"torchtitan": 1, "maxtext": 0, "megatron": 1}
#: Each case's trainer, number of nodes, and flags.
CASES = {
    "torchtitan": ("torchtitan", NODES, ""),
    "maxtext": ("maxtext", NODES, ""),
    "megatron-data": ("megatron", 2, "--swiglu --overlap-grad-reduce --overlap-param-gather"),
    "megatron-tensor": ("megatron", 2, "--tensor-model-parallel-size 2"),
    "megatron-pipeline": ("megatron", 2, "--pipeline-model-parallel-size 2"),
    "megatron-expert": (
        "megatron", 2, "--num-experts 2 --expert-model-parallel-size 2 --disable-bias-linear",
    ),
}  # fmt: skip
#: Only ends a hang.
TIMEOUT_S = 900


@dataclass
class Result:
    case: str
    losses: dict[int, float]
    weights: dict[str, str]


class Job:
    """A trainer with one process on each node. All nodes share `folder`, which keeps the logs."""

    def __init__(self, case: str, lab: Lab, folder: Path) -> None:
        trainer, _, self.flags = CASES[case]
        self.trainer = trainer
        self.lab = lab
        self.folder = folder
        self.bin = ROOT / "build/tools" / trainer / "bin"
        self.run = f"file://{folder}/bucket/tiny"
        self.starts = 0
        self.processes: list[subprocess.Popen[bytes]] = []
        self.began = time.monotonic()
        assert self.bin.exists(), f"{trainer} is not installed: run `make test-pretraining`"
        self.report(f"logs are in {folder}")
        (folder / "bucket").mkdir()
        self._run_tool("data")

    def report(self, text: str) -> None:
        print(f"{self.trainer}, {time.monotonic() - self.began:3.0f} s: {text}", flush=True)

    def _spawn(self, node: Node, log: Path, *command: str) -> subprocess.Popen[bytes]:
        paths = [str(self.folder), str(LABS / "tools"), os.environ.get("PYTHONPATH")]
        variables = os.environ | {
            "PYTHONPATH": os.pathsep.join(filter(None, paths)), "PYTHONUNBUFFERED": "1",
            "PYTHONDONTWRITEBYTECODE": "", "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "",
            "HF_HUB_OFFLINE": "1", "DECOUPLE_GCLOUD": "TRUE", "CUDA_DEVICE_MAX_CONNECTIONS": "1",
            # Compiles faster. Without any flags, MaxText would also dump its programs into /tmp.
            "XLA_FLAGS": "--xla_backend_optimization_level=0",
            "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": str(TIMEOUT_S),
            "TIERKEEP_EVERY": "1", "TIERKEEP_BUSY": "wait", "TIERKEEP_REPLICAS": "1",
            "TIERKEEP_DISK_EVERY": str(DURABLE_EVERY),
            "TIERKEEP_STATE_DIR": f"{self.lab.here}/disk/state",
        }  # fmt: skip
        with log.open("w") as file:
            words = ("env", f"--chdir={self.folder}", *command)
            return node.start(*words, env=variables, stdout=file, stderr=file)

    def _run_tool(self, action: str) -> None:
        log = self.folder / f"{action}.log"
        command = (f"{self.bin}/python", "-m", f"{self.trainer}_job", action)
        code = self._spawn(self.lab.nodes[0], log, *command).wait(TIMEOUT_S)
        assert code == 0, log.read_text()[-4000:]

    def _command(self, rank: int, launcher: tuple[str, ...]) -> list[str]:
        place = [f"--nnodes={len(self.lab.nodes)}", f"--node-rank={rank}", "--master-addr=n0"]
        torchrun = [*launcher, f"{self.bin}/torchrun", *place]
        if self.trainer == "megatron":
            return [*torchrun, "-m", "megatron_job", *self.flags.split()]
        if self.trainer == "torchtitan":
            return [
                *torchrun,
                "-m", "torchtitan.train", "--module", "torchtitan_job", "--config", "tiny",
            ]  # fmt: skip
        metrics = "losses.jsonl" if rank == 0 else f"losses-{rank}.jsonl"
        return [
            "JAX_COORDINATOR_ADDRESS=n0", f"JAX_PROCESS_COUNT={NODES}", "JOB_INDEX=0",
            f"PROCESSES_IN_JOB={NODES}", f"JOB_COMPLETION_INDEX={rank}",
            *launcher, f"{self.bin}/python", "-m", "maxtext.trainers.pre_train.train", "job.yml",
            f"metrics_file={metrics}",
        ]  # fmt: skip

    def log(self, rank: int) -> Path:
        return self.folder / f"start-{self.starts}-rank-{rank}.log"

    def _log_ends(self) -> str:
        logs = [self.log(rank) for rank in range(len(self.lab.nodes))]
        return "".join(f"\n--- {log}\n{log.read_text()[-3000:]}" for log in logs)

    def _codes(self) -> set[int | None]:
        return {process.poll() for process in self.processes}

    def _wait(self, is_done: Callable[[], bool], what: str, code: int | None = None) -> None:
        """Fails as soon as a process exits, unless it does so with `code`."""

        def is_done_while_alive() -> bool:
            if is_done():
                return True
            assert self._codes() <= {None, code}, f"exited before {what}{self._log_ends()}"
            return False

        until(is_done_while_alive, lambda: f"{what}{self._log_ends()}", TIMEOUT_S, pause=0.5)

    def start(self, *launcher: str, hold: int | None = None) -> None:
        """With `hold`, returns when the trainer waits between that step's save and the next."""
        self.starts += 1
        for file in (*self.folder.glob("h[eo]ld-*"), *self.folder.glob("losses*.jsonl")):
            file.unlink()
        if hold is not None:
            (self.folder / f"hold-{hold}").touch()
        self.processes = [
            self._spawn(node, self.log(rank), *self._command(rank, launcher))
            for rank, node in enumerate(self.lab.nodes)
        ]
        if hold is not None:
            self._wait((self.folder / f"held-{hold}").exists, f"step {hold}")
            self.report(f"held at step {hold}")

    def wait_for_exit(self, code: int) -> None:
        self._wait(lambda: self._codes() == {code}, f"exit code {code} on all nodes", code)

    def bucket_step(self) -> int | None:
        """Runs outside the nodes, so it does not see their RAM."""
        command = [COMMAND, "ls", self.run, "--json"]
        listing = subprocess.run(command, capture_output=True, check=False).stdout
        resume = json.loads(listing or "{}").get("resume")
        return resume["step"] if resume else None

    def _is_replicated(self, step: int) -> bool:
        status = json.loads(self.lab.nodes[0].run(COMMAND, "status", "--cluster", "--json"))
        expected = {node.name: step for node in self.lab.nodes}
        return [run["newest_step_without"] for run in status["runs"]] == [expected]

    def kill(self, in_ram: int, in_bucket: int) -> None:
        """Kills all processes, once these steps have reached the replicas and the bucket."""
        self._wait(lambda: self._is_replicated(in_ram), f"replicas of step {in_ram}")
        self._wait(lambda: self.bucket_step() == in_bucket, f"step {in_bucket} in the bucket")
        # Stops them first, so that none notices the others' death and makes its step durable.
        for pid in [pid for node in self.lab.nodes for pid in node.pids()]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
        for node in self.lab.nodes:
            node.kill_all()
        assert self.bucket_step() == in_bucket
        self.report(f"killed with step {in_ram} in RAM and step {in_bucket} in the bucket")

    def terminate(self, held: int, latest: int) -> None:
        """Sends SIGTERM to the launchers. The job must exit before it has passed step `latest`."""
        for process in self.processes:
            process.terminate()
        # At full speed, the tiny model could finish before the signal has been passed on.
        for step in range(held, latest + 1):
            time.sleep(3)
            (self.folder / f"hold-{step + 1}").touch()
            (self.folder / f"hold-{step}").unlink()
            gate = self.folder / f"held-{step + 1}"
            self._wait(lambda gate=gate: gate.exists() or self._codes() == {143}, "the stop", 143)
            if self._codes() == {143}:
                return
        pytest.fail(f"still training after SIGTERM at step {held}{self._log_ends()}")

    def losses(self) -> dict[int, float]:
        """Those that the latest start has logged."""
        rows = map(json.loads, (self.folder / "losses.jsonl").read_text().splitlines())
        return {int(row["step"]): row["learning/loss"] for row in rows}

    def weights(self) -> dict[str, str]:
        """Hashes of the last native checkpoint, as the trainer's own loader reads it."""
        self._run_tool("weights")
        return json.loads((self.folder / "weights.json").read_text())


@pytest.fixture(scope="session", params=list(CASES))
def undisturbed(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Result:
    with cluster(CASES[request.param][1]) as lab:
        job = Job(request.param, lab, tmp_path_factory.mktemp(request.param))
        job.start()
        job.wait_for_exit(0)
        result = Result(request.param, job.losses(), job.weights())
    assert list(result.losses) == list(range(FIRST_STEP[job.trainer], LAST_STEP + 1))
    assert len(set(result.losses.values())) == len(result.losses)
    assert result.weights
    job.report(f"without tierkeep, the last loss is {result.losses[LAST_STEP]}")
    return result


def check_start(job: Job, undisturbed: Result, resumed: int | None) -> None:
    """The latest start has resumed from this step, and has logged the undisturbed losses."""
    expected = "starting at step 0" if resumed is None else f"resuming from step {resumed}"
    announced = re.findall(r"tierkeep: attached to \S+: ([^,\n]+)", job.log(0).read_text())
    assert announced == [expected], job.log(0)
    first = FIRST_STEP[job.trainer] if resumed is None else resumed + 1
    losses = job.losses()
    assert losses == {step: undisturbed.losses[step] for step in range(first, max(losses) + 1)}
    job.report(f"{expected}, the losses of steps {first} to {max(losses)} are equal")


def test_interrupted_trainer_ends_with_undisturbed_losses_and_weights(
    undisturbed: Result, tmp_path: Path
) -> None:
    with cluster(CASES[undisturbed.case][1]) as lab:
        job = Job(undisturbed.case, lab, tmp_path)
        launcher = (COMMAND, "run", "--disk", f"{lab.here}/disk", job.run, "--")

        job.start(*launcher, hold=12)
        check_start(job, undisturbed, resumed=None)
        job.kill(in_ram=12, in_bucket=10)

        # No step from 21 to 29 is due for the bucket, so only SIGTERM can put one there.
        job.start(*launcher, hold=21)
        job.terminate(held=21, latest=29)
        check_start(job, undisturbed, resumed=12)
        stopped = job.bucket_step()
        job.report(f"SIGTERM put step {stopped} into the bucket")
        assert stopped in range(21, 30)
        assert stopped >= max(job.losses())

        job.start(*launcher, hold=33)
        check_start(job, undisturbed, resumed=stopped)
        job.kill(in_ram=33, in_bucket=30)
        lab.nodes[0].replace()
        job.report("replaced the node of rank 0")

        job.start(*launcher, hold=42)
        check_start(job, undisturbed, resumed=33)
        job.kill(in_ram=42, in_bucket=40)
        for node in lab.nodes:
            node.replace()
        job.report("replaced all nodes")

        job.start(*launcher)
        job.wait_for_exit(0)
        check_start(job, undisturbed, resumed=40)
        assert max(job.losses()) == LAST_STEP
        assert job.weights() == undisturbed.weights
        job.report(f"all {len(undisturbed.weights)} tensors of the last native step are equal")
