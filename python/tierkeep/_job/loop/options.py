"""Checks the keyword arguments that `Checkpointer.loop` passes on to `restore`."""

from __future__ import annotations

from collections.abc import Iterable
from inspect import Parameter, Signature

_ADVICE = {
    "steps": "pass the number of steps as total",
    "loader": "pass the loader as data=",
    "dataloader": "pass the loader as data=",
}
_OTHERWISE = "loop takes data, epochs, accumulate and the arguments of restore"


def check_options(names: Iterable[str], restore: Signature, constructor: Signature) -> None:
    """Raises `TypeError` for a name that `restore` does not take, and says where it belongs."""
    if any(one.kind is Parameter.VAR_KEYWORD for one in restore.parameters.values()):
        return  # A subclass may take any option.
    for name in names:
        if name in restore.parameters:
            continue
        if name in constructor.parameters:
            advice = f"pass it as Checkpointer(..., {name}=)"
        else:
            advice = _ADVICE.get(name, _OTHERWISE)
        raise TypeError(f"loop() got an unexpected keyword argument {name!r}: {advice}")
