"""The cluster of a gameday, its job, and what must hold whatever happens to them.

# Invariants

- A job resumes from the newest step that a surviving tier has acknowledged, or from a newer one.
- It also resumes from at least the step that the status claimed for that loss. That claim is no
  older than what was acknowledged.
- No rank raises an exception, unless the fault kills the job.
- After each fault, a new step reaches other nodes, disk and bucket.
- At each resume and at the end, every rank has the bits of a training that nothing disturbed.
- `tierkeep report` has the goodput that the gameday counts itself, within one point.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import servers
from lab import COMMAND, HUB, Lab, Node
from lab_jobs import Job

NODES = 4
#: The tiers after RAM, as `Save.wait` names them.
LEVELS = ("peer", "disk", "object")
#: The pause in each training step.
PAUSE_S = 0.25
#: How long the job may take to get over a fault.
PATIENCE_S = 180

#: For each level, the loss that it survives, as the status names it.
_LOSSES = {"ram": "process", "peer": "node", "disk": "power", "object": "cluster"}

_FAKETIME = "faketime/libfaketimeMT.so.1"
_GATEWAY = (sys.executable, str(Path(__file__).with_name("gateway.py")), HUB, "9000")


@dataclass
class Resume:
    """One start of the job."""

    at: float
    step: int
    #: The last step that the job had finished before.
    before: int
    tiers: list[str]
    digests: list[str]


class Day(Job):
    """The job, with a record of everything that it has said."""

    script = str(Path(__file__).with_name("trainer.py"))

    def __init__(self, lab: Lab, settings: dict[str, Any]) -> None:
        super().__init__(lab, NODES, settings=settings, pause_s=PAUSE_S)
        self.nodes = lab.nodes
        self.run = "gpt"
        self.bucket_options = settings["storage_options"]
        #: (time, step) of each training step.
        self.steps: list[tuple[float, int]] = []
        #: The time of each step without its save, when it was last trained.
        self.step_seconds: dict[int, float] = {}
        #: The newest step that each level has acknowledged since the last resume.
        self.acknowledged = dict.fromkeys(("ram", *LEVELS), 0)
        #: (time, step) whenever that rose.
        self.history: dict[str, list[tuple[float, int]]] = {level: [] for level in LEVELS}
        self.resumes: list[Resume] = []
        #: (loss, claimed step, resumed step) of each claim of the status that was checked.
        self.claims: list[tuple[str, int, int]] = []
        #: The shards that agents have fetched from other nodes or from the bucket.
        self.fetched: list[dict[str, Any]] = []
        #: The warnings and errors of the trainers.
        self.messages: list[dict[str, Any]] = []

    @property
    def step(self) -> int:
        return self.steps[-1][1] if self.steps else 0

    @property
    def url(self) -> str:
        return f"s3://{servers.BUCKET}/ckpt/{self.run}"

    def _place(self) -> dict[str, Any]:
        return {"destination": self.url}

    def _note(self, report: dict[str, Any]) -> None:
        match report["event"]:
            case "step":
                self.steps.append((report["at"], report["step"]))
                self.step_seconds[report["step"]] = report["seconds"]
            case "levels":
                for level in report["levels"]:
                    if report["step"] > self.acknowledged[level]:
                        self.acknowledged[level] = report["step"]
                        self.history.get(level, []).append((time.monotonic(), report["step"]))
            case "fetched":
                self.fetched.append({"at": time.monotonic(), **report})
            case "log":
                self.messages.append({"at": time.monotonic(), **report})
            case _:
                super()._note(report)

    # -- what a scheduler or a person does ---------------------------------------------------

    def begin(self, survives: str) -> None:
        """Starts the job. `survives` is a level that the fault has left whole, as the bucket is."""
        self.start(self.nodes, 0)
        self.check_resume(survives)

    def check_resume(self, survives: str) -> None:
        step = self.has_resumed(PATIENCE_S)
        safe = max(self.acknowledged[survives], self.acknowledged["object"])
        ranks = [self.resumed[rank] for rank in range(NODES)]
        tiers, digests = (
            [report["tier"] for report in ranks],
            [report["digest"] for report in ranks],
        )
        self.resumes.append(Resume(time.monotonic(), step, self.step, tiers, digests))
        assert step >= safe, f"resumed from step {step}, but acknowledged were {self.acknowledged}"
        self.acknowledged = {level: min(step, had) for level, had in self.acknowledged.items()}

    @contextlib.contextmanager
    def checking_status(self, survives: str) -> Iterator[None]:
        """Compares the claim of the status with the resume after the loss in this block."""
        loss, health = _LOSSES[survives], self.nodes[-1].status()["health"]
        [run] = [run for run in health["runs"] if run["is_running"]]
        claimed = (run["survives"][loss] or {"step": 0})["step"]
        assert claimed >= self.acknowledged[survives], f"{self.acknowledged}, but status: {run}"
        yield
        step = self.resumes[-1].step
        self.claims.append((loss, claimed, step))
        assert step >= claimed, f"resumed from step {step} after a loss of {loss}; status: {run}"

    def stop(self) -> None:
        """Asks the job to stop, and waits until it has closed its Checkpointers."""
        for pid in self.pids.values():
            os.kill(pid, signal.SIGTERM)
        self.has_ended(PATIENCE_S)
        self._note({"event": "levels", "levels": LEVELS, "step": self.ended[0]["step"]})
        self.kill()

    def wait_until_safe(self) -> None:
        """Waits until every level has a step that is trained after this moment."""
        self.listen(0.01)
        count = len(self.steps)
        self.until(lambda: len(self.steps) > count, PATIENCE_S, "a new step")
        step = self.step
        for level in LEVELS:
            self.until(
                lambda level=level: self.acknowledged[level] >= step,
                PATIENCE_S,
                f"step {step} or a newer one at the level {level}",
            )

    def check_bits(self) -> str:
        """Stops the job, and trains again without faults. Returns the final digest of rank 0."""
        self.stop()
        last = self.ended[0]["step"]
        seen = [(resume.step, resume.digests) for resume in self.resumes]
        seen.append((last, [self.ended[rank]["digest"] for rank in range(NODES)]))
        self.start(self.nodes, 0, digests_of=[step for step, _ in seen])
        self.has_ended(PATIENCE_S + last)
        for step, digests in seen:
            wanted = [self.ended[rank]["digests"][str(step)] for rank in range(NODES)]
            assert digests == wanted, f"step {step} differs from the undisturbed training"
        return seen[-1][1][0]

    def tierkeep_report(self, *flags: str) -> str:
        """The output of `tierkeep report`, from the bucket only."""
        options = [f"--option={name}={value}" for name, value in self.bucket_options.items()]
        command = ["env", "TIERKEEP_AGENT=off", COMMAND, "report", self.url, *options, *flags]
        return subprocess.check_output([*_in_hub(self.lab), *command], text=True)

    # -- the machines ------------------------------------------------------------------------

    def inside(self, node: Node, name: str) -> Path:
        """A path below a node's own directory, as this process reaches it."""
        return Path(f"/proc/{node.pid}/root{self.lab.here}/{name}")

    def set_bucket(self, mode: str) -> None:
        """`mode` is "well", "slow", "busy" or "down"."""
        (self.lab.root / "bucket-mode").write_text(mode)

    def rename_in_bucket(self, old: str, new: str) -> None:
        subprocess.run([*_in_hub(self.lab), *_GATEWAY, "rename", old, new], check=True)

    def set_clock(self, node: Node, seconds: int) -> None:
        """The wall clock of the node's agent is ahead by so much."""
        (node.root / "clock").write_text(f"{seconds:+}\n")


