"""Compares what an interrupted job has read with what an undisturbed one has read."""

from __future__ import annotations

import enum
import re
from collections import Counter
from dataclasses import dataclass, field, replace
from itertools import zip_longest

from loaders.scenarios import ROWS

_MISSES = r"\bmiss|\bnever\b|\blos(e|es|t)\b|\bskip|\bnot read\b"
_REPEATS = r"\brepeat|\btwice\b|\bagain\b"
_ROWS = r"\b(rows?|samples?)\b"
#: A warning that only says that an epoch has another length does not excuse wrong rows.
_ABOUT_DATA = rf"{_ROWS}.*({_MISSES}|{_REPEATS})|({_MISSES}|{_REPEATS}).*{_ROWS}"
_ABOUT_ORDER = r"\bposition\b|\border\b|\bshuffl|\baugment"
_CONDITION = r"\b(if|unless|may|might|can|could)\b"


class Verdict(enum.Enum):
    EXACT = "exact"
    NOTICE = "exact, notice"
    WARNS = "warns"
    RAISES = "raises"
    SILENTLY_WRONG = "SILENTLY WRONG"
    FALSE_WARNING = "FALSE WARNING"
    WORSE_THAN_OWN = "WORSE THAN OWN"
    CRASHES = "CRASHES"


FAILURES = {Verdict.SILENTLY_WRONG, Verdict.FALSE_WARNING, Verdict.WORSE_THAN_OWN, Verdict.CRASHES}


@dataclass(frozen=True)
class Batch:
    #: The epoch of each row.
    epochs: list[int]
    rows: list[int]
    #: The result of the random augmentation.
    noise: list[float]


@dataclass(frozen=True)
class Error:
    text: str
    #: Whether it is one of tierkeep's errors.
    is_clear: bool
    trace: str = ""


@dataclass
class Log:
    """What one rank has seen in one start."""

    batches: list[Batch] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    error: Error | None = None


#: A log for each rank of each start.
History = list[list[Log]]


@dataclass(frozen=True)
class Outcome:
    is_exact: bool = False
    #: The number of rows, for each epoch.
    missed: tuple[int, ...] = ()
    repeated: tuple[int, ...] = ()
    #: How the batches differ from those of the undisturbed job, if they must be the same.
    difference: str = ""
    error: Error | None = None


@dataclass(frozen=True)
class Cell:
    library: str
    scenario: str
    verdict: Verdict
    outcome: Outcome
    #: All that tierkeep has logged after a resume.
    warnings: list[str]
    #: The outcome of the library's own resume, if that was run.
    own: Outcome | None = None
    seconds: float = 0

    def beside(self, own: Outcome) -> Cell:
        """This cell, with the outcome of the library's own resume."""
        if own.error:
            is_worse = False
        elif self.outcome.error:
            is_worse = not any(own.missed)
        else:
            is_worse = sum(self.outcome.missed) > sum(own.missed)
        fails_now = is_worse and self.verdict not in FAILURES
        return replace(self, own=own, verdict=Verdict.WORSE_THAN_OWN if fails_now else self.verdict)


def compare(undisturbed: History, found: History, *, epochs: int, same_order: bool) -> Outcome:
    """`same_order`: the batches must be the same, and not only the rows of each epoch."""
    if error := _error_of(undisturbed):
        raise RuntimeError(f"the job fails without tierkeep: {error.text}\n{error.trace}")
    if error := _error_of(found):
        return Outcome(error=error)
    expected, batches = _batches_of(undisturbed, epochs), _batches_of(found, epochs)
    missed, repeated = [], []
    for epoch in range(epochs):
        wanted, read = _rows_of(expected, epoch), _rows_of(batches, epoch)
        if any(wanted[row] != 1 for row in range(ROWS)):
            raise RuntimeError(f"without tierkeep, epoch {epoch} does not have every row once")
        missed.append((wanted - read).total())
        repeated.append((read - wanted).total())
    if same_order:
        difference = _difference(expected, batches)
        return Outcome(not difference, tuple(missed), tuple(repeated), difference)
    step = sum(max((len(batch.rows) for batch in log.batches), default=0) for log in found[-1])
    return Outcome(not any(missed) and sum(repeated) < step, tuple(missed), tuple(repeated))


def judge(library: str, scenario: str, found: History, outcome: Outcome) -> Cell:
    logged = [text for start in found[1:] for log in start for text in log.warnings]
    warnings = list(dict.fromkeys(logged))
    about_data = [text for text in warnings if _has(f"{_ABOUT_DATA}|{_ABOUT_ORDER}", text)]
    if outcome.error:
        verdict = Verdict.RAISES if outcome.error.is_clear else Verdict.CRASHES
    elif not outcome.is_exact:
        verdict = Verdict.WARNS if about_data else Verdict.SILENTLY_WRONG
    elif any(_is_false(text, outcome) for text in about_data):
        verdict = Verdict.FALSE_WARNING
    else:
        verdict = Verdict.NOTICE if about_data else Verdict.EXACT
    return Cell(library, scenario, verdict, outcome, warnings)


def _is_false(warning: str, outcome: Outcome) -> bool:
    """Whether a sentence claims, without a condition, a loss or a repeat that has not happened."""
    return any(
        (_has(_MISSES, sentence) and not any(outcome.missed))
        or (_has(_REPEATS, sentence) and not any(outcome.repeated))
        for sentence in warning.split(". ")
        if _has(_ROWS, sentence) and not _has(_CONDITION, sentence)
    )


def _has(pattern: str, text: str) -> bool:
    return re.search(pattern, text, re.IGNORECASE) is not None


def _error_of(history: History) -> Error | None:
    """A clear error comes first, because it makes the other ranks fail too."""
    errors = [log.error for start in history for log in start if log.error]
    return max(errors, key=lambda error: error.is_clear, default=None)


def _batches_of(history: History, epochs: int) -> list[Batch]:
    batches = [batch for start in history for log in start for batch in log.batches]
    return [batch for batch in batches if min(batch.epochs) < epochs]


def _rows_of(batches: list[Batch], epoch: int) -> Counter[int]:
    pairs = (pair for batch in batches for pair in zip(batch.epochs, batch.rows, strict=True))
    return Counter(row for its_epoch, row in pairs if its_epoch == epoch)


def _difference(expected: list[Batch], found: list[Batch]) -> str:
    pairs = enumerate(zip_longest(expected, found, fillvalue=Batch([], [], [])), 1)
    wrong = [(step, one, other) for step, (one, other) in pairs if one != other]
    if not wrong:
        return ""
    if any(one.rows != other.rows for _, one, other in wrong):
        what = "other rows"
    elif any(one.noise != other.noise for _, one, other in wrong):
        what = "another augmentation"
    else:
        what = "another epoch number"
    return f"{len(wrong)} batches have {what}, the first at step {wrong[0][0]}"
