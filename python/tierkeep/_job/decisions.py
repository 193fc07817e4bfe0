"""What a job does after a step, and how it exits. Pure functions."""

from __future__ import annotations

import enum
import signal

from tierkeep._job.defaults import Defaults


class Action(enum.Enum):
    """What an adapter does with the step that has just ended."""

    CONTINUE = enum.auto()
    SAVE = enum.auto()
    SAVE_AND_STOP = enum.auto()


def after_step(*, is_due: bool, is_asked_to_stop: bool, has_gradients: bool, ranks: int) -> Action:
    """No checkpoint has gradients, so a single rank stops only after the optimizer has used them.
    Several ranks have agreed on this step already, and one of them cannot put the stop off.
    """
    must_wait = has_gradients and ranks == 1
    if is_asked_to_stop and not must_wait:
        return Action.SAVE_AND_STOP
    return Action.SAVE if is_due else Action.CONTINUE


def exit_signal(defaults: Defaults, received: int | None) -> int:
    """The signal that the exit code of a stopped job names. `received` is None on a rank that
    stops because another one has got a signal.
    """
    if received is None:
        return signal.SIGTERM
    if received == signal.SIGINT or defaults.exit_names_signal:
        return received
    return signal.SIGTERM
