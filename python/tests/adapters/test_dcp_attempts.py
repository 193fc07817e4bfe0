"""Which attempt and which step torch's distributed checkpoints belong to."""

from __future__ import annotations

import dataclasses
import logging
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from processes import ended, start
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.planner import LoadPlan
from versions import needs

import tierkeep
from tierkeep._job import storage
from tierkeep._tierkeep import Reader
from tierkeep.torch import StorageReader, StorageWriter, _writer

logging.getLogger("c10d-NullHandler-dcp_logger").setLevel(logging.WARNING)  # It tells each call.

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


def reopen() -> None:
    """As a new process is."""
    storage.close_all()
    storage._seen.clear()
    _writer._delegated.clear()


@pytest.fixture(autouse=True)
def closed() -> Iterator[None]:
    yield
    reopen()


def save(run: Path, step: int, value: float | None = None, **options: Any) -> None:
    state = {"w": torch.full((3,), float(step if value is None else value))}
    writer = StorageWriter(run / f"step-{step}", **{"keep_last": 9, **options})
    dcp.save(state, storage_writer=writer)


def lineage(run: Path) -> list[int]:
    return [row["step"] for row in Reader(os.fspath(run)).steps() if row["in_lineage"]]


def test_load_fails_if_ranks_choose_different_checkpoints(run: Path) -> None:
    plans = []
    for step in (1, 2):
        save(run, step)
        reader = StorageReader(run)
        reader.read_metadata()
        plans.append(reader.prepare_local_plan(LoadPlan([])))
    with pytest.raises(ValueError, match=r"step 1 of attempt 1 and step 2 of attempt 1"):
        reader.prepare_global_plan(plans)
    assert reader.prepare_global_plan(plans[:1] * 2) == plans[:1] * 2
    assert dataclasses.asdict(plans[0])["storage_data"] == (1, 1)


REOPENED = """
    import sys
    import torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
    from tierkeep._job import storage
    from tierkeep.torch import StorageWriter

    run = sys.argv[1]
    dist.init_process_group("gloo")
    for step, closes in ((1, None), (2, 1), (3, 0), (4, None)):
        if closes == dist.get_rank():
            storage.close_all()
        state = {"w": torch.full((3,), float(step))}
        writer = StorageWriter(f"{run}/step-{step}", timeout_s=30, keep_last=9)
        dcp.save(state, storage_writer=writer)
    for value in (7.0, 5.0):
        writer = StorageWriter(f"{run}/step-5", timeout_s=30, keep_last=9)
        dcp.save({"w": torch.full((3,), value)}, storage_writer=writer)
    storage.close_all()
    dist.destroy_process_group()
"""


@pytest.mark.slow
def test_rank_that_reopens_the_run_saves_with_the_others(run: Path) -> None:
    results = [ended(rank) for rank in start(2, REOPENED, run)]
    assert all(code == 0 for code, *_ in results), results
    for step in range(1, 6):
        assert tierkeep.load(run, step, rank=0)["w"].tolist() == [float(step)] * 3
    assert lineage(run) == [1, 2, 3, 4, 5]


