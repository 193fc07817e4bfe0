"""Writes runs with the features that came after format 1, with the release that is installed.

    cd python/tests
    PYTHONPATH=support:labs:cluster python -m golden.write_features FOLDER [RUN...]

A folder has the name of the commit whose wheel wrote it. Never write it again: later releases must
open it as it is.
Each run is an archive, because git stores no empty folders or hard links, and one run has
thousands of files.
Runs record the host name. To keep yours out, first run `unshare --uts` and `hostname golden`.
"""

from __future__ import annotations

import collections
import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import folder_jobs
import numpy as np
import processes
from golden import training
from lab import lab
from megatron_starts import Starts
from polling import until
from test_disk_replicas import run_job

import tierkeep

COMMAND = str(Path(sys.executable).with_name("tierkeep"))

#: The smallest job whose ranks are written as ranges.
MANY_RANKS = 4097
#: Enough starts for a summary.
ATTEMPTS = 70
NODES = ("n0", "n1", "n2")
#: Two on each node. With one small shard on each, a row of parity would be a plain copy.
PARITY_RANKS = 6
ARRAY_PICKLES = ("numpy:ndarray", "numpy:dtype", "numpy._core.multiarray:_reconstruct")
MEGATRON_FLAGS = "--without=--save --without=--load --hidden-size 16 --train-iters 12"


def state(rank: int, step: int) -> dict[str, Any]:
    """The state of a rank at a step. It is exact on every processor."""
    return {"w": np.arange(8, dtype=np.int64) * (step + 1) + 1000 * rank, "rank": rank}


def write_late_metrics(out: Path, ram: Path) -> None:
    """Step 1 is the best one only by metrics that came after its save."""
    options: dict[str, Any] = {"keep_last": 1, "keep_best": 1, "metric": "val", "mode": "min"}
    with tierkeep.Checkpointer(out / "run", ram_dir=ram, agent=False, **options) as ckpt:
        ckpt.restore(state(0, 0))
        for step, val in ((1, 0.25), (2, 0.75), (3, 0.5)):
            ckpt.save(step, state(0, step), metrics={"loss": 1 / step}).wait("disk")
            ckpt.save(step, state(0, step), metrics={"val": 9.0})
            ckpt.save(step, state(0, step), metrics={"val": val}, tags=["evaluated"])


def write_summary(out: Path, ram: Path) -> None:
    """Each start saves one step. Step 2 is pinned, so a checkpoint of an old attempt stays."""
    for step in range(1, ATTEMPTS + 1):
        with tierkeep.Checkpointer(out / "run", ram_dir=ram, agent=False, keep_last=1) as ckpt:
            ckpt.restore(state(0, 0))
            ckpt.save(step, state(0, step)).wait("disk")
            if step == 2:
                ckpt.pin(step)


def write_ranges(out: Path, ram: Path) -> None:
    """A complete checkpoint of `MANY_RANKS` ranks.

    One machine cannot run them all at once. So each saves to RAM in turn and exits, and
    `tierkeep restore` copies their shards to a run on disk.
    """
    job = out / "job"

    def start(rank: int) -> tierkeep.Checkpointer:
        place: dict[str, Any] = {"rank": rank, "world_size": MANY_RANKS, "attempt_id": "5" * 32}
        ckpt = tierkeep.Checkpointer(job, ram_dir=ram / str(rank), agent=False, **place)
        ckpt.restore(state(rank, 0))
        ckpt.save(1, state(rank, 1))
        return ckpt

    # Rank 0 must live while the others join. It is a child too, so that this process has no threads
    # when it forks.
    ready, done = os.pipe(), os.pipe()
    if (leader := os.fork()) == 0:
        os.close(done[1])
        _ckpt = start(0)
        os.write(ready[1], b".")
        os.read(done[0], 1)
        os._exit(0)
    os.close(ready[1])
    assert os.read(ready[0], 1)
    for rank in range(1, MANY_RANKS):
        if (child := os.fork()) == 0:
            _ckpt = start(rank)
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
    os.close(done[1])
    os.waitpid(leader, 0)
    for file in list(ram.glob("*/job-*/0*/*/rank-*")):
        file.rename(ram / "0" / Path(*file.relative_to(ram).parts[1:]))
    copy = [COMMAND, "restore", str(job), "--to", str(out / "run")]
    subprocess.run(copy, env={**os.environ, "TIERKEEP_RAM_DIR": str(ram / "0")}, check=True)
    shutil.rmtree(job)


