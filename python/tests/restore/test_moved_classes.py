"""A checkpoint fits a state whose classes a library has moved to another module."""

import collections
import dataclasses
import enum

import pytest

import tierkeep


def state_of(module, number):
    kinds = {
        "tuple": collections.namedtuple("Moments", "count"),
        "dataclass": dataclasses.make_dataclass("TrainState", ["step"]),
        "enum": enum.Enum("Phase", "WARM_UP DECAY"),
    }
    for kind in kinds.values():
        kind.__module__ = module
    return {name: kind(number) for name, kind in kinds.items()}


@pytest.mark.parametrize("name", ["tuple", "dataclass", "enum"])
def test_value_gets_the_class_of_the_state(run, name):
    live = state_of("library.public", 1)[name]
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"value": state_of("library._private", 2)[name]})
    with tierkeep.Checkpointer(run) as ckpt:
        value = ckpt.restore({"value": live}).state["value"]
    assert type(value) is type(live) and value == type(live)(2)
