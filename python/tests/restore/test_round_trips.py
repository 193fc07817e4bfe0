"""Whatever saves also restores: a resumed job ends like one that never used tierkeep."""

import collections
import dataclasses
import itertools
import random
import re
import types
from typing import Any

import numpy as np
import pytest
import torch
from omegaconf import OmegaConf
from same import fingerprint
from seeds import SEED
from test_own_loaders import resumed

import tierkeep
from tierkeep._state import _pickles


class Holder(types.SimpleNamespace):
    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


class InPickle(Holder):
    """It has a `state_dict`, but `allow_pickle` must name it too."""


class Pickled:
    def __init__(self, mean):
        self.mean, self.holder = mean, InPickle()

    def __repr__(self):
        return repr(self.mean)


@dataclasses.dataclass
class Fields:
    a: Any
    b: Any


def config():
    return OmegaConf.create({"n": 2, "run": {"epoch": 0, "at": ["${n}", 5], "name": "???"}}).run


def next_epoch(cfg):
    cfg.epoch += cfg.at[0]
    cfg.at.append(cfg.epoch)
    return cfg


def scheduler():
    optimizer, rates = torch.optim.SGD([torch.zeros(1)], 0.1), torch.optim.lr_scheduler
    parts = [rates.LinearLR(optimizer), rates.ExponentialLR(optimizer, 0.5)]
    return [optimizer, rates.SequentialLR(optimizer, parts, OmegaConf.create([3]))]


def step_all(objects):
    for one in objects:
        one.step()
    return objects


#: How a script creates a value, and what a training step makes of it.
VALUES = {
    "running mean": (lambda: np.zeros(()), lambda x: x + 1.5),
    "count": (lambda: np.zeros((), np.int32), lambda x: x + 0.5),
    "array to float": (lambda: np.zeros(()), lambda x: float(x) + 1),
    "tensor to float": (lambda: torch.tensor(9.0), lambda x: float(x) / 2),
    "float to tensor": (lambda: 0.0, lambda x: x + torch.ones(())),
    "scalar to array": (lambda: np.float32(0), lambda x: x + np.ones(2)),
    "array": (lambda: np.zeros(3), lambda x: x + 1),
    "dates": (lambda: np.zeros(2, "datetime64[D]"), lambda x: x + 1),
    "growing tensor": (lambda: torch.ones(1), lambda x: torch.cat([x, x + 1])),
    "growing array": (lambda: np.ones(1), lambda x: np.append(x, x + 1)),
    "promoted array": (lambda: np.arange(4).reshape(2, 2), lambda x: x / 2),
    "shrinking list": (lambda: [torch.ones(n) * n for n in range(1, 6)], lambda x: x[1:]),
    "growing list": (lambda: [np.ones(2)], lambda x: [*x, x[-1] + 1]),
    "pickle": (lambda: Pickled(np.zeros(2)), lambda x: Pickled(x.mean + 1)),
    "allowed object": (lambda: InPickle(n=0), lambda x: InPickle(n=x.n + 1)),
    "config": (config, next_epoch),
    "scheduler": (scheduler, step_all),
}
#: How two values are put into a container, and taken out of it.
CONTAINERS = [
    (lambda a, b: {"a": a, 1: b}, dict.values),
    (lambda *both: list(both), list),
    (lambda *both: both, list),
    (lambda *both: collections.deque(both), list),
    (Fields, lambda x: (x.a, x.b)),
    (lambda a, b: Holder(a=a, b=b), lambda x: (x.a, x.b)),
]


def generated(rng, depth, name):
    """Functions that create, train and describe a random state that has the value `name`."""
    if depth == 0:
        return (*VALUES[name], described)
    build, parts = rng.choice(CONTAINERS)
    both = [generated(rng, rng.randrange(depth), one) for one in (name, rng.choice([*VALUES]))]
    creates, trains, describes = zip(*both, strict=True)

    def each(functions, state):
        return [function(part) for function, part in zip(functions, parts(state), strict=True)]

    return (
        lambda: build(*(create() for create in creates)),
        lambda state: build(*each(trains, state)),
        lambda state: (type(state), each(describes, state)),
    )


def described(value):
    return (value.epoch, list(value.at)) if OmegaConf.is_config(value) else fingerprint(value)


@pytest.fixture
def advised(run, caplog):
    """`allow_pickle`, extended as the warnings of a save advise."""
    _pickles._checked.cache_clear()
    allowed = [f"{__name__}:Pickled", "numpy:ndarray"]
    with tierkeep.Checkpointer(run.with_name("trial"), allow_pickle=allowed) as ckpt:
        ckpt.save(1, [Pickled(np.zeros(2))])
    return allowed + re.findall(r'"([^"]+)"', caplog.text)


