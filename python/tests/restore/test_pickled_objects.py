"""A pickled object is restored into the script's own object, and one hint names all it needs."""

import array
import collections
import copy
import dataclasses
import fractions
import itertools
import random
import re
import threading
import types

import numpy as np
import pytest
import torch

import tierkeep
from tierkeep._state import _pickles


class Box:
    def __init__(self, **attributes):
        vars(self).update(attributes)


class Slots:
    __slots__ = ("__inner", "more")

    def __init__(self, inner):
        self.__inner = inner

    inner = property(lambda self: self.__inner)


class Locked:
    """Leaves its lock out of the pickle, and creates no new one."""

    def __init__(self, inner):
        self.inner, self.lock = inner, threading.Lock()

    def __getstate__(self):
        return {"inner": self.inner}


class Indexed(Locked):
    def __getstate__(self):
        return (self.inner,)

    def __setstate__(self, state):
        self.__init__(*state)


class Reduced(Locked):
    def __reduce__(self):
        return Reduced, (self.inner,)


class Table(dict):
    inner = property(lambda self: self["inner"])


@dataclasses.dataclass(frozen=True)
class Frozen:
    inner: object
    rows: list = dataclasses.field(default_factory=list)


def with_parent(inner):
    parent = Box(inner=inner)
    parent.child = Box(parent=parent)
    return parent


def locked(one):
    with one.lock:
        return one.inner


def shuffled():
    order = list(range(50))
    return Box(order=order, rest=iter(order))


def reshuffle(box):
    box.order.reverse()
    return next(box.rest)


def next_row(box):
    box.n += 1
    box.row = box.table[box.n]
    return box.table.tolist(), box.row.tolist()


def rows_of(table):
    return Box(table=table, row=table[0], n=0)


def separate(box):
    box.last = [*box.last, 1]
    return box.best, box.last


def with_method():
    rows = []
    return Box(rows=rows, push=rows.append)


def toggle(box):
    if not vars(box).pop("cached", None):
        box.cached = True
    box.part += fractions.Fraction(1, 3)
    return sorted(vars(box).items())


#: How a script creates a value, and a step that changes it in place and returns what it sees.
VALUES = [
    (list, lambda x: x.append(len(x)) or x),
    (set, lambda x: x.add(len(x)) or sorted(x)),
    (lambda: collections.deque(maxlen=2), lambda x: x.append(sum(x) + 1) or x),
    (collections.Counter, lambda x: x.update("ab") or x),
    (lambda: collections.OrderedDict(a=1, b=2), lambda x: x.move_to_end(next(iter(x))) or x),
    (lambda: array.array("i"), lambda x: x.append(len(x)) or x),
    (lambda: np.zeros(2), lambda x: np.add(x, 1, out=x)),
    (lambda: torch.zeros(2), lambda x: x.add_(1)),
    (lambda: random.Random(1), lambda x: x.random()),
    (lambda: np.random.default_rng(1), lambda x: x.random()),
    (lambda: np.random.RandomState(1), lambda x: x.normal()),
    (lambda: Box(ids=itertools.count()), lambda x: next(x.ids)),
    (shuffled, reshuffle),
    (with_method, lambda x: x.push(1) or x.rows),
    (lambda: rows_of(np.arange(20).reshape(10, 2)), next_row),
    (lambda: rows_of(torch.arange(20).reshape(10, 2)), next_row),
    (lambda: Box(**dict.fromkeys(("best", "last"), [])), separate),  # noqa: RUF024
    (lambda: Box(cached=True, part=fractions.Fraction(0)), toggle),
]
#: How a value is put into an object, and taken out of it.
HOLDERS = [
    *((cls, lambda x: x.inner) for cls in (Slots, Frozen)),
    *((cls, locked) for cls in (Locked, Indexed, Reduced)),
    (lambda x: types.SimpleNamespace(inner=x), lambda x: x.inner),
    (lambda x: Table(inner=x), lambda x: x.inner),
    (lambda x: Box(inner=(0, [{"a": x}])), lambda x: x.inner[1][0]["a"]),
    (with_parent, lambda x: x.child.parent.inner),
]


def advised(error):
    return re.findall(r'"([^"]+)"', str(error))


def hint(run, state):
    refused = pytest.raises(tierkeep.InvalidError, match="allow_pickle")
    with tierkeep.Checkpointer(run.with_name("trial")) as ckpt, refused as caught:
        ckpt.save(1, state)
    return advised(caught.value)


def resume(run, old, new, train, **options):
    allowed = hint(run, old)
    train()
    with tierkeep.Checkpointer(run, allow_pickle=allowed, check_state=False) as ckpt:
        ckpt.save(1, old)
    with tierkeep.Checkpointer(run, allow_pickle=allowed, check_state=False) as ckpt:
        ckpt.restore(new, **options)


