"""Decides whether a job that a callback has stopped is finished.

Trainers forget such a stop, and would train on at the next start. So the last checkpoint records
the limits under which the job has ended, and a start with the same limits does not train.

A callback may also stop a job so that it is queued again, as before the end of its allocation. It
sets the same flag, so only its code shows the difference: it reads a clock, a signal or a file.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import logging
import re
from collections.abc import Iterable

logger = logging.getLogger("tierkeep")

_FLAGS = {"should_training_stop", "should_stop"}
_OUTSIDE_EVENT = re.compile(
    r"(?<!run)time(?!s)|monotonic|perf_counter|elapsed|deadline"
    r"|signal|sigterm|sigusr|preempt|requeue|request|is_set|exists|is_?file",
    re.IGNORECASE,
)


class StopRules:
    """The `limits` of a trainer, and the numeric settings of the `callbacks` that can stop it.
    Create it before the callbacks are restored.
    """

    def __init__(self, callbacks: Iterable[object] = (), *limits: float | None) -> None:
        stoppers = [one for one in callbacks if _names(one)]
        pausers = [one for one in stoppers if any(map(_OUTSIDE_EVENT.search, _names(one)))]
        #: Whether a stop may be meant to last only until the next start.
        self.may_pause = bool(pausers)
        settings = sorted(_settings(one, one in pausers) for one in stoppers)
        #: What the checkpoint of a finished job stores.
        self.record = json.dumps([limits, settings], default=float)


def log_finished(step: int) -> None:
    """Explains why a start does not train although it has steps left."""
    logger.warning(
        "this run has stopped early at step %d, so it does not train again. To continue it, raise "
        "the number of steps or epochs, or change the callback that stopped it",
        step,
    )


def _names(callback: object) -> set[str]:
    """The globals and attributes that `callback` uses, up to its last base with a stop flag."""
    classes = (cls for cls in type(callback).__mro__ if not cls.__module__.startswith("tierkeep."))
    used = list(map(_names_in, classes))
    while used and not used[-1] & _FLAGS:
        used.pop()
    return set().union(*used)


def _names_in(cls: type) -> set[str]:
    methods = filter(inspect.isfunction, vars(cls).values())
    codes = (getattr(inspect.unwrap(one), "__code__", one.__code__) for one in methods)
    return {name for code in codes for name in code.co_names}


def _settings(callback: object, may_pause: bool) -> tuple[str, list[tuple[str, float]]]:
    values = dict(vars(callback))
    for method in filter(inspect.isfunction, vars(type(callback)).values()):
        if _FLAGS.intersection(method.__code__.co_names):  # Its limit may be a variable around it.
            with contextlib.suppress(ValueError):  # A variable has no value yet.
                around = inspect.getclosurevars(method)
                constants = {name: v for name, v in around.globals.items() if name.isupper()}
                values = {**constants, **around.nonlocals, **values}
    numbers = [row for row in values.items() if type(row[1]) in (int, float)]
    if may_pause:  # A deadline is different at each start.
        numbers = [row for row in numbers if "patience" in row[0]]
    return type(callback).__name__, sorted(numbers)
