"""Chooses the job of a seed, runs it, and asserts that it equals the undisturbed one."""

import json
import os
import random
import re
import shutil
import signal
import sys
import tempfile
import uuid
from pathlib import Path
from typing import NamedTuple

import processes
from repository import LABS

import tierkeep
from comparison import WHEN_SLOW

TRAINERS = {"one process": 1, "DDP": 2, "FSDP2": 2, "JAX": 1}
STOPS = ("SIGTERM", "SIGUSR1", "SIGINT")
_PATH = os.pathsep.join(filter(None, [str(LABS), os.environ.get("PYTHONPATH")]))
_SERVERS = {
    name: processes.OwnServer(sys.executable, f"comparison.loop.{name}", PYTHONPATH=_PATH)
    for name in ("script", "jax_server")
}


class Rank(NamedTuple):
    code: int
    rows: list
    errors: str

    def all(self, kind):
        return [row[1:] for row in self.rows if row[0] == kind]


def plan_of(seed):
    choose = random.Random(seed)
    trainer, world = list(TRAINERS.items())[seed % len(TRAINERS)]
    plan = {
        "seed": seed,
        "trainer": trainer,
        "total": choose.choice((11, 24)),
        "finish": choose.choice((None, None, None, 10)),
        "every": choose.choice((1, 2, 5, 500, "auto")),
        "accumulate": choose.choice((None, None, 1, 3)),
        "training_state": choose.choice((False, True)),
        "evaluates": choose.choice((False, True)),
        "interruptions": [],
    }
    last = plan["finish"] or plan["total"]
    for step in sorted(choose.sample(range(1, last + 1), choose.randint(1, 3))):
        how = choose.choice((*STOPS, "SIGKILL", "exception", "break"))
        is_one = how in STOPS and choose.choice((False, True))
        plan["interruptions"].append({
            "how": how,
            "step": step,
            "place": choose.choice(("before", "after")),
            "ranks": [world - 1] if is_one else list(range(world)),
            "wipes": how in STOPS and choose.choice((False, True)),
        })  # fmt: skip
    plan |= _training_of(choose, trainer)
    # The seed of a generator such as `while True: yield from loader`, which is then the data.
    plan["generator"] = choose.choice((None, None, None, choose.randrange(1000)))
    plan["second_loader"] = choose.choice((None, "kept", "new"))
    plan |= {name: choose.choice((False, True)) for name in ("to_none", "no_sync")}
    if plan["optimizer"] == "captured":  # A graph cannot follow a change of the model.
        plan["change"] = None
    return plan


def _training_of(choose, trainer):
    """`period` is the number of steps over which the script itself accumulates gradients."""
    optimizers = {
        "one process": ["inner", "masters", "scaled", "captured", "captured"],
        "DDP": ["inner", "masters"],
        "FSDP2": ["inner"],
    }.get(trainer, [])
    changes = {"one process": ["prune", "unfreeze"], "DDP": ["prune"]}.get(trainer, [])
    return {
        "period": 1 if trainer == "JAX" else choose.choice((1, 1, 3, 4)),
        "clears_first": choose.choice((False, True)),
        "optimizer": choose.choice(["plain", *optimizers]),
        "change": choose.choice([None, *changes]),
        "change_step": choose.randint(1, 4),
    }


def _start(plan, root, ram, interruption=None, is_plain=False):
    request = plan | {"interruption": interruption, "is_plain": is_plain}
    request |= {"run": f"{root}/run", "store": f"{root}/{uuid.uuid4()}"}
    world = TRAINERS[plan["trainer"]]
    server = _SERVERS["jax_server" if plan["trainer"] == "JAX" else "script"]
    started = [
        server.python(
            "from comparison.loop.script import main; main()", json.dumps(request),
            RANK=str(rank), WORLD_SIZE=str(world), GLOO_SOCKET_IFNAME="lo",
            TIERKEEP_RAM_DIR=f"{ram}/ram", TIERKEEP_AGENT="off",
        )
        for rank in range(world)
    ]  # fmt: skip
    try:
        ended = [processes.ended(process) for process in started]
    finally:
        for process in started:
            process.kill()
    return [Rank(code, list(map(json.loads, out.splitlines())), err) for code, out, err in ended]


def check(plan):
    with (
        tempfile.TemporaryDirectory(prefix="tierkeep-test-") as root,
        tempfile.TemporaryDirectory(prefix="tierkeep-test-", dir="/dev/shm") as ram,
    ):
        expected = _start(plan, root, ram, is_plain=True)
        assert all(rank.all("weights") for rank in expected), expected[0].errors
        safe = 0
        for interruption in (*plan["interruptions"], None, None):
            ranks = _start(plan, root, ram, interruption)
            was_interrupted = any(rank.all("interrupted") for rank in ranks)
            how = interruption["how"] if was_interrupted else None
            for number, (rank, plain) in enumerate(zip(ranks, expected, strict=True)):
                is_hit = how is not None and number in interruption["ranks"]
                _check_end(rank, plain, how, is_hit)
                _check_steps(rank, plain, safe)
                _check_warnings(plan, rank, how)
            if how in STOPS and len(ranks) == 1:
                last = min(interruption["step"], plan["finish"] or plan["total"])
                assert ranks[0].all("step")[-1][0] == last, f"it has not stopped at step {last}"
            safe = _saved(plan, ranks[0], how, interruption)
            if how in STOPS and interruption["wipes"]:
                shutil.rmtree(Path(ram, "ram"), ignore_errors=True)
            if not ranks[0].all("step") and how is None:
                break
        rows = expected[0].all("step")
        evaluated = [row for row in rows if row[0] % 3 == 0]
        if plan["evaluates"] and evaluated:
            best = min(evaluated, key=lambda row: row[2])[0]
            kept = [info.step for info in tierkeep.steps(f"{root}/run") if info.complete]
            assert best in kept, f"the best step {best} is not among {kept}"


def _check_end(rank, plain, how, is_hit):
    if rank.all("weights"):
        assert rank.all("weights") == plain.all("weights"), "it ends with other weights"
        codes = [0]
    elif how in STOPS:
        codes = [130 if is_hit and how == "SIGINT" else 143]
    else:
        # A rank may notice that the other one is dead, before it reaches its own interruption.
        codes = {"SIGKILL": [-signal.SIGKILL, 1], "exception": [1], "break": [0], None: []}[how]
    assert rank.code in codes, f"exit code {rank.code} after {how}: {rank.errors}"


def _check_steps(rank, plain, safe):
    [[start]] = rank.all("start")
    assert start >= safe, f"it resumes from step {start}, but step {safe} was saved"
    steps = rank.all("step")
    wanted = plain.all("step")[start:][: len(steps)]
    assert steps == wanted, f"after step {start}: {steps[:2]}, not {wanted[:2]}"


def _check_warnings(plan, rank, how):
    texts = [text for (text,) in rank.all("warning")]
    true = ["has ended this run", "in a row resumed from step"]
    true += WHEN_SLOW
    if rank.all("is_like_queue") == [[True]]:
        true += ["unless its source keeps the position"]
    if how == "break":
        true += [r"call loop\.finish", "keep_best has had no effect"]
    assert all(re.search("|".join(true), text) for text in texts), texts


def _saved(plan, rank, how, interruption):
    """The step that the next start must have at least."""
    [[start]] = rank.all("start")
    trained = [row[0] for row in rank.all("step")]
    if how is None or how in STOPS:
        return max([start, *trained])
    if plan["every"] == "auto":
        return start
    due = (step for step in trained if step % plan["every"] == 0)
    return max([start, *(step for step in due if step < interruption["step"])])
