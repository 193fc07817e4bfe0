"""All differences between the life cycles of the ways in.

They exist because released programs rely on them. A new way in takes the row `MANAGER` if the
adapter has to exit from inside the framework's loop, and `TRAINER` if it can make that loop end.
"""

from __future__ import annotations

from typing import NamedTuple


class Defaults(NamedTuple):
    """How one way in stops its job."""

    #: Whether the stop signals make the job save its current step and stop.
    stops_at_signals: bool = True
    #: Whether the first Ctrl-C does so too. Otherwise it interrupts the script as usual.
    stops_at_ctrl_c: bool = False
    #: Whether the exit code names the signal, as 138 does for SIGUSR1. Otherwise it is 143.
    exit_names_signal: bool = False
    #: Whether a job that stops in another thread makes the main thread exit too.
    ends_main_thread: bool = False


#: `Checkpointer.loop`.
LOOP = Defaults(stops_at_ctrl_c=True, exit_names_signal=True, ends_main_thread=True)
#: The callback of the Transformers Trainer, and that of Lightning with `stop_on_sigterm=True`.
TRAINER = Defaults()
#: Lightning's callback without that argument leaves all signals to Lightning.
LIGHTNING = Defaults(stops_at_signals=False)
#: `tierkeep.attach`, for the managers of Orbax and torchtitan.
MANAGER = Defaults()


def of(own: Defaults, *, is_launched: bool) -> Defaults:
    """Under `tierkeep run`, every way in meets a signal in the same way."""
    if not is_launched:
        return own
    return own._replace(stops_at_signals=True, stops_at_ctrl_c=True, exit_names_signal=False)
