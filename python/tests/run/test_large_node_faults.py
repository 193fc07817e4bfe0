"""One slot and several drives: a step that is saved again, and a drive that fails."""

from __future__ import annotations

import contextlib
import glob
import shutil
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy
import pytest
from agents import COMMAND, Agent
from lab import Lab, Node, lab
from lab_jobs import needs_lab
from polling import until, until_idle

import tierkeep
from tierkeep._job.parts import parts_of


@pytest.fixture
def drive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The drive of rank 1."""
    (path := tmp_path / "nvme").mkdir()
    monkeypatch.setenv("TIERKEEP_EXTRA_DISKS", str(path))
    return path


@contextlib.contextmanager
def job(run: Path, value: int, **options: Any) -> Iterator[list[tierkeep.Checkpointer]]:
    """Two ranks that have restored `value`."""
    options |= {"world_size": 2, "attempt_id": uuid.uuid4().hex}
    ranks = [tierkeep.Checkpointer(run, rank=rank, **options) for rank in range(2)]
    try:
        for ckpt in ranks:
            ckpt.restore(state := {"w": numpy.zeros(1)})
            assert state["w"] == value
        yield ranks
    finally:
        for ckpt in ranks:
            with contextlib.suppress(tierkeep.TierkeepError):
                ckpt.close(1)


def save(ranks: list[tierkeep.Checkpointer], step: int) -> None:
    for one in [ckpt.save(step, {"w": numpy.full(1, float(step))}) for ckpt in ranks]:
        one.wait("disk")


def command(*words: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([COMMAND, *words], capture_output=True, text=True)


def payloads(folder: Path, step: int, rank: int = 1) -> list[Path]:
    found = folder.glob(f"*0{step}/*/rank-*{rank}-*.safetensors")
    return [path for path in found if path.exists()]


@pytest.mark.slow
@pytest.mark.parametrize(("step", "is_repaired"), [(1, True), (2, True), (2, False)])
def test_the_only_slot_keeps_a_step_that_is_saved_again(
    run: Path, drive: Path, step: int, is_repaired: bool
) -> None:
    with job(run, 0, slots=1) as ranks:
        if step > 1:
            save(ranks, 1)
        away = drive.rename(drive.with_name("away"))
        with pytest.raises(tierkeep.TierkeepError, match="TIERKEEP_EXTRA_DISKS"):
            save(ranks, step)
        if is_repaired:
            away.rename(drive)
        for ckpt in ranks:
            parts_of(ckpt).saver.second_saves.replace(step)
        refusal = pytest.raises(tierkeep.TierkeepError, match="the only slot holds step 2")
        with contextlib.nullcontext() if is_repaired else refusal:
            ranks[1].save(step, {"w": numpy.zeros(1)}).wait("ram", scope="shard")
    with job(run, step, slots=1):
        pass


def test_the_only_slot_is_written_again_if_its_drive_is_lost(run: Path, drive: Path) -> None:
    with job(run, 0, slots=1) as ranks:
        save(ranks, 1)
        shutil.rmtree(drive)
        ranks[1].save(2, {"w": numpy.zeros(1)}).wait("ram", scope="shard")
    assert tierkeep.load(run, step=1, rank=1)["w"] == 1


@pytest.mark.parametrize("is_replaced", [True, False])
def test_a_restart_rewrites_a_lost_payload_from_ram(
    run: Path, drive: Path, monkeypatch: pytest.MonkeyPatch, is_replaced: bool
) -> None:
    with job(run, 0) as ranks:
        save(ranks, 1)
        shutil.rmtree(next(drive.iterdir()))
    if not is_replaced:
        monkeypatch.delenv("TIERKEEP_EXTRA_DISKS")
    with job(run, 1) as ranks:
        until_idle(*ranks)
    assert payloads(run, 1)[0].is_symlink() == is_replaced
    assert command("verify", run).returncode == 0


@pytest.mark.slow
def test_an_unmounted_drive_is_reported_and_nothing_is_deleted(
    run: Path, drive: Path, agent: Agent
) -> None:
    with job(run, 0) as ranks:
        save(ranks, 1)
    until(lambda: not glob.glob(f"{agent.socket.parent}/**/*.safetensors", recursive=True))
    away = drive.rename(drive.with_name("away"))
    status = command("status", "--json", "--agent", agent.socket).stdout
    assert "no reachable node has rank 1" in status
    verify = command("verify", run)
    assert verify.returncode != 0
    assert ".safetensors" in verify.stdout
    with pytest.raises(tierkeep.TierkeepError, match="mount all drives"), job(run, 1):
        pass
    assert command("gc", run).returncode == 0
    away.rename(drive)
    assert command("verify", run).returncode == 0
    with job(run, 1):
        pass


def test_retention_continues_if_a_drive_returns_errors(run: Path, drive: Path) -> None:
    with job(run, 0, keep_last=1) as ranks:
        save(ranks, 1)
        [folder] = drive.glob("*/*/*01")
        assert len(folder.parent.name.removeprefix("run-")) == 32
        shutil.rmtree(folder)
        folder.symlink_to(folder)  # Each access fails, even for root.
        save(ranks, 2)
        until_idle(*ranks)
        assert not (run / folder.name).exists()


RANK = """
import os, pathlib, shutil, sys
import numpy
import tierkeep
from tierkeep._job.parts import parts_of

run, agent, rank, world = sys.argv[1:]
ckpt = tierkeep.Checkpointer(run, agent=agent, rank=int(rank), world_size=int(world), slots=1)
ckpt.restore(state := {"w": numpy.zeros(1)})
ckpt.save(1, state).wait("disk", 60)
"""


def run_ranks(node: Node, world: int, script: str) -> None:
    words = (sys.executable, "-c", RANK + script, f"{node.lab.here}/disk/run", node.socket)
    for process in [node.start(*words, str(rank), str(world)) for rank in range(world)]:
        assert process.wait(120) == 0


@pytest.mark.system
def test_agents_repair_the_shards_of_a_lost_drive() -> None:
    needs_lab()
    with Lab(2) as made:
        node = made.nodes[0]
        (node.root / "disk/nvme").mkdir(parents=True)
        node.variables["TIERKEEP_EXTRA_DISKS"] = f"{made.here}/disk/nvme"
        made.start_agents()
        run_ranks(node, 2, "ckpt.close()")
        [link] = node.root.glob("disk/run/*/*/rank-000001-*.safetensors")
        assert link.is_symlink()
        shutil.rmtree(node.root / "disk/nvme")
        until(lambda: not link.is_symlink())
        node.run(node.program, "verify", f"{made.here}/disk/run")


SAVES_AGAIN = """
[first] = pathlib.Path(run).glob("0*1")
(blocker := first.with_name(first.name[:-1] + "2")).touch()
(save := ckpt.save(2, state)).wait("peer", 60)
try:
    save.wait("disk", 60)
except tierkeep.TierkeepError:
    blocker.unlink()
for file in first.glob("*/rank-*") if FETCHES else ():
    file.unlink()
parts_of(ckpt).saver.second_saves.replace(2)
ckpt.save(2, state).wait("disk", 60)
ckpt.close()
"""


@pytest.mark.system
@pytest.mark.parametrize("fetches", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_rank_and_its_holder_write_a_replaced_step_to_disk(fetches: bool) -> None:
    needs_lab()
    with lab(2) as made:
        run_ranks(made.nodes[0], 1, f"FETCHES = {fetches}{SAVES_AGAIN}")
        assert [len(payloads(node.root / "disk/run", 2, 0)) for node in made.nodes] == [2, 2]
