"""A loader may expect an object inside its state either as that object or as its dict."""

import copy
import random

import pytest
import torch
from same import fingerprint
from test_own_loaders import resumed
from torch import nn

import tierkeep


class Advancing:
    """Like Megatron's scheduler, it must load exactly once."""

    def __init__(self, n):
        self.n = n

    def state_dict(self):
        return {"n": self.n}

    def load_state_dict(self, state_dict):
        self.n += state_dict["n"]


class Accepting:
    """Like a data loader, it keeps any argument."""

    __slots__ = ("state",)

    def __init__(self, n):
        self.state = {"n": n}

    def state_dict(self):
        return self.state

    def load_state_dict(self, state_dict):
        self.state = state_dict


def linear(n):
    torch.manual_seed(n)
    return nn.Linear(2, 2)


def rebuilds(outer, given):
    outer.inner = outer.create(0)
    outer.inner.load_state_dict(given)


def reads(outer, given):
    assert len(given.keys()) > 0
    outer.inner.load_state_dict(given)


LOADERS = {
    "assigns": lambda outer, given: setattr(outer, "inner", given),
    "copies": lambda outer, given: setattr(outer, "inner", copy.deepcopy(given)),
    "delegates": lambda outer, given: outer.inner.load_state_dict(given),
    "by keyword": lambda outer, given: outer.inner.load_state_dict(state_dict=given),
    "rebuilds": rebuilds,
    "reads": reads,
}


class Outer:
    def __init__(self, create, n, loader):
        self.create, self.inner, self.loader = create, create(n), loader

    def state_dict(self):
        return {"inner": self.inner}

    def load_state_dict(self, state):
        self.loader(self, state.pop("inner"))


class WithExtraState(nn.Module):
    def __init__(self, outer):
        super().__init__()
        self.outer = outer

    def get_extra_state(self):
        return self.outer.state_dict()

    def set_extra_state(self, state):
        self.outer.load_state_dict(state)


@pytest.mark.slow
@pytest.mark.sample(7)
@pytest.mark.parametrize("loader", LOADERS.values(), ids=LOADERS)
@pytest.mark.parametrize("create", [Advancing, Accepting, linear])
def test_inner_object_is_restored_whatever_the_loader_expects(run, create, loader):
    old, new = (
        [Outer(create, n, loader), WithExtraState(Outer(create, 2 * n, loader))] for n in (7, 0)
    )
    members = dict(vars(cls := type(create(0))))
    resumed(run, old, new)
    assert fingerprint(new) == fingerprint(old)
    assert vars(cls).get("load_state_dict") is members.get("load_state_dict")


def test_inner_random_state_is_restored_through_a_delegating_loader(run):
    state = {"job": Outer(lambda _: tierkeep.Rng(), 0, LOADERS["delegates"])}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state)
    expected = random.random()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
    assert random.random() == expected


def test_loader_that_would_advance_twice_is_refused(run):
    class Twice(Advancing):
        def state_dict(self):
            return {"n": self.n, "inner": Accepting(0)}

        def load_state_dict(self, state):
            self.n += state["n"]
            self.seen = state["inner"]["n"]

    with pytest.raises(tierkeep.InvalidError, match="not subscriptable"):
        resumed(run, [Twice(7)], [Twice(0)])


def test_restore_does_not_visit_all_rows_that_an_object_holds(run):
    class Rows(list):
        def __iter__(self):
            yield from range(10_000)
            pytest.fail("all rows were visited")

    saved, loader = Advancing(3), Advancing(0)
    loader.rows = Rows()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"loader": saved}).wait("ram")
        ckpt.restore({"loader": loader})
    assert loader.n == 3
