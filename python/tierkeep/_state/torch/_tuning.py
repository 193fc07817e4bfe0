"""`Tuning`: the settings of one optimizer and its schedulers, and how to give them new values.

`_run/_new_settings.py` decides which settings the script has changed.
"""

from __future__ import annotations

import collections
import numbers
import sys
import weakref
import zlib
from collections.abc import Collection, Iterator
from typing import Any

from tierkeep._state import _tree, _types
from tierkeep._state._paths import place
from tierkeep._state._types import MISSING
from tierkeep._state.torch import _optimizers, _rates, _reach, _schedules
from tierkeep._state.torch._copies import cloned
from tierkeep._state.torch._schedules import Schedule

#: The options of a parameter group that define its schedule. Training does not change them.
_OF_SCHEDULE = ("initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum", "swa_lr")
#: These decide which tensors the optimizer has, and on which device, so it cannot change them
#: after it has loaded its state.
_OF_LAYOUT = ("amsgrad", "centered", "fused", "foreach", "capturable", "differentiable")
#: The name under which the rate before the first step is recorded, if `_reductions` needs it.
FIRST_RATE = "first_lr"
#: The settings of optimizers and schedulers that are learning rates.
_RATES = frozenset(
    {"lr", "initial_lr", "max_lr", "min_lr", "swa_lr", FIRST_RATE}
    | {"eta_min", "min_lrs", "max_lrs", "default_min_lr"}
)
_FUNCTION = "function"
_ITEMS_MAX = 32
_TEXT_MAX = 200

Values = dict[str, Any]
Groups = list[dict[str, Any]]


class Starts:
    """The states of optimizers and schedulers from before their first restore."""

    def __init__(self) -> None:
        self._states: dict[int, tuple[weakref.ref[Any], Any]] = {}
        #: Maps the path of each optimizer to the paths of all its settings.
        self._settings: dict[str, list[str]] = {}

    def note(self, state: Any, *, again: bool = False) -> None:
        """Copies those of the objects in `state` that are new. With `again`, an optimizer counts as
        new too, unless a known scheduler still computes its rates from the old start.
        """
        optimizers, schedulers = _objects(state)
        known = [one.optimizer.param_groups for one in schedulers.values() if self.of(one)]
        for live in optimizers.values():
            if self.of(live) is None or (
                again and all(it is not live.param_groups for it in known)
            ):
                self._states[id(live)] = weakref.ref(live), cloned(_options(live))
        for live in schedulers.values():
            if self.of(live) is None and isinstance(start := _state_of(live), dict):
                self._states[id(live)] = weakref.ref(live), cloned(start)
        self._settings.update((one.path, list(one.of_script())) for one in self.tunings(state))

    @property
    def has_optimizer(self) -> bool:
        """Whether `note` has seen one."""
        return bool(self._settings)

    def outdated(self, state: Any) -> list[str]:
        """The paths of the settings whose optimizer the script has since replaced in `state`."""
        optimizers = _objects(state)[0] if self._settings else {}
        replaced = (path for path, live in optimizers.items() if self.of(live) is None)
        return [setting for path in replaced for setting in self._settings.get(path, ())]

    def of(self, live: Any) -> Any:
        """None if `note` has not seen the object."""
        known, start = self._states.get(id(live), (lambda: None, None))
        return start if known() is live else None

    def tunings(self, state: Any) -> list[Tuning]:
        """One for each optimizer in `state` that `note` has seen."""
        optimizers, schedulers = _objects(state)
        found = []
        for path, optimizer in optimizers.items():
            own = [
                Schedule(where, live, self.of(live))
                for where, live in schedulers.items()
                # Either may have the optimizer inside a wrapper, such as that of Accelerate.
                if getattr(live.optimizer, "param_groups", None) is optimizer.param_groups
            ]
            if (groups := self.of(optimizer)) is not None:
                found.append(Tuning(path, optimizer, groups, own))
        return found