@pytest.mark.long
@needs("torch", "2.7", "saving in another process")
def test_async_save_process_continues_from_the_step_the_trainer_loaded(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # torch keeps one process for all saves, also when that has ended with an earlier test.
    monkeypatch.setattr(f"{dcp.__name__}._async_process_executor._CHECKPOINT_PROCESS", None)
    for step in (1, 2, 3):
        save(run, step)
    reopen()
    state: dict[str, Any] = {"w": torch.zeros(3)}
    dcp.load(state, storage_reader=StorageReader(run / "step-2"))
    store = dist.TCPStore("127.0.0.1", 0, is_master=True)
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        dcp.async_save(
            state,
            storage_writer=StorageWriter(run / "step-4", keep_last=9),
            async_checkpointer_type=dcp.state_dict_saver.AsyncCheckpointerType.PROCESS,
        ).result()
        assert lineage(run) == [1, 2, 4]
        save(run, 5)  # As torchtitan saves its last step, while torch's process has the rank.
    finally:
        dist.destroy_process_group()
    assert lineage(run) == [1, 2, 4, 5]


def test_saving_a_step_older_than_all_checkpoints_is_refused_unless_starting_over(
    run: Path,
) -> None:
    for step in (5, 6):
        save(run, step)
    reopen()
    with pytest.raises(BaseException, match=r"before all checkpoints of .* \(the newest is 6\)"):
        save(run, 4)
    assert lineage(run) == [5, 6]
    reopen()
    state = {"w": torch.full((3,), 4.0)}
    dcp.save(state, storage_writer=StorageWriter(run / "step-4", fresh=True))
    assert lineage(run) == [4]


def test_saving_a_step_between_two_existing_ones_abandons_the_later_one(run: Path) -> None:
    for step in (5, 6, 8):
        save(run, step)
    reopen()
    save(run, 7)
    assert lineage(run) == [5, 6, 7]


def test_reading_an_older_step_keeps_the_newer_ones(run: Path) -> None:
    for step in (1, 2):
        save(run, step)
    reopen()
    state = {"w": torch.zeros(3)}
    for step in (2, 1):
        dcp.load(state, storage_reader=StorageReader(run / f"step-{step}"))
    save(run, 3)
    assert lineage(run) == [1, 2, 3]


def test_reopened_run_continues_from_the_last_save_of_this_process(
    run: Path,
) -> None:
    for step in (1, 2):
        save(run, step)
    reopen()
    state = {"w": torch.zeros(3)}
    dcp.load(state, storage_reader=StorageReader(run / "step-1"))
    save(run, 2)
    save(run, 3)
    storage.close_all()
    save(run, 4)
    assert lineage(run) == [1, 2, 3, 4]
    assert tierkeep.load(run, 4)["w"].tolist() == [4.0] * 3


@needs("torch", "2.7", "cached plans")
def test_cached_dcp_plan_does_not_determine_the_resume_step(run: Path) -> None:
    for step in (1, 2):
        save(run, step)
    reopen()
    state = {"w": torch.zeros(3)}
    dcp.load(state, storage_reader=StorageReader(run / "step-1"))
    for step in (5, 6, 7, 8):
        if step == 8:
            storage.close_all()
        planner = DefaultSavePlanner(enable_plan_caching=True)
        writer = StorageWriter(run / f"step-{step}", keep_last=9)
        dcp.save(state, storage_writer=writer, planner=planner)
    assert lineage(run) == [1, 5, 6, 7, 8]


def test_a_run_may_begin_with_step_0(run: Path) -> None:
    save(run, 0)
    assert tierkeep.latest_step(run) == 0
    reopen()
    save(run, 1)
    assert lineage(run) == [0, 1]


@pytest.mark.sample(2)
@pytest.mark.parametrize("keep_last", [1, 9])
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("steps", [[0], [3], [2, 3]])
def test_a_second_save_of_a_step_replaces_the_first(
    run: Path, steps: list[int], restarts: bool, keep_last: int
) -> None:
    for step in steps:
        save(run, step, keep_last=keep_last)
    if restarts:
        reopen()
    save(run, step, 7.5, keep_last=keep_last)
    assert tierkeep.latest_step(run) == step
    assert tierkeep.load(run)["w"].tolist() == [7.5] * 3
    save(run, 4, keep_last=keep_last)
    assert keep_last == 1 or lineage(run) == [*steps, 4]


def test_async_save_of_an_existing_step_replaces_it(run: Path) -> None:
    for value in (1.0, 2.0):
        state = {"w": torch.full((3,), value)}
        dcp.async_save(state, storage_writer=StorageWriter(run / "step-1")).result()
    assert tierkeep.load(run)["w"].tolist() == [2.0] * 3


@pytest.mark.parametrize("keep_last", [1, 9])
@pytest.mark.parametrize("steps", [[0], [2, 3]])
def test_failed_overwrite_of_a_step_keeps_the_original(run, steps, keep_last):
    class Failing(DefaultSavePlanner):
        def resolve_data(self, write_item):
            raise OSError("the device is gone")

    for step in steps:
        save(run, step, keep_last=keep_last)
    writer = StorageWriter(run / f"step-{step}", keep_last=keep_last)
    with pytest.raises(dcp.CheckpointException, match="the device is gone"):
        dcp.save({"w": torch.ones(3)}, storage_writer=writer, planner=Failing())
    reopen()
    assert tierkeep.latest_step(run) == step
    assert tierkeep.load(run)["w"].tolist() == [step] * 3


def test_step_in_ram_reaches_the_disk_before_it_is_replaced(run):
    for value in (1.0, 7.5):
        writer = StorageWriter(run / "step-1", level="ram", disk_every=100)
        dcp.save({"w": torch.full((3,), value)}, storage_writer=writer)
    old, _ = tierkeep.steps(run)
    assert old.sealed and tierkeep.load(run)["w"].tolist() == [7.5] * 3


def test_existing_step_is_kept_without_overwrite(run: Path) -> None:
    save(run, 0)
    with pytest.raises(dcp.CheckpointException, match=r"step 0 of .* was saved before"):
        save(run, 0, 7.5, overwrite=False)
    assert tierkeep.load(run)["w"].tolist() == [0.0] * 3


def test_a_pinned_step_outlives_retention(run: Path) -> None:
    for step in range(1, 6):
        save(run, step, keep_last=1, pin=step == 2)
    reopen()
    assert [info.step for info in tierkeep.steps(run) if "disk" in info.tiers] == [2, 5]
