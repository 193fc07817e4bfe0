"""The checks that warn about a run. To add one, write a `Check` and list it here.

# Invariants

- No check changes the result of a save or a restore: it returns nothing, and its exceptions are
  only logged. Whatever may refuse or decide is a step of the restorer or the saver.
- An ordinary step without a save runs no check.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Concatenate, ParamSpec

from tierkeep._run.checks.base import Check, Facts
from tierkeep._run.checks.best import BestMetric
from tierkeep._run.checks.left_out import LeftOut
from tierkeep._run.checks.missing import MissingState
from tierkeep._run.checks.other_tools import OtherTools
from tierkeep._run.checks.ranks import RankCheck
from tierkeep._run.checks.schedule import Steps

logger = logging.getLogger("tierkeep")

P = ParamSpec("P")

CHECKS = (OtherTools, LeftOut, Steps, BestMetric, MissingState, RankCheck)


class Checks:
    """The checks of one Checkpointer."""

    def __init__(self, facts: Facts) -> None:
        self._checks = [check(facts) for check in CHECKS]
        self.run(Check.opened)

    def run(
        self, method: Callable[Concatenate[Check, P], None], *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Calls each check's version of this method of `Check`."""
        for check in self._checks:
            try:
                getattr(check, method.__name__)(*args, **kwargs)
            except Exception:
                logger.debug("the check %s failed", type(check).__name__, exc_info=True)
