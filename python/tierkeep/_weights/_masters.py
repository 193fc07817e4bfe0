"""Stops a job whose master weights would replace the weights that `init_from` has loaded.

Nothing links a master to its parameter, and many parameters begin with equal values. So only the
script can update its masters, and it has time for that until its optimizer steps.
"""

from __future__ import annotations

import weakref
from typing import Any

from tierkeep._base._changes import Changes
from tierkeep._state.torch import _optimizers, _reach, _tensors
from tierkeep._state.torch._hooks import add_hook, uncompiled
from tierkeep.errors import InvalidError

#: At most so many masters of an optimizer are compared with the model.
_COMPARED = 64


class Masters:
    """Create it before `init_from` fills `state`, and call `guard` after that."""

    def __init__(self, state: Any) -> None:
        modules, optimizers = _reach.objects(state)
        params = {id(one): one for module in modules.values() for one in module.parameters()}
        #: Each optimizer with a master, and the only parameter of which that is a copy.
        self._copies: list[tuple[Any, Any, Any]] = []
        for optimizer in map(_optimizers.unnamed, optimizers.values()):
            outside = [one for one in _reach.params_of(optimizer).values() if id(one) not in params]
            for master in outside[:: len(outside) // _COMPARED + 1]:
                equal = [param for param in params.values() if _is_copy(master, param)]
                if len(equal) == 1 and hasattr(optimizer, "_optimizer_step_pre_hooks"):
                    self._copies.append((optimizer, master, equal[0]))

    def guard(self, changes: Changes) -> None:
        for optimizer, master, param in self._copies:
            if not _is_copy(master, param):
                add_hook(changes, optimizer.register_step_pre_hook, _check(master, param))
                return


def _check(master: Any, param: Any) -> Any:
    pending = [(weakref.ref(master), weakref.ref(param))]

    def check(optimizer: Any, *_: object) -> None:
        if not pending:
            return
        master, param = (one() for one in pending[0])
        is_trained = any(one is master for one in _reach.params_of(optimizer).values())
        if is_trained and param is not None and not _is_copy(master, param):
            raise InvalidError(
                "init_from has filled the model, but the optimizer's master weights still have the "
                "values from before, and would replace the loaded ones. If the restore finds no "
                "checkpoint, copy the model's parameters to their masters before the first step"
            )
        pending.clear()

    return uncompiled(check)


def _is_copy(master: Any, param: Any) -> bool:
    """Whether `master` has the values of `param` in a wider type."""
    if not all(_tensors.is_dense(one) and not one.is_meta for one in (master, param)):
        return False
    if master.shape != param.shape or master.dtype.itemsize <= param.dtype.itemsize:
        return False
    # Most parameters of one shape differ in their first values already.
    pairs = ((one.detach().flatten()[:end] for one in (master, param)) for end in (16, None))
    return all(ours.to(theirs).equal(theirs) for ours, theirs in pairs)
