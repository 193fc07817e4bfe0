"""Staging straight into a slot, so that an asynchronous save copies the state only once.

torch plans a save only after it has staged the state. But a job saves a state of the same form each
time, so a rank will write the same items as last time. So the items of the last plan are copied
into a slot at once, and the plan that comes later is compared with the last one.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch.distributed.checkpoint._nested_dict import flatten_state_dict
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.distributed.checkpoint.planner import SavePlan, WriteItem
from torch.distributed.checkpoint.utils import find_state_dict_object

from tierkeep._tierkeep import Save
from tierkeep.errors import InvalidError
from tierkeep.torch import _items


class LastWrite(NamedTuple):
    """What a rank wrote in its last save."""

    #: All names in the state, also those of items that other ranks wrote.
    names: frozenset[str]
    plan: SavePlan


class Staged(NamedTuple):
    """A save that is already in a slot, and the plan by which it was copied."""

    plan: SavePlan
    save: Save

    def check(self, plan: SavePlan) -> Save:
        """The save, if `plan` has the same items as the plan by which it was copied.
        Else raises.
        """
        if _what(plan) != _what(self.plan) or plan.planner_data != self.plan.planner_data:
            raise InvalidError(
                f"the save of step {self.save.step} failed: torch's plan differs from that of the "
                "save before, by which tierkeep staged the state. Save again: the next save can "
                "succeed"
            )
        return self.save


def _what(plan: SavePlan) -> list[Any]:
    """The items that a plan writes, without the strides of their tensors, which do not matter."""
    return [
        (item.index, item.type)
        if item.tensor_data is None
        else (
            item.index,
            item.type,
            item.tensor_data.chunk,
            item.tensor_data.size,
            item.tensor_data.properties.dtype,
        )
        for item in plan.items
    ]


def keep(plan: SavePlan, planner: Any) -> LastWrite | None:
    """What the next save needs to be staged. None for a planner that is not torch's default,
    because it may change the state.
    """
    if type(planner) is not DefaultSavePlanner or not planner.flatten_state_dict:
        return None
    return LastWrite(frozenset(planner.state_dict), plan)


class Source(_items.Plain):
    """The state as torch's default planner will see it."""

    def __init__(self, state_dict: dict[str, Any], kept: LastWrite) -> None:
        self._flat, _ = flatten_state_dict(state_dict)
        self._planner = DefaultSavePlanner()
        self.fits = self._flat.keys() == kept.names and all(
            map(self._is_as_before, kept.plan.items)
        )

    def _is_as_before(self, item: WriteItem) -> bool:
        found = self.lookup_object(item.index)
        if item.tensor_data is None:
            return not isinstance(found, torch.Tensor)
        return (
            isinstance(found, torch.Tensor)
            and found.shape == item.tensor_data.chunk.sizes
            and found.dtype == item.tensor_data.properties.dtype
        )

    def resolve_data(self, item: WriteItem) -> Any:
        """Does the same as the method of torch's planner."""
        found = self.lookup_object(item.index)
        return self._planner.transform_object(item, found)

    def lookup_object(self, index: MetadataIndex) -> Any:
        """Does the same as the method of torch's planner."""
        return find_state_dict_object(self._flat, index)
