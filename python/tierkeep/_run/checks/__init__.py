"""The checks that warn about a run. To add one, write an `Observer` and list it here.

# Invariants

- No check changes the result of a save or a restore: it returns nothing, and its exceptions are
  only logged. Whatever may refuse or decide is a step of the restorer or the saver.
- An ordinary step without a save runs no check.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Concatenate, ParamSpec

from tierkeep._run.checks.best import BestMetric
from tierkeep._run.checks.left_out import LeftOut
from tierkeep._run.checks.missing import MissingState
from tierkeep._run.checks.observer import Facts, Observer
from tierkeep._run.checks.other_tools import OtherTools
from tierkeep._run.checks.ranks import RankCheck
from tierkeep._run.checks.schedule import DefaultCost, Steps

logger = logging.getLogger("tierkeep")

P = ParamSpec("P")

OBSERVERS = (OtherTools, LeftOut, Steps, BestMetric, DefaultCost, MissingState, RankCheck)


class Checks:
    """The observers of one Checkpointer."""

    def __init__(self, facts: Facts) -> None:
        self._observers = [observer(facts) for observer in OBSERVERS]
        self.run(Observer.opened)

    def run(
        self, method: Callable[Concatenate[Observer, P], None], *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Calls each check's version of this method of `Observer`."""
        for observer in self._observers:
            try:
                getattr(observer, method.__name__)(*args, **kwargs)
            except Exception:
                logger.debug("the check %s failed", type(observer).__name__, exc_info=True)
