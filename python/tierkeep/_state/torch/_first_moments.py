"""Finds out which moments an optimizer would create for a shard of a parameter.

Only the optimizer knows their class and their parts, and it creates them in its first step. torch's
`get_state_dict` makes that step with gradients of zero. Here a copy of the optimizer makes it for
a new plain tensor, so the optimizer and the model stay as they are, and no other rank takes part.
"""

from __future__ import annotations

import collections
import inspect
import sys
from typing import Any

from tierkeep._state import _sharded


class FirstMoments:
    """The moments of one optimizer."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        # Only the newest result stays, because it is as large as the moments of one parameter.
        self._param: Any = None
        self._moments: dict[Any, Any] = {}

    def of(self, param: Any, name: Any) -> Any:
        """This rank's shard of the moment `name`. Raises whatever the optimizer raises."""
        if param is not self._param:
            self._moments = self._after_one_step(param)
            self._param = param
        return self._moments[name]

    def _after_one_step(self, param: Any) -> dict[Any, Any]:
        torch = sys.modules["torch"]
        optimizer = self._optimizer
        local = _sharded.local_of(param)
        zeros = torch.zeros(local.shape, dtype=param.dtype, device=param.device, requires_grad=True)
        zeros.grad = torch.zeros_like(zeros)
        copy = object.__new__(type(optimizer))
        vars(copy).update(vars(optimizer))
        copy.state = collections.defaultdict(dict)
        copy.param_groups = []
        for group in optimizer.param_groups:
            if any(one is param for one in group["params"]):
                copy.param_groups.append({**group, "params": [zeros]})
        step = inspect.unwrap(type(optimizer).step)  # Without the hooks.
        devices = [param.device] if param.is_cuda else []
        with (
            torch.no_grad(),
            torch.random.fork_rng(devices),
            torch.compiler.set_stance("force_eager"),
        ):
            step(copy)
        moments: dict[Any, Any] = copy.state[zeros]
        return moments
