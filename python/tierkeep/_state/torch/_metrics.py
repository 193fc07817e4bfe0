"""`Metrics`: saves what torchmetrics has gathered, which `state_dict` leaves out."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from tierkeep._state import _tree
from tierkeep._state._paths import Keys, place
from tierkeep._state._types import is_a, is_torch_tensor
from tierkeep._state.torch import _wrappers

logger = logging.getLogger("tierkeep")

# A metric that is never reset grows without end. Beyond these limits for the lists of all metrics,
# it would fill the memory for checkpoints, and every save would fail.
_BYTES_MAX = 1 << 30
_ITEMS_MAX = 100_000
#: Stands for the number of metrics in a `MetricTracker`.
_LENGTH = "length"

#: By the path of each metric, its values by name.
Saved = dict[str, dict[str, Any]]


def states_of(part: Any) -> Any:
    """The defaults of a metric's states by name, or None for another object."""
    return getattr(part, "_defaults", {}) if is_a(part, "torchmetrics", "Metric") else None


def _values(part: Any) -> dict[str, Any]:
    """`MinMaxMetric` and `Running` have some that are no states."""
    if is_a(part, "torchmetrics", "MetricTracker"):
        return {_LENGTH: len(part)}
    if (states := states_of(part)) is None:
        return {}
    own = vars(part)
    is_used = own.get("_update_count", 1) or own.get("_num_vals_seen")
    names = [*states, "_update_count", "_num_vals_seen"] if is_used else []
    names += ["min_val", "max_val"] if hasattr(part, "_base_metric") else []
    return {name: own[name] for name in names if name in own}


def _parts(modules: dict[Keys, Any]) -> Iterator[tuple[str, Any]]:
    for keys, module in modules.items() if "torchmetrics" in sys.modules else ():
        layers = {f"{path}.".removeprefix("."): one for path, one in module.named_modules()}
        if all(states_of(one) is None for one in layers.values()):
            continue
        yield place(keys), layers.pop("")
        for plain, path in _wrappers.plain(layers).items():
            yield f"{place(keys)}/{plain}".rstrip("./"), layers[path]


class Metrics:
    """Those of one Checkpointer."""

    def __init__(self) -> None:
        self._warned: set[str] = set()

    def to_save(self, modules: dict[Keys, Any]) -> Saved:
        found, size, count = {}, 0, 0
        for path, part in _parts(modules):
            if not (values := _values(part)):
                continue
            lists = [one for one in values.values() if type(one) is list]
            plain = sys.modules["torch"].Tensor
            if (items := count + sum(map(len, lists))) > _ITEMS_MAX:
                self._leave_out(path, f"the metrics' lists have more than {_ITEMS_MAX:,} items")
            elif any(type(one) is not plain or one.is_sparse for _, one in _tree.leaves(values)):
                self._leave_out(path, "it has values other than tensors, numbers and strings")
            elif (total := size + sum(one.nbytes for _, one in _tree.leaves(lists))) > _BYTES_MAX:
                self._leave_out(path, f"the metrics' lists exceed {_BYTES_MAX >> 30} GiB")
            else:
                found[path], size, count = values, total, items
        return found

    def _leave_out(self, path: str, why: str) -> None:
        if path not in self._warned:
            self._warned.add(path)
            logger.warning(
                "the checkpoint lacks the metric %s, because %s. After a resume, it covers only "
                "the later batches. Use a metric of constant size, as with thresholds=",
                *(path, why),
            )


def fill(modules: dict[Keys, Any], saved: Saved) -> None:
    """Gives the metrics in `modules` their values, and leaves `saved` as it is."""
    for path, part in list(_parts(modules)) if saved else ():
        if is_a(part, "torchmetrics", "MetricTracker"):
            for _ in range(len(part), saved.get(path, {}).get(_LENGTH, 0)):
                part.increment()
    for path, part in _parts(modules) if saved else ():
        values, states = saved.get(path), states_of(part)
        if not values or states is None or not _fits(values, states):
            continue
        for name, value in values.items():
            is_on_cpu = type(value) is list and getattr(part, "compute_on_cpu", False)
            setattr(part, name, _placed(value, "cpu" if is_on_cpu else part.device))


def _placed(value: Any, device: Any) -> Any:
    if type(value) is list:
        return [_placed(one, device) for one in value]
    return value.detach().to(device, copy=True) if is_torch_tensor(value) else value


def _fits(saved: Mapping[str, Any], defaults: Mapping[str, Any]) -> bool:
    """False if the script has given the metric other classes or thresholds."""
    return all(
        getattr(saved[name], "shape", None) == one.shape
        for name, one in defaults.items()
        if name in saved and is_torch_tensor(one) and one.numel() > 1
    )