def _in_hub(lab: Lab) -> tuple[str, ...]:
    return ("ip", "netns", "exec", lab.hub)


def _faketime() -> str:
    found = [*Path("/usr").glob(f"lib*/{_FAKETIME}"), *Path("/usr").glob(f"lib*/*/{_FAKETIME}")]
    assert found, "libfaketime is not installed: `make faketime` installs it"
    return str(found[0])


@contextlib.contextmanager
def cluster(replicated: bool, **more: Any) -> Iterator[Day]:
    """Nodes with agents, a bucket, and a job that has not started yet."""
    with contextlib.ExitStack() as stack:
        lab = stack.enter_context(Lab(NODES, ram_mib=256, disk_mib=256))
        options = stack.enter_context(servers.s3(lab.root / "s3", ip=HUB, within=_in_hub(lab)))
        settings = {
            "disk": f"{lab.here}/disk",
            "storage_options": {**options, "aws_endpoint": f"http://{HUB}:{_GATEWAY[-1]}"},
            "replicated": ["model/*", "optim/*"] if replicated else None,
            "every": 2,
            "disk_every": 8,
            "object_every": 16,
            "timeouts_s": {"object_grace_s": 20},
        }
        day = Day(lab, settings | more)
        day.set_bucket("well")
        server_port = options["aws_endpoint"].rpartition(":")[2]
        command = [*_in_hub(lab), *_GATEWAY, server_port, str(lab.root / "bucket-mode")]
        gateway = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        stack.callback(gateway.kill)
        assert gateway.stdout is not None and gateway.stdout.readline() == b"ready\n"
        for node in lab.nodes:
            day.set_clock(node, 0)
            node.run("mount", "-t", "tmpfs", "shm", "/dev/shm")  # libfaketime leaves files there.
            node.variables = {
                "LD_PRELOAD": _faketime(),
                "FAKETIME_TIMESTAMP_FILE": f"{lab.here}/clock",
                "FAKETIME_CACHE_DURATION": "1",
                "FAKETIME_DONT_FAKE_MONOTONIC": "1",
                "NO_FAKE_STAT": "1",
            }
        lab.start_agents()
        yield stack.enter_context(day)
