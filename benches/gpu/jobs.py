"""The part `jobs`: a job that is killed twice must end with the weights of its plain script."""

from __future__ import annotations

import functools
import math
import os
import signal
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from launch import FailedError, Launcher, SkippedError, Variables, rank_variables, script
from machine import require
from parts import InconclusiveError, Part

KILLS = (13, 27)
OPTIONS = {
    "default": {},
    "now": {"TIERKEEP_EVERY": "3", "TIERKEEP_CAPTURE": "now"},
    "overlap": {"TIERKEEP_EVERY": "1", "TIERKEEP_CAPTURE": "overlap"},
}
DETERMINISM = {
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
    "XLA_FLAGS": "--xla_gpu_deterministic_ops=true",
}
SHARING = {
    "OMP_NUM_THREADS": "1",
    "TORCHINDUCTOR_COMPILE_THREADS": "2",
    "XLA_PYTHON_CLIENT_PREALLOCATE": "false",
}


@dataclass
class Job:
    """A script of job.py, and the names of the options with which it runs."""

    name: str
    options: Sequence[str]
    needs: Sequence[str] = ()
    ranks: int = 0
    gpus: int = 1
    #: Its script does not mention tierkeep, which `tierkeep run` attaches.
    is_attached: bool = False
    #: If the simulated GPU cannot run it, a simulated run uses the CPU.
    can_be_simulated: bool = False
    plain: dict[str, Any] | None = None
    lock: threading.Lock = field(default_factory=threading.Lock)


#: The slowest ones start first.
JOBS = [
    Job("compiled", ["now"]),
    Job("trainer", ["default"], ["transformers", "accelerate"], is_attached=True),
    Job("lora", ["overlap"], ["transformers", "accelerate", "peft"], is_attached=True),
    Job("lightning", ["now", "overlap"], ["lightning"], is_attached=True),
    Job("flax", ["now"], ["jax", "flax", "optax"]),
    Job("graph", ["now", "overlap"]),
    Job("amp", ["default", "now", "overlap"]),
    Job("manual", ["default"], can_be_simulated=True),
    Job("ddp", ["now", "overlap"], ranks=2, can_be_simulated=True),
    Job("fsdp", ["overlap"], ranks=1, can_be_simulated=True),
    Job("nccl_ddp", ["now", "overlap"], ranks=2, gpus=2, can_be_simulated=True),
    Job("nccl_fsdp", ["now", "overlap"], ranks=2, gpus=2, can_be_simulated=True),
]
NAMES = [f"{job.name}-{options}" for job in JOBS for options in job.options]


def _start(
    launcher: Launcher, job: Job, variables: Variables, run: str = "", kill_at: int = 0
) -> dict[str, Any]:
    """Runs the job once. Without `run`, it does not use tierkeep."""
    command = script("job.py", job.name, "" if job.is_attached else run, kill_at)
    if run and job.is_attached:
        command = ["tierkeep", "run", run, "--", *command]
    each = [{**variables, **rank} for rank in rank_variables(job.ranks) or [{}]]
    process = launcher.run(command, *each)
    try:
        process.check(-signal.SIGKILL if kill_at else 0)
    except FailedError as error:
        raise FailedError(f"{'the job' if run else 'the plain script'} failed: {error}") from None
    return process.results()


def _trial(job: Job, options: str, gpus: int, simulation: Variables, launcher: Launcher) -> str:
    require(*job.needs)
    if gpus < job.gpus:
        raise SkippedError(f"needs {job.gpus} GPUs")
    variables = {**DETERMINISM, **SHARING}
    if simulation:
        variables |= simulation if job.can_be_simulated else {"GPU_REPORT_DEVICE": "cpu"}
    elif job.gpus == 1:  # The Trainer would use all GPUs.
        variables["CUDA_VISIBLE_DEVICES"] = os.getenv("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    run = str(launcher.folder / "run")
    starts = [_start(launcher, job, variables | OPTIONS[options], run, at) for at in (*KILLS, 0)]
    with job.lock:
        plain = job.plain = job.plain or _start(launcher, job, variables)
    steps = [start["first_step"] - 1 for start in starts[1:]]
    resumed = f"resumed from steps {steps[0]} and {steps[1]}"
    resumed += ", on the CPU" * ("GPU_REPORT_DEVICE" in variables)
    if not all(steps):
        raise FailedError(f"started over after a kill: {resumed}")
    if starts[-1]["digest"] == plain["digest"]:
        return f"exact, {resumed}"
    again = _start(launcher, job, variables)
    gap, noise = (math.dist(one["sample"], plain["sample"]) for one in (starts[-1], again))
    found = f"the weights differ from the plain script's by {gap:.1e}, {resumed}"
    if again["digest"] == plain["digest"]:
        raise FailedError(f"{found}; the plain script is deterministic")
    found += f"; the plain script is not deterministic, and differs from itself by {noise:.1e}"
    raise InconclusiveError(found) if gap <= 10 * noise else FailedError(found)


def part(chosen: Sequence[str], gpus: int, simulation: Variables, limit_s: float) -> Part:
    checks = {
        f"{job.name}-{options}": functools.partial(_trial, job, options, gpus, simulation)
        for job in JOBS
        for options in job.options
        if not chosen or {job.name, f"{job.name}-{options}"} & set(chosen)
    }
    cores = len(os.sched_getaffinity(0))
    return Part("jobs", dict(checks), limit_s, width=max(1, cores - 1))
