"""Ranks save and stop at the same steps, whichever of them cannot read the schedule."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from seeds import SEED

from tierkeep._cluster.ranks import entries
from tierkeep._cluster.ranks.store import _TorchStore
from tierkeep._run import _agreement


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
