"""Keeps a script from taking a training run that a signal has stopped for a finished one.

`train` or `fit` returns in both cases, and the next lines usually write the final model. So until
the script shows that it knows of the stop, the process exits with the stop's code: at its end, or
as soon as it would write the model or train it in another run.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable
from typing import NamedTuple, NoReturn

from tierkeep._base import _status
from tierkeep._job import decisions
from tierkeep._run import _stop
from tierkeep._tierkeep import replace_exit_code

#: The last two are how `torch.save` and safetensors get a model.
_WRITERS = ("save_model", "push_to_hub", "save_pretrained", "state_dict", "__reduce_ex__")

#: The run that is stopped, with its exit code and what undoes `guard`.
_stopped: dict[str, tuple[int, contextlib.ExitStack]] = {}


class Unfinished(NamedTuple):
    """A training run that a signal has stopped at `step`."""

    run: str
    step: int
    #: They can write the model: the trainer, and the modules of its model.
    owners: Iterable[object]


class Stop:
    """Whether a signal has stopped the last `Job` of a callback. The job sets the fields."""

    def __init__(self) -> None:
        self.has_happened = False
        self.exit_code = decisions.exit_code(None)

    def acknowledge(self) -> bool:
        """`has_happened`, for a script that handles the stop itself."""
        _acknowledge()
        return self.has_happened

    def exit_if_so(self) -> None:
        """Where no script would look at the stop."""
        if self.acknowledge():
            raise SystemExit(self.exit_code)

    def forget(self) -> None:
        """The script trains again, so only a new signal stops it."""
        if self.has_happened:
            _stop.forget()
        self.has_happened = False


def guard(left: Unfinished, code: int) -> None:
    """Called after the stop."""
    undo = contextlib.ExitStack()
    _stopped[left.run] = code, undo
    replace_exit_code(code)
    undo.callback(replace_exit_code, 0)
    for owner in left.owners:
        fields = vars(owner)
        undo.callback(fields.update, {name: fields[name] for name in _WRITERS if name in fields})
        for name in _WRITERS:
            if hasattr(owner, name):
                fields[name] = functools.partial(_exit, code)
                undo.callback(fields.pop, name, None)


def _acknowledge() -> None:
    """Leaves all to the script, which knows of the stop."""
    while _stopped:
        _, (_, undo) = _stopped.popitem()
        undo.close()


def will_train(run: str) -> None:
    """The stopped run may continue. Another one would save, and later resume, on the basis of a
    half-trained model.
    """
    if _stopped and run not in _stopped:
        _exit(max(code for code, _ in _stopped.values()))
    _acknowledge()


def _exit(code: int, /, *_: object, **__: object) -> NoReturn:
    _status.report(
        f"exiting with {code} before the script uses the half-trained model. To handle the stop in "
        "the script, read the callback's `stopped` right after training"
    )
    raise SystemExit(code)
