"""An optimizer whose moments are in another one."""

from __future__ import annotations

from typing import Any

import torch


class Wrapper(torch.optim.Optimizer):
    """Leaves its updates to an inner optimizer, and inherits torch's `state_dict`."""

    def __init__(self, params: Any, shares: str = "groups", lr: float = 0.05) -> None:
        super().__init__(params := list(params), {"lr": lr})
        self.inner = torch.optim.Adam(params if shares == "nothing" else self.param_groups, lr)
        self.inner.outer, self.everyone = self, [self, {"inner": self.inner}]
        if shares in ("list", "state"):
            self.param_groups = self.inner.param_groups
        if shares == "state":
            self.state = self.inner.state

    def step(self, closure: Any = None) -> None:
        self.inner.step()