@contextlib.contextmanager
def cluster(rams: Mapping[str, Path], key: Path) -> Iterator[list[str]]:
    """Runs an agent on loopback for each node and its RAM directory. Yields their sockets."""
    key.write_text("0123456789abcdef0123456789abcdef")
    with contextlib.ExitStack() as stack:
        addresses, sockets = [], [str(ram / "agent.sock") for ram in rams.values()]
        for _ in rams:
            # Reserves the port. The agent can still listen there, because this socket does not.
            holder = stack.enter_context(socket.socket())
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind(("127.0.0.1", 0))
            addresses.append(f"127.0.0.1:{holder.getsockname()[1]}")
        for (node, ram), address, path in zip(rams.items(), addresses, sockets, strict=True):
            ram.mkdir(exist_ok=True)
            command = [COMMAND, "agent", f"--ram-dir={ram}", f"--socket={path}", f"--node={node}"]
            command += [f"--gossip={address}", f"--seeds={','.join(addresses)}", "--insecure"]
            agent = subprocess.Popen([*command, f"--cluster-key={key}", f"--labels=host={node}"])
            stack.callback(agent.wait)
            stack.callback(agent.kill)
        until(lambda: all(_members(ram) == len(rams) for ram in rams.values()), "all members")
        yield sockets


def _members(ram: Path) -> int:
    command = [COMMAND, "status", "--cluster", "--json", f"--agent={ram / 'agent.sock'}"]
    done = subprocess.run(command, capture_output=True, text=True)
    return len(json.loads(done.stdout)["members"]) if done.returncode == 0 else 0


