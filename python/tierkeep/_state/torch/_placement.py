"""`Placement`: the device for a saved tensor that the live state lacks.

A checkpoint records the device of each tensor outside modules, and the devices of the parameters
before the first restore. If this rank has its parameters on other devices, the tensors follow them.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from tierkeep._state import _markers, _types
from tierkeep._state._rng import GPU_KINDS
from tierkeep._state.torch import _optimizers, _reach

_CPU = "cpu"


def param_devices(state: Any) -> list[str]:
    """The devices of the parameters of the state's modules and optimizers, in their order."""
    modules, optimizers = _reach.objects(state)
    params = [param for module in modules.values() for param in module.parameters()]
    for live in optimizers.values():
        groups = _reach.groups_of(_optimizers.unnamed(live))
        params += [param for group in groups for param in group["params"]]
    devices = dict.fromkeys(param.device for param in params if _types.is_torch_tensor(param))
    return [str(device) for device in devices if device.type in (_CPU, *GPU_KINDS)]


def moves(before: list[str] | None, now: list[str]) -> dict[str, str | None]:
    """Maps each GPU that had parameters to the one that has them now; to None if none has any."""
    old, new = ([one for one in devices if one != _CPU] for devices in (before or [], now))
    return {gpu: new[at % len(new)] if new else None for at, gpu in enumerate(old)}


class Placement:
    """Without arguments, every tensor stays on the CPU.

    Args:
        saved: maps each device to the names of the tensors that were saved from it.
        before: `param_devices` of the rank that saved.
        now: `param_devices` of the live state.
        is_same_rank: this rank has saved the checkpoint.
    """

    def __init__(
        self,
        saved: Mapping[str, list[str]] | None = None,
        before: list[str] | None = None,
        now: list[str] | None = None,
        is_same_rank: bool = True,
    ) -> None:
        self._saved = {name: device for device, names in (saved or {}).items() for name in names}
        self._before, self._now, self._is_same_rank = before or [], now or [], is_same_rank
        self.moves = moves(before, self._now)
        #: Whether some tensor was saved from a GPU.
        self.has_gpu = any(device != _CPU for device in saved or ())

    def device(self, saved: _markers.Tensor) -> str | None:
        """The GPU for this tensor; None for the CPU."""
        device = self._saved_device(saved)
        if device is None or device == _CPU:
            return None
        if device in self.moves:
            return self.moves[device]
        before, now = [*self.moves], [one for one in self._now if one != _CPU]
        kind, _, index = device.partition(":")
        gpus = getattr(sys.modules["torch"], kind, None) if kind in GPU_KINDS else None
        count = gpus.device_count() if gpus and gpus.is_available() else 0
        if self._is_same_rank and before == now and int(index or 0) < count:
            return device
        if now or before:
            return next(iter(now), None)
        return kind if count else None  # The current device.

    def was_offloaded(self, saved: _markers.Tensor) -> bool:
        """Whether this tensor was on the CPU although all parameters were on GPUs."""
        return self._saved_device(saved) == _CPU and bool(self._before) and _CPU not in self._before

    def _saved_device(self, saved: _markers.Tensor) -> str | None:
        is_recorded = saved.lib == "torch" and saved.rank is None
        return self._saved.get(saved.name.removesuffix("#")) if is_recorded else None
