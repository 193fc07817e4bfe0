"""The logged metrics of an unfinished epoch, which Lightning's own checkpoint lacks.

Schedulers, early stopping and `ModelCheckpoint` read them at the end of the epoch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from tierkeep.lightning import _compat


class Metrics:
    """The newest value of each metric, and the sums of `self.log(..., on_epoch=True)`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        #: Restored sums, until the module has logged their names again.
        self.pending: dict[str, dict[str, Any]] = {}

    def state_dict(self) -> dict[str, Any]:
        """Leaves out the metrics of torchmetrics that keep a list of all predictions."""
        sums, objects = dict(self.pending), {}
        for key, result in _compat.logged_results(self._trainer).items():
            if not result.meta.on_epoch or result.has_reset:
                continue
            owner = result if result.is_tensor else result.value
            names = _compat.metric_states(owner)
            state = _tensors({name: getattr(owner, name) for name in names})
            if len(state) < len(names):
                continue
            if result.is_tensor:
                sums[key] = state
            else:
                objects[result.meta.metric_attribute] = state
        newest = _tensors(_compat.newest_metrics(self._trainer))
        return {"newest": newest, "sums": sums, "objects": objects}

    def load(self, saved: dict[str, Any], is_own: bool) -> None:
        """`is_own`: this rank has saved them. Another rank's sums would count twice."""
        module = self._trainer.lightning_module

        def placed(values: dict[str, Any]) -> dict[str, Any]:
            return {name: value.to(module.device, copy=True) for name, value in values.items()}

        _compat.newest_metrics(self._trainer).update(placed(saved["newest"]))
        if is_own:
            self.pending = saved["sums"]
            for name, part in module.named_modules():
                vars(part).update(placed(saved["objects"].get(name, {})))

    def add_pending(self) -> None:
        """Called after each batch, because Lightning creates a sum when it is first logged."""
        results = _compat.logged_results(self._trainer)
        for key in self.pending.keys() & results.keys():
            result, meta = results[key], results[key].meta
            join = meta.reduce_fx if meta.is_max_reduction or meta.is_min_reduction else torch.add
            for name, saved in self.pending.pop(key).items():
                if (live := getattr(result, name, None)) is not None:
                    setattr(result, name, join(live, saved.to(live.device)))


def _tensors(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: one.detach() for name, one in values.items() if type(one) is torch.Tensor}