class Tuning:
    """`groups` has the optimizer's options as the script has set them."""

    def __init__(
        self, path: str, optimizer: Any, groups: Groups, schedules: list[Schedule]
    ) -> None:
        self.path, self.class_name = path, type(optimizer).__name__
        self._optimizer = optimizer
        self._groups = groups
        self._schedules = schedules
        self._stepped = [one for one in schedules if not _schedules.needs_metrics(one.live)]
        self._metric_driven = [one for one in schedules if _schedules.needs_metrics(one.live)]

    def of_script(self) -> Values:
        """The settings with which the script has created the objects, by path."""
        values = self._values(self._groups, [one.start for one in self._schedules])
        for index, group in enumerate(self._groups if self._metric_driven else ()):
            if self._stepped:
                values[self._path(index, FIRST_RATE)] = _plain(group["lr"])
        return values

    def current(self) -> Values:
        """The settings that the objects have now."""
        states = [_state_of(one.live) for one in self._schedules]
        groups = _options(self._optimizer)
        for group, ours in zip(groups, self._groups, strict=False):
            if "initial_lr" in group and "initial_lr" not in ours:
                group["lr"] = group.pop("initial_lr")  # Its scheduler is created after the restore.
        return self._values(groups, states)

    def rates(self) -> list[float]:
        """The current learning rate of each parameter group that has one."""
        rates = (_plain(group.get("lr")) for group in self._optimizer.param_groups)
        return [rate for rate in rates if isinstance(rate, float | int)]

    def device(self) -> str:
        """The kind of device that has the parameters."""
        params = (param for group in self._optimizer.param_groups for param in group["params"])
        device = next((param.device for param in params), None)
        if device is not None and device.type == "cuda":
            return str(sys.modules["torch"].cuda.get_device_name(device))
        return str(getattr(device, "type", None))

    def with_saved_rates(self) -> Tuning:
        """As if the script had created the objects with the rates that the restored ones began
        with.
        """
        groups = []
        for ours, saved in zip(self._groups, self._optimizer.param_groups, strict=False):
            group = ours | {name: saved[name] for name in _RATES & ours.keys() & saved.keys()}
            if ours.get("initial_lr"):
                group["lr"] = ours["lr"] * group["initial_lr"] / ours["initial_lr"]
            groups.append(group)
        schedules = [
            one._replace(start=_rates.with_live_groups(one.start, one.live.state_dict()))
            if one.start is not None
            else one
            for one in self._schedules
        ]
        return Tuning(self.path, self._optimizer, groups, schedules)

    def is_rate(self, path: str) -> bool:
        """Whether this setting is a learning rate, or a limit for one."""
        return path.rpartition("/")[2] in _RATES

    def may_follow_hardware(self, path: str) -> bool:
        """Whether scripts compute this setting from the number of devices."""
        return self.is_rate(path) or _is_below(path, self._schedules)

    def is_of_function(self, path: str) -> bool:
        """Whether this describes the function of a `LambdaLR`, which no restore changes."""
        return any(path.startswith(f"{one.path}/{_FUNCTION}/") for one in self._schedules)

    def is_class(self, path: str) -> bool:
        """Whether this is the class of a scheduler, which no restore changes either."""
        return any(path == f"{one.path}/class" for one in self._schedules)

    def owns(self, path: str) -> bool:
        """Whether `apply` is responsible for the value at `path`."""
        if path.startswith(f"{self.path}/param_groups/"):
            return path.rpartition("/")[2] not in _OF_LAYOUT
        return _is_below(path, self._schedules)

    def is_constant(self, path: str) -> bool:
        """Whether torch leaves this setting unchanged in training."""
        of_torch = [one for one in self._schedules if _schedules.is_of_torch(one.live)]
        return self._option(path) in _OF_SCHEDULE or _is_below(path, of_torch)

    def has_new_function(self) -> bool:
        """See `_schedules.has_new_function`."""
        return any(_schedules.has_new_function(one.live) for one in self._stepped)

    def obstacle(self) -> str | None:
        """Why the settings for which `needs_replay` holds cannot be applied, or None."""
        return _schedules.obstacle(self._stepped)

    def needs_replay(self, path: str) -> bool:
        """Whether the rate for a new value of this setting follows only from the whole schedule."""
        return _is_below(path, self._stepped) or self._option(path) == FIRST_RATE

    def apply(
        self, paths: Collection[str], began: Values, has_new_function: bool, *, may_replay: bool
    ) -> None:
        """Gives the settings at `paths` the script's values. `began` has their old ones."""
        is_new = has_new_function or any(
            self.needs_replay(path) or self._option(path) in _OF_SCHEDULE for path in paths
        )
        replays = is_new and bool(self._stepped) and may_replay
        reductions = self._reductions(began) if replays and self._metric_driven else []
        # Several groups may share one tensor, so each step reads all rates before it writes any.
        for index, old in enumerate(cloned(_options(self._optimizer))[: len(self._groups)]):
            self._apply_options(index, old, paths, began)
        if replays:
            _schedules.replay(self._stepped, [group["lr"] for group in self._groups])
        groups = self._optimizer.param_groups
        rates = [group["lr"] * factor for group, factor in zip(groups, reductions, strict=False)]
        for group, rate in zip(groups, rates, strict=False):
            _rates.set_option(group, "lr", rate)
        for one in self._metric_driven:
            self._apply_to_metric_driven(one, paths)

    def _apply_options(
        self, index: int, old: Values, paths: Collection[str], began: Values
    ) -> None:
        group = self._optimizer.param_groups[index]
        for name, value in self._groups[index].items():
            path = self._path(index, name)
            # The script may create its scheduler only after the restore.
            is_initial = name == "lr" and _plain(group.get("initial_lr", ())) == began.get(path)
            if path in paths and (name == "initial_lr" or is_initial):
                self._scale_rate(index, old, value)
            elif path in paths:
                _rates.set_option(group, name, value)
            elif type(value) in (tuple, list):  # A scheduler may change another item of `betas`.
                items = list(group.get(name, value))
                changed = [at for at in range(len(items)) if f"{path}/{at}" in paths]
                for at in changed:
                    items[at] = _rates.assigned(items[at], value[at])
                if changed:
                    group[name] = type(value)(items)

    def _scale_rate(self, index: int, old: Values, initial: Any) -> None:
        """All that can be done for a schedule that is not replayed."""
        before = float(old.get("initial_lr", 0))
        lr = old["lr"] * float(initial) / before if before else initial
        rate = _rates.Rate(self._optimizer, index, initial, lr, {})
        _rates.put([rate], [one.live for one in self._schedules])

    def _reductions(self, began: Values) -> list[float]:
        """For each group, the factor by which training has lowered the rate of the old schedule."""
        reached = self.rates()
        first_rates = []
        for index, group in enumerate(self._groups):
            initial = float(self._optimizer.param_groups[index]["initial_lr"])
            in_proportion = float(group["lr"]) * initial / (float(group["initial_lr"]) or 1)
            first_rates.append(began.get(self._path(index, FIRST_RATE), in_proportion))
        _schedules.replay(list(map(_schedules.with_saved_settings, self._stepped)), first_rates)
        pairs = zip(reached, self.rates(), strict=True)
        return [rate / planned if planned else 1.0 for rate, planned in pairs]

    def _apply_to_metric_driven(self, schedule: Schedule, paths: Collection[str]) -> None:
        start = schedule.start or {}
        state = dict(schedule.live.state_dict())
        names = {path.removeprefix(f"{schedule.path}/").partition("/")[0] for path in paths}
        if "mode" in names:
            names.add("best")  # The old one is the best in the other direction.
        state.update({name: cloned(start[name]) for name in names & start.keys()})
        if "_last_lr" in state:
            state["_last_lr"] = [cloned(group["lr"]) for group in self._optimizer.param_groups]
        _schedules.load(schedule.live, state)

    def _values(self, groups: Groups, states: list[Any]) -> Values:
        values: Values = {}
        for index, group in enumerate(groups):
            for name, value in group.items():
                # A scheduler computes `lr` from `initial_lr`, so only `initial_lr` is a setting.
                if name in _OF_LAYOUT or (name == "lr" and "initial_lr" in group):
                    continue
                path = self._path(index, name)
                if type(value) in (tuple, list) and len(value) <= _ITEMS_MAX:
                    values.update((f"{path}/{at}", _plain(item)) for at, item in enumerate(value))
                else:
                    values[path] = _plain(value)
        for schedule, state in zip(self._schedules, states, strict=True):
            if state is not None:
                values[f"{schedule.path}/class"] = type(schedule.live).__name__
                values.update(_settings(state, schedule.path))
                for name, value in _schedules.settings_of_functions(schedule.live):
                    values[f"{schedule.path}/{_FUNCTION}/{name}"] = value
        return {path: value for path, value in values.items() if value is not MISSING}

    def _path(self, index: int, name: str) -> str:
        return f"{self.path}/param_groups/{index}/{name}"

    def _option(self, path: str) -> str | None:
        """The name of the option, if `path` is in a parameter group."""
        is_option = path.startswith(f"{self.path}/param_groups/")
        return path.rpartition("/")[2] if is_option else None