@pytest.mark.slow
@pytest.mark.sample(4)
@pytest.mark.parametrize("name", VALUES)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_generated_state_resumes_exactly(run, advised, name):
    rng = random.Random(f"{SEED} {name}")
    for depth in range(4):
        create, train, describe = generated(rng, depth, name)
        expected = create()
        for step in (2, 4):
            state = {"value": create()}
            with tierkeep.Checkpointer(
                run / str(depth), allow_pickle=advised, check_state=False
            ) as ckpt:
                ckpt.restore(state)
                assert describe(state["value"]) == describe(expected)
                state["value"], expected = train(train(state["value"])), train(train(expected))
                ckpt.save(step, state)
        assert describe(state["value"]) == describe(expected)


@pytest.mark.parametrize("wrap", [dict, Holder])
def test_empty_buffer_gets_its_tensors_with_their_ties_and_forms(run, wrap):
    makers = [
        lambda n: np.full(n % 3, n),
        lambda n: torch.full((2,), n),
        lambda n: torch.full((2,), float(n), requires_grad=True),
        lambda n: torch.nn.Parameter(torch.full((2,), float(n))),
    ]
    rng = random.Random(SEED)
    seen = [rng.choice(makers)(n + 1) for n in range(40)]
    rows = [(before, {"after": after}) for before, after in itertools.pairwise(seen)]
    old, new = {"buffer": wrap(rows=[])}, {"buffer": wrap(rows=[])}
    parts = dict if wrap is dict else vars
    new = resumed(run, old, new, lambda: parts(old["buffer"])["rows"].extend(rows))

    def facts(rows):
        flat = [one for before, rest in rows for one in (before, rest["after"])]
        forms = [(type(one), getattr(one, "requires_grad", None)) for one in flat]
        ties = [a is b for a, b in itertools.pairwise(flat) if len(a)]
        return fingerprint(rows), forms, ties

    assert facts(parts(new["buffer"])["rows"]) == facts(rows)


def test_array_stays_a_tensor_if_pickles_may_contain_arrays(run, advised):
    with tierkeep.Checkpointer(run, allow_pickle=advised) as ckpt:
        ckpt.save(1, {"replay": np.arange(2)})
    assert tierkeep.load(run)["replay"].tolist() == [0, 1]


def test_variable_of_the_script_gets_the_scalar_that_replaced_its_array(run):
    old, mean = {"mean": np.zeros(())}, np.zeros(())
    resumed(run, old, {"mean": mean}, lambda: old.update(mean=old["mean"] + 2))
    assert mean == 2


def test_variable_that_keeps_a_replaced_array_is_reported(run, caplog):
    old, history = {"seen": np.zeros(1)}, np.zeros(1)
    new = resumed(run, old, {"seen": history}, lambda: old.update(seen=np.ones(2)))
    assert new["seen"].tolist() == [1, 1]
    assert "`history`" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("create", "size"),
    [
        (np.zeros, 4),
        (lambda n: [torch.ones(1) for _ in range(n)], 4),
        (lambda n: torch.ones(n).numpy(), 3),
        (lambda n: [torch.ones(1, requires_grad=True) for _ in range(n)], 3),
        (lambda n: [torch.nn.Linear(1, 1) for _ in range(n)], 3),
    ],
)
def test_other_size_is_refused_for_a_changed_script_and_for_a_model(run, create, size):
    old = {"x": create(3)}
    with pytest.raises(tierkeep.MismatchError):
        resumed(run, old, {"x": create(size)}, lambda: old.update(x=create(2)))


def test_config_is_restored_in_place_and_its_secrets_are_not_stored(run, monkeypatch, caplog):
    monkeypatch.setenv("TOKEN", "secret")
    rest = {"token": "${oc.env:TOKEN}", "out": "${unknown:dir}", "total": "${steps}"}
    old, new = (OmegaConf.create({"optim": {"lr": n}, "steps": n, **rest}) for n in (1, 2))
    OmegaConf.set_readonly(new, True)
    resumed(run, {"cfg": old}, {"cfg": new}, exclude=["cfg/steps"])
    assert (new.optim.lr, new.steps, new.token) == (1, 2, "secret")
    assert "cfg/optim/lr 2 -> 1" in caplog.text
    assert tierkeep.load(run)["cfg"] == {"optim": {"lr": 1}, "steps": 1, **rest, "total": 1}
