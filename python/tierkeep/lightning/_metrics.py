"""The logged metrics of an unfinished epoch, and the module's metrics of torchmetrics.

Lightning's own checkpoint lacks both. Schedulers, early stopping and `ModelCheckpoint` read them at
the end of the epoch.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

import torch

from tierkeep._state import _tree
from tierkeep.lightning import _compat

logger = logging.getLogger("tierkeep")

# A metric that is never reset grows without end. Beyond these limits for the lists of all metrics,
# it would fill the memory for checkpoints or their table of tensors, and every save would fail.
_BYTES_MAX = 1 << 30
_ITEMS_MAX = 100_000


class Metrics:
    """The newest value of each metric, and the sums of `self.log(..., on_epoch=True)`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        #: Restored sums, until the module has logged their names again.
        self.pending: dict[str, dict[str, Any]] = {}
        #: The restored values of each metric, by its name in the module, until training starts.
        self._objects: dict[str, dict[str, Any]] = {}
        self._warned: set[str] = set()

    def state_dict(self) -> dict[str, Any]:
        sums = dict(self.pending)
        for key, result in _compat.logged_results(self._trainer).items():
            if result.meta.on_epoch and result.is_tensor and not result.has_reset:
                sums[key] = _tensors({n: getattr(result, n) for n in _compat.metric_states(result)})
        newest = _tensors(_compat.newest_metrics(self._trainer))
        return {"newest": newest, "sums": sums, "objects": self._of_module()}

    def _of_module(self) -> dict[str, dict[str, Any]]:
        found, size, count = {}, 0, 0
        for name, part in self._trainer.lightning_module.named_modules():
            if not (values := _compat.metric_values(part)):
                continue
            lists = [one for one in values.values() if type(one) is list]
            if (items := count + sum(map(len, lists))) > _ITEMS_MAX:
                self._leave_out(name, f"the metrics' lists have more than {_ITEMS_MAX:,} items")
            elif any(type(one) is not torch.Tensor for _, one in _tree.leaves(values)):
                self._leave_out(name, "it has values other than tensors, numbers and strings")
            elif (total := size + sum(one.nbytes for _, one in _tree.leaves(lists))) > _BYTES_MAX:
                self._leave_out(name, f"the metrics' lists exceed {_BYTES_MAX >> 30} GiB")
            else:
                found[name], size, count = values, total, items
        return found

    def _leave_out(self, name: str, why: str) -> None:
        if name not in self._warned:
            self._warned.add(name)
            logger.warning(
                "the checkpoint lacks the metric %s, because %s. After a resume, it covers only "
                "the later batches. Use a metric of constant size, as with thresholds=",
                *(name, why),
            )

    def load(self, saved: dict[str, Any], is_own: bool) -> None:
        """`is_own`: this rank has saved them. Another rank's sums would count twice."""
        device = self._trainer.lightning_module.device
        newest = {name: one.to(device, copy=True) for name, one in saved["newest"].items()}
        _compat.newest_metrics(self._trainer).update(newest)
        if is_own:
            self.pending, self._objects = saved["sums"], saved["objects"]
            self._fill_objects()

    def put_back(self) -> None:
        """Call it after `on_train_start`, where a module resets its metrics for a new run."""
        self._fill_objects()
        self._objects = {}

    def _fill_objects(self) -> None:
        for path, part in self._trainer.lightning_module.named_modules():
            saved, states = self._objects.get(path), _compat.metric_states(part)
            if not saved or states is None or not _fits(saved, states):
                continue
            for name, value in saved.items():
                if type(value) is list:  # Its tensors are on their devices already.
                    value = [one.detach() if torch.is_tensor(one) else one for one in value]
                elif torch.is_tensor(value):
                    value = value.detach().to(part.device, copy=True)
                setattr(part, name, value)

    def add_pending(self) -> None:
        """Called after each batch, because Lightning creates a sum when it is first logged."""
        results = _compat.logged_results(self._trainer)
        for key in self.pending.keys() & results.keys():
            result, meta = results[key], results[key].meta
            join = meta.reduce_fx if meta.is_max_reduction or meta.is_min_reduction else torch.add
            for name, saved in self.pending.pop(key).items():
                if (live := getattr(result, name, None)) is not None:
                    setattr(result, name, join(live, saved.to(live.device)))


def _fits(saved: Mapping[str, Any], defaults: Mapping[str, Any]) -> bool:
    """False if the script has given the metric other classes or thresholds."""
    return all(
        getattr(saved[name], "shape", None) == one.shape
        for name, one in defaults.items()
        if name in saved and torch.is_tensor(one) and one.numel() > 1
    )


def _tensors(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: one.detach() for name, one in values.items() if type(one) is torch.Tensor}