def _objects(state: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """The optimizers and the schedulers of torch in `state` by path, each only once. An adapter's
    object that loads some itself names them in `tierkeep_tuned`.
    """
    if _types.torch_if_imported() is None:
        return {}, {}
    found: dict[int, tuple[str, Any]] = {}
    for keys, leaf in _tree.leaves(state, tensors=False):
        inside = leaf.tierkeep_tuned(keys) if hasattr(type(leaf), "tierkeep_tuned") else {}
        for at, live in {keys: leaf, **inside}.items():
            live = _rates.unwrapped(_optimizers.unnamed(live))
            if _types.is_optimizer(live) or _rates.is_scheduler(live):
                found.setdefault(id(live), (place(at), live))
    optimizers = {path: live for path, live in found.values() if _types.is_optimizer(live)}
    for path, outer in list(optimizers.items()):
        shared = set(map(id, outer.param_groups))
        for name, inner in _reach.inner_optimizers(outer).items():
            if id(inner) not in found and shared.isdisjoint(map(id, inner.param_groups)):
                optimizers[f"{path}/{_reach.INNER}/{name}"] = inner
    schedulers = {
        path: live
        for path, live in found.values()
        if path not in optimizers and hasattr(live, "optimizer")
    }
    return optimizers, schedulers


def _options(optimizer: Any) -> Groups:
    """Without the values that are no settings, such as the parameters."""

    def is_setting(name: Any, value: Any) -> bool:
        items = value if type(value) in (tuple, list) else [value]
        return name not in ("params", "param_names") and all(
            _plain(item) is not MISSING for item in items
        )

    return [
        {name: value for name, value in group.items() if is_setting(name, value)}
        for group in optimizer.param_groups
    ]


def _state_of(scheduler: Any) -> Any:
    try:
        return scheduler.state_dict()
    except Exception:  # Saving or restoring this object raises the error.
        return None


def _settings(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    """The settings in a scheduler's state. A list of numbers is one, as its length may change."""
    if isinstance(value, collections.Counter):
        value = sorted(value.elements())
    if isinstance(value, dict):
        for key, item in value.items():
            if key not in _schedules.PROGRESS and key != "base_lrs":  # `initial_lr` has these.
                yield from _settings(item, f"{path}/{key}")
    elif type(value) not in (list, tuple):
        yield path, _plain(value)
    elif all(item is not MISSING for item in map(_plain, value)):
        items = list(map(_plain, value))
        is_short = len(items) <= _ITEMS_MAX
        yield path, items if is_short else f"checksum {zlib.crc32(repr(items).encode())}"
    else:
        for index, item in enumerate(value[:_ITEMS_MAX]):
            yield from _settings(item, f"{path}/{index}")


def _plain(value: Any) -> Any:
    """The value as JSON stores it, or MISSING."""
    if value is None or type(value) in (bool, int, float):
        return value
    if type(value) is str:
        return value if len(value) <= _TEXT_MAX else MISSING
    if isinstance(value, numbers.Real):
        return int(value) if isinstance(value, numbers.Integral) else float(value)
    if type(value) in _types.plain_tensor_types() and value.numel() == 1:
        return MISSING if value.is_meta or value.is_complex() else value.item()
    return MISSING


def _is_below(path: str, schedules: list[Schedule]) -> bool:
    return any(path.startswith(f"{one.path}/") for one in schedules)
