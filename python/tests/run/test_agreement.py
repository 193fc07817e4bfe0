"""Ranks save and stop at the same steps, whichever of them cannot read the schedule."""

from __future__ import annotations

import random
import threading
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from polling import until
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


def test_store_that_is_cut_off_holds_up_no_scheduled_save(monkeypatch):
    store, is_reachable, asked = _TorchStore(dist.HashStore(), None), threading.Event(), []

    def put_if_absent(key, text):
        asked.append(key)
        assert is_reachable.wait(60)
        return store.put_if_absent(key, text)

    monkeypatch.setattr(
        entries, "store_of", lambda *_: SimpleNamespace(put_if_absent=put_if_absent)
    )
    handle = SimpleNamespace(attempt_name=lambda: "first")
    rank = _agreement.Agreement(SimpleNamespace(rank=1, world_size=2, handle=handle, opened=handle))
    for step in range(100):
        store.put(f"tierkeep/first/waits-{step}", "yes from 0")
    with monkeypatch.context() as patch:
        patch.setattr(_agreement, "_WAITS_WITHIN_SECONDS", 0.01)
        answers = [rank.waits(str(step), lambda step=step: step % 2 == 1) for step in range(4)]
    assert answers == [False, True, False, True]
    is_reachable.set()
    until(lambda: rank.waits("4", lambda: False), "the store has the last word again")
    assert asked == ["tierkeep/first/waits-0", "tierkeep/first/waits-4"]
