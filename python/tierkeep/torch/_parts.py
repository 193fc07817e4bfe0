"""`Parts`: the stages of a pipeline that one rank runs, as one module."""

from __future__ import annotations

import collections
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from tierkeep._state.torch import _modules, _wrappers
from tierkeep.errors import InvalidError
from tierkeep.torch._compat import IncompatibleKeys


class Parts(torch.nn.Module):
    """Each entry keeps the name that it has in its part. So a checkpoint has the names of the
    unsplit model, whichever rank and part had a layer.

    Raises:
        InvalidError: two parts have different entries of the same name.
    """

    def __init__(self, parts: Sequence[torch.nn.Module]) -> None:
        super().__init__()
        #: In a tuple, because torch would put the name of a child before its entries.
        self.tierkeep_parts = tuple(parts)
        owners: dict[str, tuple[int, Any]] = {}
        for index, part in enumerate(parts):
            state = _modules.module_state(part)
            for name, full in _wrappers.as_in_torch(state).items():
                first, value = owners.setdefault(name, (index, state[full]))
                if value is not state[full]:
                    raise InvalidError(
                        f"parts {first} and {index} of the model both have an entry {name}, so one "
                        "would replace the other in a checkpoint. Give each layer the name that it "
                        "has in the unsplit model, for example with an nn.ModuleDict whose keys "
                        "are the numbers of the layers"
                    )

    def named_modules(
        self, memo: Any = None, prefix: str = "", remove_duplicate: bool = True
    ) -> Iterator[tuple[str, torch.nn.Module]]:
        """The modules of all parts. torch finds parameters and buffers through this method."""
        memo = set() if memo is None else memo
        for part in self.tierkeep_parts:
            yield from part.named_modules(memo, prefix, remove_duplicate)

    def state_dict(self, *, keep_vars: bool = False) -> dict[str, Any]:  # type: ignore[override]
        """The entries of all parts. They are always the parts' own tensors."""
        state: dict[str, Any] = collections.OrderedDict()
        for part in self.tierkeep_parts:
            state.update(_modules.module_state(part))
        return state

    def load_state_dict(
        self, state_dict: Mapping[str, Any], strict: bool = True, assign: bool = False
    ) -> Any:
        """Gives each part the entries that it has now."""
        currents = [_modules.module_state(part) for part in self.tierkeep_parts]
        names = {name for current in currents for name in current}
        missing = sorted(names.difference(state_dict))
        unexpected = [name for name in state_dict if name not in names]
        if strict and unexpected:
            raise InvalidError(
                f"no part of the model has the saved entry {unexpected[0]}: create it before the "
                "restore"
            )
        for part, current in zip(self.tierkeep_parts, currents, strict=True):
            own = {name: value for name, value in state_dict.items() if name in current}
            _modules.load_module(part, own, current, strict, type(part).__name__)
        return IncompatibleKeys(missing, unexpected)
