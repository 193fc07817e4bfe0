"""Turns the objects that DeepSpeed saves into plain values, and back."""

from __future__ import annotations

import argparse
import collections
from typing import Any, NamedTuple

from deepspeed.runtime.fp16.loss_scaler import DynamicLossScaler, LossScaler

from tierkeep._state._types import name_of
from tierkeep.deepspeed._compat import attach_versions, versions_of
from tierkeep.errors import InvalidError

#: Classes whose objects consist of their attributes only. All others need
#: `allow_pickle`. A checkpoint may name one of these classes, but it runs no code: the
#: objects are made without `__init__`.
KNOWN: dict[str, type] = {
    name_of(cls): cls for cls in (LossScaler, DynamicLossScaler, argparse.Namespace)
}

#: The key of the versions in a module's `state_dict()`, beside its tensors.
METADATA = "state_dict._metadata"


class Instance(NamedTuple):
    """An object of one of the `KNOWN` classes."""

    type_name: str
    attributes: dict[str, Any]


def plain(value: Any) -> Any:
    """`value` as a `Checkpointer` stores it. Tensors stay what they are, containers are new."""
    kind = type(value)
    if kind in KNOWN.values():
        return Instance(name_of(kind), plain(vars(value)))
    if kind is dict:
        return {key: plain(below) for key, below in value.items()}
    if kind is collections.OrderedDict:
        rows = collections.OrderedDict((key, plain(below)) for key, below in value.items())
        if (metadata := versions_of(value)) is not None:
            rows[METADATA] = plain(metadata)
        return rows
    return kind(map(plain, value)) if kind in (list, tuple) else value


def given(value: Any) -> Any:
    """Turns values that were read from a checkpoint back into DeepSpeed's objects."""
    kind = type(value)
    if kind is Instance:
        cls = KNOWN.get(value.type_name)
        if cls is None:
            raise InvalidError(
                f"the checkpoint has a {value.type_name}, which this DeepSpeed does not know"
            )
        made: Any = object.__new__(cls)
        vars(made).update(given(value.attributes))
        return made
    if kind in (dict, collections.OrderedDict):
        metadata = value.pop(METADATA, None)
        value.update((key, given(below)) for key, below in list(value.items()))
        if metadata is not None:
            attach_versions(value, given(metadata))
        return value
    return kind(map(given, value)) if kind in (list, tuple) else value