@pytest.mark.filterwarnings("ignore:Pickle, copy:DeprecationWarning")
@pytest.mark.parametrize("seed", range(3))
def test_variables_of_a_resumed_script_continue_like_those_of_the_plain_script(run, caplog, seed):
    rng = random.Random(seed)
    rows = [(*value, rng.choices(HOLDERS, k=rng.randint(1, 3))) for value in VALUES]

    def script():
        values = [create() for create, _, _ in rows]
        outer = list(values)
        for index, (_, _, holders) in enumerate(rows):
            for hold, _ in holders:
                outer[index] = hold(outer[index])
        outer = [Box(inner=one) for one in outer]

        def step():
            for value, box, (_, train, holders) in zip(values, outer, rows, strict=True):
                inner = box.inner
                for _, take in reversed(holders):
                    inner = take(inner)
                assert inner is value
                yield repr(train(value))

        return {"objects": list(outer)}, lambda: list(step())

    (old, plain), (new, resumed) = script(), script()
    resume(run, old, new, lambda: [plain() for _ in range(3)])
    assert [resumed(), resumed()] == [plain(), plain()]
    assert not [one.message for one in caplog.records if one.levelname == "WARNING"]


@pytest.mark.parametrize("exclude", [[], ["model"]])
def test_pickled_object_keeps_referring_to_other_parts_of_the_state(run, exclude):
    def script():
        model, buffer = torch.nn.Linear(1, 1), Box(rows=[])
        agent = Box(model=model, best=model, weight=model.weight.detach(), buffer=buffer)
        return {"agent": agent, "model": model, "buffer": buffer}

    def train():
        old["agent"].best = copy.deepcopy(old["model"])
        old["agent"].weight = old["model"].weight.detach().clone()
        old["model"].weight.data += 1
        old["buffer"].rows.append(1)

    old, new = script(), script()
    agent, model, buffer = new.values()
    expected = model.weight.item() if exclude else None
    resume(run, old, new, train, exclude=exclude)
    assert (agent.model, agent.buffer, buffer.rows) == (model, buffer, [1])
    assert model.weight.item() == (expected or old["model"].weight.item())
    assert agent.weight.item() == agent.best.weight.item() == old["agent"].best.weight.item()


def test_one_object_at_two_paths_is_separated_if_training_did_so(run):
    old, new = (dict.fromkeys(("best", "last"), Box(n=0)) for _ in range(2))
    resume(run, old, new, lambda: old.update(last=Box(n=1)))
    assert (new["best"].n, new["last"].n) == (0, 1)


def test_variable_is_reported_only_if_its_object_cannot_be_filled(run, caplog):
    part, ids = fractions.Fraction(0), itertools.count()
    old, new = {"part": part + 1, "ids": itertools.count(5)}, {"part": part, "ids": ids}
    resume(run, old, new, lambda: None)
    assert (part, new["part"], next(new["ids"])) == (0, 1, 5)
    assert "`ids`" in caplog.text
    assert "`part`" not in caplog.text


def test_refused_restore_leaves_a_pickled_object_unchanged(run):
    class Refusing(Box):
        def state_dict(self):
            return vars(self)

        def load_state_dict(self, state):
            raise ValueError

    old, new = ({"box": Box(n=n), "late": Refusing(w=torch.ones(1))} for n in (1, 0))
    with pytest.raises(ValueError, match="refuses"):
        resume(run, old, new, lambda: None)
    assert new["box"].n == 0


def test_each_hint_names_all_types_of_the_state(run, caplog, monkeypatch):
    state = [Box(rng=np.random.default_rng(), add=np.add), Slots(fractions.Fraction(1, 2))]
    _pickles._checked.cache_clear()  # It has the names in the pickles of earlier tests.
    allowed = hint(run, state)
    _pickles._checked.cache_clear()
    with tierkeep.Checkpointer(run, allow_pickle=[Box, Slots]) as ckpt:
        ckpt.save(1, state)
    assert {*advised(caplog.text), f"{__name__}:Box", f"{__name__}:Slots"} == set(allowed)
    for given in ([], [Box]):
        with pytest.raises(tierkeep.InvalidError) as caught:
            tierkeep.load(run, allow_pickle=given)
        assert len(advised(caught.value)) == len(allowed) - len(given)
    monkeypatch.setenv("TIERKEEP_ALLOW_PICKLE", ",".join(allowed))
    assert tierkeep.load(run)[1].inner == 0.5


def test_hint_does_not_offer_to_pickle_what_cannot_be_pickled(run):
    assert hint(run, [Box(lock=threading.Lock())]) == []


@pytest.mark.parametrize("given", [Box, None, [1], [Box()]])
def test_bad_allow_pickle_names_the_cause(run, given):
    with pytest.raises(tierkeep.InvalidError, match=r"allow_pickle .* must be a"):
        tierkeep.Checkpointer(run, allow_pickle=given)
