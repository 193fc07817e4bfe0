"""After the loss of a machine, the placeholders in a framework's shared folder still load."""

from __future__ import annotations

import contextlib
import random
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import seeds
import torch
import torch.distributed.checkpoint as dcp
from polling import until_idle
from test_deepspeed import MODEL, save, w_of

import tierkeep
from tierkeep._job import storage
from tierkeep.deepspeed import CheckpointEngine
from tierkeep.lightning import CheckpointIO, load_from_checkpoint
from tierkeep.torch import StorageReader, StorageWriter


class Machine:
    """Has a disk and RAM of its own, and shares a bucket and a folder with the next one."""

    def __init__(self, root: Path, ram: Path) -> None:
        self.bucket, self.folder = root / "bucket", root / "shared"
        self.url = f"file://{self.bucket}/gpt"
        self.bucket.mkdir(parents=True)
        self._places = {"disk": root / "nvme", "ram_dir": ram / "machine"}
        #: Values that make a checkpoint too large to reach the bucket in time.
        self.ballast: dict[str, Any] = {}

    @property
    def options(self) -> dict[str, Any]:
        return {**self._places, "object_bytes_per_second_max": 100_000}

    @contextlib.contextmanager
    def lost_afterwards(self, ckpt: tierkeep.Checkpointer) -> Iterator[None]:
        """Nothing that is saved in this block reaches the bucket."""
        until_idle(ckpt)
        self.ballast = {"ballast": torch.zeros(2_000_000)}
        try:
            yield
        finally:
            with pytest.raises(tierkeep.DeadlineError):
                ckpt.close(timeout_s=0.01)
        self.ballast = {}
        for place in self._places.values():
            shutil.rmtree(place)
        self._places = {name: Path(f"{place}-next") for name, place in self._places.items()}


@pytest.fixture
def machine(tmp_path: Path, ram: Path) -> Iterator[Machine]:
    yield Machine(tmp_path, ram)
    storage.close_all()


def opened(machine: Machine) -> tierkeep.Checkpointer:
    known = storage.opened(machine.url)
    assert known is not None
    return known.ckpt


@pytest.mark.sample(2)
@pytest.mark.parametrize("case", range(6))
def test_lightning_files_load_after_the_machine_is_lost(machine: Machine, case: int) -> None:
    rng, folder = random.Random(seeds.SEED + case), machine.folder
    #: The value that Lightning expects under each name.
    expected: dict[str, int] = {}

    def train(io: CheckpointIO, values: range) -> None:
        for value in values:
            name = rng.choice(["last.ckpt", "best.ckpt", f"{value}.ckpt", f"{value}.ckpt"])
            io.save_checkpoint({"global_step": value, **machine.ballast}, folder / name)
            older = sorted(expected.keys() - {name})
            expected[name] = value
            if older and rng.random() < 0.6:
                io.remove_checkpoint(folder / (gone := rng.choice(older)))
                del expected[gone]

    def loaded(io: CheckpointIO) -> dict[str, int]:
        return {it.name: io.load_checkpoint(it)["global_step"] for it in folder.glob("*.ckpt")}

    io = CheckpointIO(machine.url, **machine.options)
    train(io, range(1, 5))
    durable = dict(expected)
    with machine.lost_afterwards(opened(machine)):
        train(io, range(5, 9))
        assert loaded(io).items() >= expected.items()

    io, expected = CheckpointIO(machine.url, **machine.options), durable
    found = loaded(io)
    assert found.items() >= durable.items()
    assert all(found[name] == 4 for name in found.keys() - durable.keys() if int_named(name) > 4)

    train(io, range(5, 12))
    io.teardown()
    assert loaded(io) == expected
    pinned = [info.step for info in tierkeep.steps(machine.url) if info.pinned and info.complete]
    assert pinned == sorted(expected.values())
    assert not list(folder.glob("*.pins"))


def int_named(name: str) -> int:
    stem = name.removesuffix(".ckpt")
    return int(stem) if stem.isdigit() else 0


def test_lost_model_is_not_evaluated_as_an_older_one(machine: Machine) -> None:
    io = CheckpointIO(machine.url, **machine.options)
    io.save_checkpoint({"global_step": 1}, machine.folder / "1.ckpt")
    with machine.lost_afterwards(opened(machine)):
        io.save_checkpoint({"global_step": 2, **machine.ballast}, machine.folder / "final.ckpt")
    io = CheckpointIO(machine.url, **machine.options)
    with pytest.raises(tierkeep.CheckpointNotFoundError):
        load_from_checkpoint(torch.nn.Module, machine.folder / "final.ckpt", io=io)


def test_removed_files_are_gone_at_the_end_although_uploads_are_rare(machine: Machine) -> None:
    io = CheckpointIO(machine.url, object_every=100, **machine.options)
    for step in (1, 2, 3):
        io.save_checkpoint({"global_step": step}, machine.folder / f"{step}.ckpt")
        io.remove_checkpoint(machine.folder / f"{step - 1}.ckpt")
    io.teardown()
    assert [path.name for path in machine.folder.iterdir()] == ["3.ckpt"]


def test_deepspeed_latest_loads_after_the_machine_is_lost(machine: Machine) -> None:
    steps, folder = iter([1, 2, 3, 4, 5, 3]), machine.folder

    def saved(tag: str, value: float) -> None:
        save(engine, folder, tag, **{MODEL: {"w": torch.tensor([value]), **machine.ballast}})

    engine = CheckpointEngine(machine.url, step=lambda: next(steps), **machine.options)
    saved("best", 1)
    until_idle(engine.ckpt)
    saved("global_step2", 2)
    with machine.lost_afterwards(engine.ckpt):
        for tag in ("best", "global_step4", "global_step5"):
            saved(tag, -1)
    engine = CheckpointEngine(machine.url, step=lambda: next(steps), **machine.options)
    with contextlib.closing(engine.ckpt):
        with pytest.raises(tierkeep.CheckpointNotFoundError):
            w_of(engine, folder, "global_step4")
        assert w_of(engine, folder, "best") == [1]
        assert w_of(engine, folder, (folder / "latest").read_text()) == [2]
        saved("global_step3", 3)
        assert engine.tags() == {"best": 1, "global_step2": 2, "global_step3": 3}


def test_dcp_run_loads_after_the_machine_is_lost(machine: Machine) -> None:
    def saved(step: int) -> None:
        writer = StorageWriter(f"{machine.url}/step-{step}", **machine.options)
        dcp.save({"w": torch.tensor(step), **machine.ballast}, storage_writer=writer)

    saved(1)
    with machine.lost_afterwards(opened(machine)):
        saved(2)
    state = {"w": torch.tensor(0)}
    reader = StorageReader(machine.url, ram_dir=machine.options["ram_dir"])
    dcp.load(state, storage_reader=reader)
    assert state["w"] == 1