def parity_job(run: Path, sockets: list[str], attempt_id: str) -> list[tierkeep.Checkpointer]:
    """The ranks of a job with parity. No step is due for disk."""
    options: dict[str, Any] = {"redundancy": "xor:3", "replicas": 1, "disk_every": 1000}
    options |= {"world_size": PARITY_RANKS, "attempt_id": attempt_id}
    return [
        tierkeep.Checkpointer(run, rank=rank, agent=sockets[rank // 2], **options)
        for rank in range(PARITY_RANKS)
    ]


def write_parity(out: Path, ram: Path) -> None:
    _write_ram_of_agents(out, ram, parity_job)


def _write_ram_of_agents(
    out: Path, ram: Path, ranks: Callable[[Path, list[str], str], list[tierkeep.Checkpointer]]
) -> None:
    """The run's folder, and the RAM of each node, whose agents were killed after step 2."""

    def train(rank: int) -> None:
        job[rank].restore(state(rank, 0))
        for step in (1, 2):
            job[rank].save(step, state(rank, step)).wait("peer", 60)

    with cluster({node: ram / node for node in NODES}, ram / "key") as sockets:
        job = ranks(out / "run", sockets, "5" * 32)
        with ThreadPoolExecutor(len(job)) as pool:
            list(pool.map(train, range(len(job))))
    # These two name the path of the run, and so does the name of the directory itself.
    of_path = shutil.ignore_patterns("_agent", "_origin")
    for node in NODES:
        (directory,) = (ram / node).glob("run-*")
        shutil.copytree(directory, out / node, symlinks=True, ignore=of_path)


def large_values() -> dict[str, Any]:
    """Four values that are too large for a manifest, with each type that can be packed."""
    blob = bytes(range(256)) * 1200
    items: list[Any] = [None, True, False, -1, 2**31, -(2**63), 7**99, -0.0, 1j, "é\udc80", (1,)]
    items += [{3}, frozenset({4}), collections.OrderedDict(b=2, a=1), collections.Counter("aab")]
    items += [collections.deque([1], 5), collections.defaultdict(list, a=[1]), blob, *range(64)]
    large = {"bytes": blob, "str": "é" * 300_000, "list": items, "dict": dict(enumerate(items))}
    return large | {"array": np.arange(3, dtype=np.int64)}


def write_packed(out: Path, ram: Path) -> None:
    """Commit 295e7d79 also pickles the array, because its type is allowed."""
    with tierkeep.Checkpointer(
        out / "run", ram_dir=ram, agent=False, allow_pickle=ARRAY_PICKLES
    ) as ckpt:
        ckpt.save(1, large_values())


def write_timeline(out: Path, ram: Path) -> None:
    """Two starts, of which the first loses seven steps, and the release's report of them."""
    for first, last in ((1, 27), (21, 40)):
        with tierkeep.Checkpointer(out / "run", ram_dir=ram, agent=False, every=10) as ckpt:
            ckpt.restore(state(0, 0))
            for step in range(first, last + 1):
                ckpt.step(step, state(0, step))
                ckpt.wait_all()
    (out / "report.json").write_text(folder_jobs.tierkeep("report", out / "run", "--json"))


def folder_step(step: int) -> dict[str, str]:
    """The files that a trainer writes for a step."""
    return folder_jobs.step(step, **{"weights": f"\0\xff{step}" * 99, "rank 0/é.json": "{}"})


def save_folder_step(run: Path, folder: Path, step: int, **variables: str) -> str:
    """Writes one step under `tierkeep run`. Returns the step that it resumed from."""
    wrapper = folder_jobs.Wrapper(run, folder, *folder_jobs.DONE, **variables)
    resumed = wrapper.started()
    folder_jobs.write(folder, folder_step(step))
    folder_jobs.end(wrapper)
    return resumed


def write_folder(out: Path, ram: Path) -> None:
    """A run of `tierkeep run`, and the trainer's folder."""
    for step in (1, 2):
        save_folder_step(out / "run", out / "out", step, TIERKEEP_RAM_DIR=str(ram))


#: The first has two chunks, and the last was in the folder before the command started.
OTHER_FILES = {"final/model.bin": "m" * (5 << 20), "logs/é.txt": "log", "empty": "", "notes": "n"}


def write_other_files(out: Path, ram: Path) -> None:
    """A run of `tierkeep run` with files beside its step, and the trainer's folder."""
    *outputs, given = OTHER_FILES.items()
    folder_jobs.write(out / "out", dict([given]))
    os.utime(out / "out" / given[0], (1, 1))
    job = folder_jobs.Wrapper(
        out / "run", out / "out", *folder_jobs.DONE, TIERKEEP_RAM_DIR=str(ram)
    )
    job.started()
    folder_jobs.write(out / "out", dict(outputs) | folder_step(1))
    (out / "out/logs/é.txt").chmod(0o600)
    folder_jobs.end(job)


def write_leases(out: Path, ram: Path) -> None:
    """The disk and the bucket of a job that was killed after step 2, and so has left its leases."""
    (out / "bucket").mkdir()
    if (child := os.fork()) == 0:
        url = f"file://{out}/bucket/run"
        ckpt = tierkeep.Checkpointer(url, disk=out, ram_dir=ram, agent=False, object_every=1)
        ckpt.restore(state(0, 0))
        for step in (1, 2):
            ckpt.save(step, state(0, step)).wait("object")
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0


def write_disk_replicas(out: Path, ram: Path) -> None:
    """The disks of three nodes, with step 3 and the pinned step 1. Needs root."""
    with lab(3) as made:
        run_job(made.nodes, "train")
        for node in made.nodes:
            node.kill()
        for node in made.nodes:
            shutil.copytree(node.root / "disk/run", out / node.name, symlinks=True)


def write_loop(out: Path, ram: Path) -> None:
    """A loop in the middle of its second epoch, and the steps of one that ran for three."""
    (out / "undisturbed.json").write_text(json.dumps(training.run(training.LOOP, ram, 15, 1)))
    training.run(training.LOOP, out, 7, 1)


def write_ddp(out: Path, ram: Path) -> None:
    """Two ranks that have stored one copy of their model."""
    training.run_ranks(training.DDP, out, 2)


def write_manager(out: Path, ram: Path) -> None:
    """A step beside Orbax's manager, and the path that the manager's folder had."""
    training.run(training.MANAGER, out, 3)
    (out / "folder.txt").write_text(str((out / "orbax").resolve()))


def write_results(out: Path, ram: Path) -> None:
    """A finished Trainer under `tierkeep run`, whose output folder is lost."""
    training.run_trainer(out, 2)
    shutil.rmtree(out / "out")


def write_stopped(script: str, out: Path, ram: Path) -> None:
    """A job that SIGTERM has stopped in its second epoch, and the steps of an undisturbed one."""
    (out / "undisturbed.json").write_text(json.dumps(training.run(script, ram, 0, 1)))
    processes.ended(processes.python(script, 7, 1, cwd=out))


def write_sharded_subclass(out: Path, ram: Path) -> None:
    training.run_ranks(training.SUBCLASS, out, 2)


def write_after_stop(out: Path, ram: Path) -> None:
    """A job that SIGTERM has stopped at step 3, and whose script has then saved step 9."""
    with tierkeep.Checkpointer(out / "run", stop_signals=["SIGTERM"], every=100) as ckpt:
        ckpt.restore(state(0, 0))
        for step in range(1, 10):
            if step == 3:
                signal.raise_signal(signal.SIGTERM)
            ckpt.step(step, state(0, step))
            if ckpt.stop_requested():
                break
        ckpt.save(9, state(0, 9))


def write_earlier_retention(out: Path, ram: Path) -> None:
    """Steps 1 to 4 with `keep_every=2`, and then steps 5 to 7 without it."""
    for steps, options in ((range(1, 5), {"keep_every": 2}), (range(5, 8), {})):
        with tierkeep.Checkpointer(out / "run", keep_last=1, **options) as ckpt:
            ckpt.restore(state(0, 0))
            for step in steps:
                ckpt.save(step, state(0, step)).wait("disk")


def write_non_finite(out: Path, ram: Path) -> None:
    """A job that has failed twice on step 6, and whose third start has gone back to step 4."""
    for _ in range(3):
        with contextlib.suppress(ArithmeticError), tierkeep.Checkpointer(out / "run") as ckpt:
            if ckpt.restore({"w": np.zeros(4)}) is None:
                ckpt.save(4, {"w": np.full(4, 4.0)}).wait("disk")
                ckpt.save(6, {"w": np.full(4, np.nan)}).wait("disk")
            raise ArithmeticError


def write_removed(out: Path, ram: Path) -> None:
    """A bucket whose run `tierkeep rm` has removed, and a disk that was out of its reach."""
    (out / "bucket").mkdir()
    url = f"file://{out}/bucket/run"
    with tierkeep.Checkpointer(url, disk=out) as ckpt:
        ckpt.restore(state(0, 0))
        ckpt.save(1, state(0, 1)).wait("object")
    (out / "run").rename(out / "away")
    elsewhere = 'hostname elsewhere && "$@"'
    remove = [COMMAND, "rm", url, "--yes"]
    subprocess.run(["unshare", "--uts", "sh", "-c", elsewhere, "sh", *remove], check=True)
    (out / "away").rename(out / "run")


def write_megatron(out: Path, ram: Path) -> None:
    """Step 6 of Megatron-LM, and the losses of an undisturbed job. Needs build/tools/megatron."""
    start = Starts(out)
    (out / "undisturbed.json").write_text(json.dumps(start(MEGATRON_FLAGS, launcher=None).losses))
    start(MEGATRON_FLAGS, at=5, number=signal.SIGTERM)


def replicas_job(run: Path, sockets: list[str], attempt_id: str) -> list[tierkeep.Checkpointer]:
    """One rank for each agent. No step is due for disk."""
    options: dict[str, Any] = {"replicas": 1, "disk_every": 1000, "attempt_id": attempt_id}
    return [
        tierkeep.Checkpointer(run, rank=rank, world_size=len(sockets), agent=path, **options)
        for rank, path in enumerate(sockets)
    ]


def write_replicas(out: Path, ram: Path) -> None:
    _write_ram_of_agents(out, ram, replicas_job)


def torch_values(step: int) -> dict[str, Any]:
    """Values that are stored as their parts."""
    import torch

    generator = torch.Generator().manual_seed(step)
    return {"sparse": (torch.eye(3) * step).to_sparse(), "generator": generator}


def write_torch_values(out: Path, ram: Path) -> None:
    with tierkeep.Checkpointer(out / "run") as ckpt:
        ckpt.save(2, torch_values(2))


def compressible() -> dict[str, Any]:
    return {"w": (np.arange(200_000) % 251).astype(np.float32)}


def write_compressed(out: Path, ram: Path) -> None:
    """A bucket with a compressed payload."""
    (out / "bucket").mkdir()
    with tierkeep.Checkpointer(f"file://{out}/bucket/run", object_compress=True) as ckpt:
        ckpt.save(1, compressible()).wait("object")


def write_rolled_back(out: Path, ram: Path) -> None:
    """Steps 1 to 3. A start with `rollback_to=1` has saved step 2 again, and then failed."""
    with tierkeep.Checkpointer(out / "run", keep_last=9) as ckpt:
        for step in (1, 2, 3):
            ckpt.save(step, state(7, step) if step > 1 else state(0, step)).wait("disk")
    with contextlib.suppress(ArithmeticError), tierkeep.Checkpointer(out / "run") as ckpt:
        ckpt.restore(state(0, 0), rollback_to=1)
        ckpt.save(2, state(0, 2)).wait("disk")
        raise ArithmeticError


MODELS = ("encoder.pt", "decoder.pt")


def write_model_groups(out: Path, ram: Path) -> None:
    """A run of `tierkeep run` whose command has written two models together, and then only one."""
    for names, others, code in ((MODELS, folder_step(1), 0), (MODELS[:1], {}, 1)):
        job = folder_jobs.Wrapper(out / "run", out / "out", *folder_jobs.DONE)
        job.started()
        folder_jobs.write(out / "out", dict.fromkeys(names, f"start {code + 1}") | others)
        folder_jobs.end(job, code=code)
    shutil.rmtree(out / "out")


def write_abandoned(out: Path, ram: Path) -> None:
    """Step 3 of a job that has gone back from NaN, beside Orbax's own step 4, which has NaN."""
    for _ in range(2):
        processes.ended(processes.python(training.DIVERGING_MANAGER, "[4, 3]", cwd=out))
    training.run(training.DIVERGING_MANAGER, out, "[3, 0]")
    (out / "folder.txt").write_text(str((out / "orbax").resolve()))


SKIP = {"rollback_to": "3:skip=4"}


def write_branch(out: Path, ram: Path) -> None:
    """Step 5 of a branch that has skipped data, without its parent, and an undisturbed job."""
    (out / "undisturbed.json").write_text(json.dumps(training.run_branch(ram, "run", 15, 1, {})))
    training.run_branch(out, "parent", 3, 1, {})
    training.run_branch(out, "run", 5, 1, SKIP, resume_from="parent", resume_step=3)
    shutil.rmtree(out / "parent")


def write_omitted(out: Path, ram: Path) -> None:
    """Step 3 of a job with state that no `state_dict` has, and the weights after step 6."""
    (out / "undisturbed.json").write_text(json.dumps(training.run(training.OMITTED, ram, 6)))
    training.run(training.OMITTED, out, 3)


def write_left_loop(out: Path, ram: Path) -> None:
    """A loop that has saved step 2, and that `break` has left in step 3."""
    with tierkeep.Checkpointer(out / "run", every=2) as ckpt:
        loop = ckpt.loop(state(0, 0), 9)
        for step in loop:
            loop.state.update(state(0, step))
            if step == 3:
                break


def write_recorded_settings(out: Path, ram: Path) -> None:
    """A bucket of a job with `keep_every=2`, whose second start has gone back to step 2."""
    (out / "bucket").mkdir()
    url = f"file://{out}/bucket/run"
    with tierkeep.Checkpointer(url, keep_last=1, keep_every=2) as ckpt:
        for step in (1, 2, 3):
            ckpt.save(step, state(0, step)).wait("object")
    for step in (4, 5):
        with tierkeep.Checkpointer(url) as ckpt:
            ckpt.restore(state(0, 0), rollback_to=2)
            ckpt.save(step, state(0, step))


def write_generation(out: Path, ram: Path) -> None:
    """A model that has begun with the weights of a folder, which is gone."""
    training.run(training.GENERATION, out)
    shutil.rmtree(out / "base")


def _without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


WRITERS = {
    "ranges": write_ranges,  # The first two fork.
    "leases": write_leases,
    "summary": write_summary,
    "late_metrics": write_late_metrics,
    "parity": write_parity,
    "packed": write_packed,
    "timeline": write_timeline,
    "folder": write_folder,
    "other_files": write_other_files,
    "disk_replicas": write_disk_replicas,
    "loop": write_loop,
    "ddp": write_ddp,
    "manager": write_manager,
    "results": write_results,
    "epochs": partial(write_stopped, training.EPOCHS),
    "sharded_subclass": write_sharded_subclass,
    "earlier_retention": write_earlier_retention,
    "non_finite": write_non_finite,
    "removed": write_removed,
    "megatron": write_megatron,
    "replicas": write_replicas,
    "torch_values": write_torch_values,
    "compressed": write_compressed,
    "rolled_back": write_rolled_back,
    "after_training": write_results,
    "model_groups": write_model_groups,
    "abandoned": write_abandoned,
    "branch": write_branch,
    "omitted": write_omitted,
    "left_loop": write_left_loop,
    "recorded_settings": write_recorded_settings,
    "generation": write_generation,
    "lightning": partial(write_stopped, training.LIGHTNING),
    "accelerate": partial(write_stopped, training.ACCELERATE),
    "complete_groups": write_model_groups,
    "replicas_with_umask": write_replicas,
    "after_stop": write_after_stop,  # The last, because its signal would affect later jobs.
}

if __name__ == "__main__":
    folder = Path(sys.argv[1])
    folder.mkdir(exist_ok=True)
    for name in sys.argv[2:] or WRITERS:
        with (
            tempfile.TemporaryDirectory() as out,
            tempfile.TemporaryDirectory(dir="/dev/shm") as ram,
        ):
            os.environ["TIERKEEP_RAM_DIR"] = ram
            WRITERS[name](Path(out), Path(ram))
            with tarfile.open(folder / f"{name}.tar.xz", "x:xz") as archive:
                for path in sorted(Path(out).iterdir()):
                    archive.add(path, path.name, filter=_without_owner)
    os._exit(0)  # The ranks of the job with parity would wait for their agents.
