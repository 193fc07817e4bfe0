"""Ranks save and stop at the same steps, whichever of them cannot read the schedule."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from seeds import SEED

from tierkeep._cluster.ranks import entries
from tierkeep._cluster.ranks.store import NetworkStore, _TorchStore
from tierkeep._run import _agreement, _stop_line


@pytest.mark.parametrize("seed", range(3 * SEED, 3 * SEED + 3))
def test_ranks_get_one_answer_in_any_outage_and_order(seed, monkeypatch):
    pick, store = random.Random(seed), dist.HashStore()
    monkeypatch.setattr(entries, "store_of", lambda *_: _TorchStore(store, None))
    monkeypatch.setattr(entries, "_ENTRIES_KEPT", 4)
    handle = SimpleNamespace(attempt_name=lambda: "first", end_with=lambda _: None)
    sessions = [SimpleNamespace(rank=rank, world_size=3, handle=handle) for rank in range(3)]
    ranks = list(map(_agreement.Agreement, sessions))
    has_stopped = False
    for step in range(300):
        cut_off = pick.sample(ranks, pick.randrange(4))
        is_due, is_asked = pick.random() < 0.5, step >= 200
        [saves] = {
            rank.saves(step, is_due and rank not in cut_off, is_unsure=rank in cut_off)
            for rank in pick.sample(ranks, 3)
        }
        [stops] = {
            rank.stops(step, is_asked and rank not in cut_off, is_unsure=rank in cut_off)
            for rank in pick.sample(ranks, 3)
        }
        assert saves <= is_due and has_stopped <= stops <= is_asked
        assert cut_off or (saves, stops) == (is_due, is_asked)
        has_stopped = stops
    assert store.num_keys() <= 3 * 4


@pytest.mark.parametrize("seed", range(3 * SEED, 3 * SEED + 3))
def test_ranks_stop_within_two_slow_steps_and_together_however_far_apart(seed, monkeypatch):
    pick, clock = random.Random(seed), SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr(_stop_line, "time", clock)
    monkeypatch.setattr(_stop_line, "store_of", lambda *_: NetworkStore(store, None))
    for _ in range(100):
        store, now = dist.HashStore(), 0.0
        seconds, apart = pick.choice([1e-4, 0.01, 1.0]), pick.choice([1, 1, 1000])
        ranks = [_stop_line.StopLine("first", rank, 3) for rank in range(3)]
        asked, asked_at, furthest = pick.randrange(3), pick.randrange(1, 100), None
        steps, running = [0, 0, 0], [0, 1, 2]
        while running:
            rank = pick.choice([one for one in running if steps[one] - min(steps) < apart])
            steps[rank] += 1
            now += seconds
            is_asked = rank == asked and steps[rank] >= asked_at
            furthest = furthest or (is_asked and max(steps))
            if ranks[rank].stops(steps[rank], is_asked=is_asked):
                running.remove(rank)
        assert len(set(steps)) == 1 and store.num_keys() == 1
        assert asked_at <= steps[0] <= furthest + (1 if seconds == 1.0 else 33)
