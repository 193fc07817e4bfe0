"""A container at several paths of the state is one object after a restore, as after `pickle`."""

from __future__ import annotations

import collections
import dataclasses
import pickle
import random
from typing import Any

import pytest
import torch

import tierkeep


@dataclasses.dataclass
class Box:
    item: Any


@dataclasses.dataclass(frozen=True)
class Frozen:
    item: Any


Pair = collections.namedtuple("Pair", "item other")


def resumed(run, saved: Any, live: Any, **how: Any) -> Any:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(saved)
        ckpt.save(1, saved)
    with tierkeep.Checkpointer(run) as ckpt:
        return ckpt.restore(live, **how).state


def generated(draw: random.Random) -> dict[str, Any]:
    made: list[Any] = [[], {1}, {"a": 1}]
    for _ in range(8):
        one, other = draw.choice(made), draw.choice(made)
        forms = [[one, other], (one,), {"a/b": one, 3: other}, Box(one), Frozen(one)]
        made.append(draw.choice([*forms, Pair(one, other), collections.deque([one])]))
    return {name: draw.choice(made[-5:]) for name in "abcd"}


def identities(value: Any, numbers: dict[int, int]) -> Any:
    """The structure of `value`, with a number for each mutable object."""
    number = None
    if isinstance(value, list | dict | set | collections.deque | Box):
        number = numbers.setdefault(id(value), len(numbers))
    if type(value) is int:
        return value
    below = vars(value) if dataclasses.is_dataclass(value) else value
    items = below.values() if isinstance(below, dict) else below
    return type(value), number, [identities(one, numbers) for one in items]


@pytest.mark.parametrize("seed", range(20))
def test_generated_state_shares_what_pickle_shares(run, caplog, seed):
    saved = generated(draw := random.Random(seed))
    copies = {name: pickle.loads(pickle.dumps(value)) for name, value in saved.items()}
    live = {name: draw.choice([None, value]) for name, value in copies.items()}
    resumed(run, saved, live)
    assert identities(live, {}) == identities(pickle.loads(pickle.dumps(saved)), {})
    assert not caplog.records


def test_container_of_the_script_is_the_one_that_stays(run):
    episode, current = [torch.ones(2)], []
    live = {"episodes": [], "current": current}
    resumed(run, {"episodes": [[], episode], "current": episode}, live)
    assert live["episodes"][1] is live["current"] is current
    assert current[0].tolist() == [1, 1]


def test_excluded_path_keeps_its_container_and_a_renamed_one_is_joined(run):
    live = {"a": [], "kept": [2], "new": []}
    saved = dict.fromkeys(["a", "kept", "old"], [1])  # noqa: RUF024
    resumed(run, saved, live, exclude=["kept"], rename={"old": "new"})
    assert live == {"a": [1], "kept": [2], "new": [1]}
    assert live["a"] is live["new"]


def test_list_stays_one_with_its_place_in_a_packed_value(run):
    episodes = [list(range(100)) for _ in range(5000)]
    saved = {"episodes": episodes, "current": episodes[-1]}
    state = resumed(run, saved, {"episodes": [], "current": []})
    assert state["episodes"] == episodes
    assert state["current"] is state["episodes"][-1]
