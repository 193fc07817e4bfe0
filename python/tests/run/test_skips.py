"""No rank waits long for one that an outage has let skip a save."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from outages import skipping
from polling import until

import tierkeep
from tierkeep._cluster.ranks import entries
from tierkeep._cluster.ranks.store import _TorchStore
from tierkeep._run import _skips

STATE = {"w": torch.ones(4)}
#: Only a test that fails waits this long.
SECONDS = 30


@contextlib.contextmanager
def two_ranks(run: Path, **options: object) -> Iterator[list[tierkeep.Checkpointer]]:
    job = {"world_size": 2, "attempt_id": "a" * 32, **options}
    ranks = [tierkeep.Checkpointer(run, rank=rank, **job) for rank in (0, 1)]
    for ckpt in ranks:
        ckpt.restore(STATE)
    for ckpt in ranks:
        ckpt.save(1, STATE, tags=["first"])
    for ckpt in ranks:
        ckpt.wait_all()
    try:
        yield ranks
    finally:
        for ckpt in ranks:
            ckpt.save(9, STATE, tags=["last"])
        with ThreadPoolExecutor() as pool:
            list(pool.map(tierkeep.Checkpointer.close, ranks))


@pytest.fixture(autouse=True)
def store(monkeypatch):
    store = dist.HashStore()
    monkeypatch.setattr(entries, "store_of", lambda *_: _TorchStore(store, None))
    monkeypatch.setattr(_skips, "_RETRY_SECONDS", 0)
    return store


@pytest.mark.slow
def test_wait_ends_if_another_rank_has_skipped_the_step(run):
    with two_ranks(run) as (first, second):
        save = first.step(2, STATE)
        with skipping():
            second.step(2, STATE)
        with pytest.raises(tierkeep.UnavailableError, match="rank 1 has skipped"):
            save.wait("disk", SECONDS)
        with pytest.raises(tierkeep.UnavailableError, match="rank 1 has skipped"):
            first.wait_all(timeout_s=SECONDS)
        save.wait("ram", SECONDS, scope="shard")
    assert 2 not in [info.step for info in tierkeep.steps(run) if info.complete]


@pytest.mark.slow
def test_wait_all_accepts_the_skip_of_another_rank_with_busy_skip(run):
    with two_ranks(run, busy="skip") as (first, second):
        first.step(2, STATE, tags=["this rank waits for a slot"])
        with skipping():
            second.step(2, STATE)
        first.wait_all(timeout_s=SECONDS)
        second.wait_all(timeout_s=SECONDS)


def test_skipped_step_can_be_saved_again(run, store):
    with two_ranks(run) as (first, second):
        saves = [first.step(2, STATE)]
        others = store.num_keys()  # The ranks have agreed that no gradients wait.
        with skipping():
            second.step(2, STATE)
        until(lambda: store.num_keys() > others, "the report of the skip")
        saves.append(first.save(2, STATE))
        for save in saves:  # Rank 1 is about to repeat the save too.
            with pytest.raises(tierkeep.DeadlineError):
                save.wait("ram", 1.1)
        saves.append(second.save(2, STATE))
        until(lambda: store.num_keys() == others, "the withdrawal of the report")
        for save in saves:
            save.wait("disk", SECONDS)
