"""The lines that tell the user what a start does: it resumes, stops, or finds its run finished.

They go straight to standard error, because they are no warnings, and `logging` shows nothing else
unless the script has configured it.
"""

from __future__ import annotations

import contextlib
import logging
import sys

from tierkeep._base.settings._checks import switch

_PREFIX = "tierkeep: "


def report(text: str) -> None:
    """Prints a status line, unless the user has turned them off."""
    if not switch("TIERKEEP_QUIET"):
        show(text)


def show(text: str) -> None:
    """Prints a line whatever the settings are. A closed terminal must not end the job."""
    if sys.stderr is None:
        return
    with contextlib.suppress(OSError, ValueError):
        sys.stderr.write(f"{_PREFIX}{text}\n")
        sys.stderr.flush()


class Status:
    """The status lines of one Checkpointer. Only the first rank prints them."""

    def __init__(self, run: str, rank: int) -> None:
        self._run = run
        self._is_shown = rank == 0 and not switch("TIERKEEP_QUIET")
        #: False if a `Job` knows better than `restore` and `close` what this start does.
        self.is_automatic = True

    def leave_to_job(self) -> None:
        """From now on, `restore` and `close` print nothing."""
        self.is_automatic = False

    def resumed(self, step: int) -> None:
        """Training continues after `step`."""
        self._report(f"resuming {self._run} from step {step}")

    def stopped(self, step: int) -> None:
        """A signal has stopped training, and `step` is stored."""
        self._report(
            f"a signal has stopped training, and step {step} is saved in {self._run}. Start the "
            "same command again to resume"
        )

    def finished(self, step: int) -> None:
        """This start will train nothing."""
        self._report(
            f"{self._run} is at step {step}, and this job has no step left to train. To continue "
            "the run, raise the job's limit. To train another model, use another path"
        )

    def untrained(self, step: int) -> None:
        """The script ends after it has only loaded `step`."""
        self._report(
            f"this job has loaded step {step} and trained nothing, so {self._run} is unchanged"
        )

    def _report(self, text: str) -> None:
        if self._is_shown:
            show(text)


def _name_sender(record: logging.LogRecord) -> bool:
    """If the script has not configured `logging`, that prints the bare text of a warning."""
    if not _logger.hasHandlers():
        record.msg = f"{_PREFIX}{record.msg}"
    return True


_logger = logging.getLogger("tierkeep")
_logger.addFilter(_name_sender)
