"""The logged metrics of an unfinished epoch, which Lightning's own checkpoint lacks.

Schedulers, early stopping and `ModelCheckpoint` read them at the end of the epoch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from tierkeep._state.torch import _metrics
from tierkeep.lightning import _compat


class Metrics:
    """The newest value of each metric, and the sums of `self.log(..., on_epoch=True)`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        #: Restored sums, until the module has logged their names again.
        self.pending: dict[str, dict[str, Any]] = {}

    def state_dict(self) -> dict[str, Any]:
        sums = dict(self.pending)
        for key, result in _compat.logged_results(self._trainer).items():
            if result.meta.on_epoch and result.is_tensor and not result.has_reset:
                sums[key] = _tensors({n: getattr(result, n) for n in _metrics.states_of(result)})
        newest = _tensors(_compat.newest_metrics(self._trainer))
        return {"newest": newest, "sums": sums}

    def load(self, saved: dict[str, Any], is_own: bool) -> None:
        """`is_own`: this rank has saved them. Another rank's sums would count twice."""
        device = self._trainer.lightning_module.device
        newest = {name: one.to(device, copy=True) for name, one in saved["newest"].items()}
        _compat.newest_metrics(self._trainer).update(newest)
        if is_own:
            self.pending = saved["sums"]
            # Release 0.4 has stored the module's metrics here.
            objects = {f"model/{name}": one for name, one in saved.get("objects", {}).items()}
            _metrics.fill({("model",): self._trainer.lightning_module}, objects)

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
