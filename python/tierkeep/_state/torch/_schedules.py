"""Moves the script's new learning rate schedule to the position of the saved one.

Most schedulers of torch compute each rate from the previous one, so a new `T_max` in a restored
scheduler misses the new schedule, and a rate of 0 stays 0. So the scheduler gets the state with
which the script has created it, and is stepped as often as the saved one was.
"""

from __future__ import annotations

import functools
import inspect
import sys
import warnings
from collections.abc import Iterator
from typing import Any, NamedTuple

from tierkeep._state import _tree
from tierkeep._state.torch import _rates
from tierkeep._state.torch._addresses import Addresses
from tierkeep._state.torch._copies import cloned, counters
from tierkeep.errors import InvalidError

#: What training changes in the states of torch's schedulers.
PROGRESS = frozenset(
    {"last_epoch", "_step_count", "_last_lr", "T_cur", "T_i", "best", "num_bad_epochs"}
    | {"cooldown_counter", "_is_initial", "_get_lr_called_within_step"}
)
# These compute the rate from the step only, so the steps before the last one can be skipped.
_OF_STEP_ONLY = ("LambdaLR", "OneCycleLR", "CyclicLR")

State = dict[str, Any]


class Schedule(NamedTuple):
    """A restored scheduler."""

    path: str
    live: Any
    #: Its state as the script has created it. None if the restore has created the scheduler.
    start: State | None


def is_of_torch(scheduler: Any) -> bool:
    """Whether the scheduler and those inside it have torch's own classes."""
    return all(type(one).__module__.startswith("torch.") for one in _parts(scheduler))


def needs_metrics(scheduler: Any) -> bool:
    """Whether its `step` takes a result of the training, so that it cannot be repeated."""
    if isinstance(scheduler, sys.modules["torch"].optim.lr_scheduler.ReduceLROnPlateau):
        return True
    try:
        inspect.signature(scheduler.step).bind()
    except TypeError:
        return True
    return False


def has_new_function(scheduler: Any) -> bool:
    """Whether a restored `LambdaLR` would not compute its saved rate. Functions are not saved."""
    kind = sys.modules["torch"].optim.lr_scheduler.LambdaLR
    for one in _parts(scheduler):
        if type(one).get_lr is not kind.get_lr or one.last_epoch < 0:
            continue
        rows = zip(one.lr_lambdas, one.base_lrs, one.get_last_lr(), strict=False)
        for function, base, saved in rows:
            rate = float(base * function(one.last_epoch))
            # A rate that `exclude` has scaled, or that is in a tensor, is rounded differently.
            if abs(rate - float(saved)) > 1e-6 * abs(rate):
                return True
    return False


def settings_of_functions(scheduler: Any) -> Iterator[tuple[str, int | float | str]]:
    """The name of each function of a `LambdaLR`, and the numbers that `functools.partial` gives to
    it, as in the schedules of Transformers.
    """
    functions = (one for part in _parts(scheduler) for one in getattr(part, "lr_lambdas", ()))
    for index, function in enumerate(functions):
        is_partial = isinstance(function, functools.partial)
        inner, keywords = (function.func, function.keywords) if is_partial else (function, {})
        yield f"{index}/name", getattr(inner, "__name__", type(inner).__name__)
        for name, value in keywords.items():
            if type(value) in (int, float):
                yield f"{index}/{name}", value


def obstacle(schedules: list[Schedule]) -> str | None:
    """Why `replay` cannot compute the rates of these schedulers of one optimizer, or None."""
    for path, live, start in schedules:
        if start is None:
            return f"{path} has replaced the scheduler that the script created"
        if len(start.get("_last_lr", ())) not in (0, len(live.optimizer.param_groups)):
            return "training has added parameter groups"
        if any(_tree.is_object(leaf) for _, leaf in _tree.leaves(start, tensors=False)):
            return f"{path} contains other objects with a state"
        now = live.state_dict()
        steps = _position(now) - _position(start)
        if steps < 0 or (steps == 0 and _position(start) > 0):
            return f"{path} was stepped before the restore"
        if steps == 0 and not is_of_torch(live) and counters(now) != counters(start):
            return f"{path} does not count its steps in last_epoch"
    if len({_position(one.live.state_dict()) for one in schedules}) > 1:
        return "its schedulers are at different steps, and not in one SequentialLR"
    return None


def with_saved_settings(schedule: Schedule) -> Schedule:
    """The schedule that the checkpoint has followed, from its beginning."""
    assert schedule.start is not None
    return schedule._replace(start=_rewound(schedule.live.state_dict(), schedule.start))


def _rewound(state: State, start: State) -> State:
    rewound = state | {name: start[name] for name in PROGRESS & start.keys()}
    if "T_i" in state:
        rewound["T_i"] = state["T_0"]
    if "_schedulers" in state:
        rewound["_schedulers"] = list(map(_rewound, state["_schedulers"], start["_schedulers"]))
    return rewound


def replay(schedules: list[Schedule], first_rates: list[Any]) -> None:
    """Steps the schedulers of one optimizer from their start to their restored position.

    Args:
        first_rates: the rate of each parameter group before the first step.
    """
    first = schedules[0].live
    position = _position(first.state_dict())
    calls = [getattr(one.live, "_step_count", None) for one in schedules]
    for one in schedules:
        load(one.live, cloned(one.start))
    for group, rate in zip(first.optimizer.param_groups, first_rates, strict=True):
        _rates.set_option(group, "lr", rate)
    steps = position - _position(first.state_dict())
    is_of_step_only = is_of_torch(first) and type(first).__name__ in _OF_STEP_ONLY
    if steps > 1 and len(schedules) == 1 and is_of_step_only:
        first.last_epoch = position - 1
        steps = 1
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch expects a step of the optimizer first.
            for _ in range(steps):
                for one in schedules:
                    one.live.step()
    except Exception as error:
        raise InvalidError(
            f"the new schedule of {', '.join(one.path for one in schedules)} cannot reach its "
            f"saved step {position} ({type(error).__name__}: {error}). Give it at least that many "
            "steps, or undo the change"
        ) from error
    for one, count in zip(schedules, calls, strict=True):
        if count is not None:
            vars(one.live)["_step_count"] = count  # Accelerate also counts batches in it.


def load(scheduler: Any, state: State) -> None:
    """Loads `state` into the tensors that the scheduler has."""
    addresses = Addresses(scheduler)
    scheduler.load_state_dict(state)
    addresses.put_back()


def _position(state: State) -> int:
    if "last_epoch" not in state and state.get("_schedulers"):  # A `ChainedScheduler`.
        return _position(state["_schedulers"][0])
    return int(state.get("last_epoch", 0))


def _parts(scheduler: Any) -> Iterator[Any]:
    yield scheduler
    for inner in getattr(scheduler, "_schedulers", ()):
        yield from _parts(inner)
