"""Keeps a new learning rate in the middle of a schedule.

`exclude` keeps the learning rate of a parameter group. If a scheduler of torch changes this rate,
the live value is that of the first step. The setting that a person has changed is the rate with
which the schedule begins (`initial_lr`). So the schedule goes on from its saved step, in proportion
to the new initial rate.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from tierkeep._state import _types
from tierkeep._state.torch._copies import cloned

#: The lists in the state of a scheduler that have an item for each parameter group.
PER_GROUP = frozenset(
    {"base_lrs", "_last_lr", "lr_lambdas", "min_lrs", "max_lrs", "base_momentums", "max_momentums"}
)


class Rate(NamedTuple):
    """The learning rate of a parameter group that keeps the script's setting."""

    optimizer: Any
    #: The number of the parameter group.
    group: int
    #: The rate with which the schedule begins, as the script has set it.
    initial: float
    #: The rate at the saved step, in proportion to `initial`.
    lr: float
    #: Other values that a scheduler has put into the group, as OneCycleLR does.
    limits: dict[str, Any]


def kept(optimizer: Any, index: int, group: dict[str, Any], saved: dict[str, Any]) -> Rate | None:
    """The rate of `group`, if a scheduler changes it and also changed the `saved`
    one; else None.
    """
    values = (group.get("initial_lr"), saved.get("initial_lr"), saved.get("lr"))
    if not all(map(_is_number, values)) or not values[1]:
        return None
    initial, before, lr = map(float, values)  # type: ignore[arg-type]
    limits = {name: value for name, value in group.items() if name in ("max_lr", "min_lr")}
    return Rate(optimizer, index, initial, lr * initial / before, cloned(limits))


def _is_number(value: Any) -> bool:
    return isinstance(value, float | int) or (_types.is_torch_tensor(value) and value.numel() == 1)


def assigned(old: Any, value: Any) -> Any:
    """What to store in place of the setting `old`. A tensor is changed in place, because a CUDA
    graph or a compiled step may refer to it.
    """
    if not _types.is_torch_tensor(old):
        return cloned(value)
    if _types.is_torch_tensor(value):
        old.detach().copy_(value.detach())
    else:
        old.detach().fill_(float(value))
    return old


def set_option(group: dict[str, Any], name: str, value: Any) -> None:
    """Gives an option of a parameter group this value."""
    group[name] = assigned(group.get(name), value)


def current(optimizer: Any) -> list[Rate]:
    """The rates that the parameter groups have now."""
    return [
        Rate(optimizer, index, group["initial_lr"], group["lr"], {})
        for index, group in enumerate(optimizer.param_groups)
        if "initial_lr" in group
    ]


def with_live_groups(saved: Any, now: Any) -> Any:
    """The saved state of a scheduler, with the per-group lists of its current state `now`."""
    state = {**saved, **{name: now[name] for name in PER_GROUP if name in now}}
    if "_schedulers" in saved:
        state["_schedulers"] = list(map(with_live_groups, saved["_schedulers"], now["_schedulers"]))
    return state


def put(rates: list[Rate], schedulers: list[Any]) -> None:
    """Puts the rates into their parameter groups, and into the schedulers that change them."""
    for rate in rates:
        group = rate.optimizer.param_groups[rate.group]
        for name, value in {**rate.limits, "initial_lr": rate.initial, "lr": rate.lr}.items():
            set_option(group, name, value)
        for scheduler in schedulers:
            _put_into(scheduler, rate)


def _put_into(scheduler: Any, rate: Rate) -> None:
    scheduler = unwrapped(scheduler)
    # Either may have the optimizer inside a wrapper, such as that of Accelerate.
    groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", None)
    if groups is not rate.optimizer.param_groups:
        return
    for name, value in (("base_lrs", rate.initial), ("_last_lr", rate.lr)):
        values = getattr(scheduler, name, None)
        if isinstance(values, list) and rate.group < len(values):
            values[rate.group] = assigned(values[rate.group], value)
    for inner in getattr(scheduler, "_schedulers", ()):
        _put_into(inner, rate)


def is_scheduler(live: Any) -> bool:
    """Whether `live` is a scheduler of torch, also inside the wrapper of Accelerate."""
    return _types.is_a(unwrapped(live), "torch.optim.lr_scheduler", "LRScheduler")


def unwrapped(live: Any) -> Any:
    """The scheduler inside the wrapper of Accelerate; any other value itself."""
    return live.scheduler if type(live).__module__ == "accelerate.scheduler" else live
