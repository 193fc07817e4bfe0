"""Random numbers and positions in the data where a job goes on with another number of ranks or
workers.
"""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import numpy
import pytest
import torch
from torch.utils.data import DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

import tierkeep


def draws() -> tuple[float, ...]:
    return random.random(), float(numpy.random.rand()), float(torch.rand(()))


def life(run: Path, world: int, states: list[dict[str, Any]], save: int | None) -> None:
    """All ranks of a job restore, one after the other; then they save."""
    start = f"{world:032x}"
    ranks = [
        tierkeep.Checkpointer(run, rank=rank, world_size=world, attempt_id=start)
        for rank in range(world)
    ]
    for rank, state in zip(ranks, states, strict=True):
        rank.restore(state, read_only=save is None)
        state["after"] = draws()
    for rank, state in zip(ranks, states, strict=True):
        if save is not None:
            seed(state["seed"])
            rank.save(save, state)
    for rank in ranks:
        rank.close()


def seed(number: int) -> None:
    random.seed(number)
    numpy.random.seed(number)
    torch.manual_seed(number)


def test_new_ranks_get_distinct_random_numbers(run: Path) -> None:
    def states(world: int) -> list[dict[str, Any]]:
        return [{"rng": tierkeep.Rng(), "seed": 5 + rank, "after": 0} for rank in range(world)]

    life(run, 2, states(2), save=1)
    four, again = states(4), states(4)
    life(run, 4, four, save=None)
    life(run, 4, again, save=None)
    drawn = [state["after"] for state in four]
    for rank in range(2):
        seed(5 + rank)
        assert drawn[rank] == draws()
    for kind in zip(*drawn, strict=True):
        assert len(set(kind)) == 4
    assert drawn == [state["after"] for state in again]


@pytest.mark.parametrize("apart", [True, False])
def test_non_saving_ranks_keep_the_seed_set_by_the_script(run: Path, apart: bool) -> None:
    drawn = []
    for start in (1, 2):
        for rank in range(2):
            seed(5 + rank * apart)
            state = {"rng": tierkeep.Rng()}
            ckpt = tierkeep.Checkpointer(
                run, rank=rank, world_size=2, ranks=[0], attempt_id=f"{start:032x}"
            )
            with ckpt:
                ckpt.restore(state)
                if start == 2:
                    drawn.append(draws())
                elif rank == 0:
                    ckpt.save(1, state).wait("disk", 30)
    assert (drawn[0] != drawn[1]) == apart


# -- data ------------------------------------------------------------------------------------


def loader(rank: int, world: int, workers: int = 0, every: int = 1) -> StatefulDataLoader[Any]:
    sampler = DistributedSampler(range(96), world, rank, shuffle=True, seed=3)
    return StatefulDataLoader(
        range(96),
        2,
        sampler=sampler,
        num_workers=workers,
        snapshot_every_n_steps=every,
    )


def taken(loader: Any, count: int) -> list[int]:
    """The rows of so many batches."""
    rows: list[int] = []
    for batch in loader:
        rows += batch.tolist()
        count -= 1
        if count == 0:
            break
    return rows


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [(2, 1), (1, 4), (2, 4), (3, 2)])
def test_each_sample_is_seen_once_after_the_rank_count_changes(
    run: Path, before: int, after: int, caplog: pytest.LogCaptureFixture
) -> None:
    first = [{"loader": loader(rank, before), "seed": 0} for rank in range(before)]
    rows: list[int] = []
    start = [
        tierkeep.Checkpointer(run, rank=rank, world_size=before, attempt_id="a" * 32)
        for rank in range(before)
    ]
    for ckpt, state in zip(start, first, strict=True):
        ckpt.restore(state)
        rows += taken(state["loader"], 4)
    for ckpt, state in zip(start, first, strict=True):
        ckpt.save(1, state)
    for ckpt in start:
        ckpt.close()
    then = [{"loader": loader(rank, after), "seed": 0} for rank in range(after)]
    life(run, after, then, save=None)
    for state in then:
        rows += taken(state["loader"], -1)
    assert sorted(rows) == list(range(96))
    assert not [line for line in caplog.messages if "loader" in line]


def test_each_sample_is_seen_once_after_the_tensor_parallel_degree_changes(run):
    rows = []
    for step, (replicas, batches) in enumerate([(2, 3), (1, 4), (2, -1)], 1):
        job = {"world_size": 2, "attempt_id": f"{step:032x}"}
        ranks = [tierkeep.Checkpointer(run, rank=rank, **job) for rank in range(2)]
        for rank, ckpt in enumerate(ranks):
            state = {"loader": loader(rank % replicas, replicas)}
            ckpt.restore(state)
            rows += taken(state["loader"], batches) * (rank < replicas)
            ckpt.save(step, state)
        for ckpt in ranks:
            ckpt.close()
    assert sorted(rows) == list(range(96))


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize(("before", "after"), [(0, 2), (2, 0), (2, 3)])
def test_each_sample_is_seen_once_after_the_worker_count_changes(
    run: Path, before: int, after: int
) -> None:
    state = {"loader": loader(0, 1, before, 3), "seed": 0}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        rows = taken(state["loader"], 5)
        ckpt.save(1, state)
    state = {"loader": loader(0, 1, after), "seed": 0}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
    rows += taken(state["loader"], -1)
    assert sorted(rows) == list(range(96))


class Stream(IterableDataset[int]):
    """Each worker has a position of its own."""

    def __init__(self) -> None:
        self.at = 0

    def __iter__(self) -> Any:
        while self.at < 50:
            self.at += 1
            yield self.at

    def state_dict(self) -> dict[str, Any]:
        return {"at": self.at}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.at = state["at"]


def test_per_worker_data_position_is_refused_if_the_worker_count_changes(
    run: Path,
) -> None:
    def make(workers: int) -> dict[str, Any]:
        return {"w": torch.zeros(2), "loader": StatefulDataLoader(Stream(), 2, num_workers=workers)}

    state = make(2)
    taken(state["loader"], 3)
    state["w"] += 1
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state)
    state = make(1)
    with tierkeep.Checkpointer(run) as ckpt:
        with pytest.raises(tierkeep.MismatchError, match="saved with num_workers=2 and has 1 now"):
            ckpt.restore(state)
        assert state["w"].tolist() == [0, 0]
        ckpt.restore(state, exclude=["loader"])
    assert state["w"].tolist() == [1, 1]
