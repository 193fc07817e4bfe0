"""`Guarded`: the optimizers that wait for the background copy of `capture="overlap"`."""

from __future__ import annotations

import os
import weakref
from typing import Any

from tierkeep._run._session import Session
from tierkeep._state.torch._hooks import add_hook, uncompiled
from tierkeep.errors import DeadlineError, InvalidError

# No copy takes this long, so something hangs.
FENCE_SECONDS = 600.0


class Guarded:
    """Adds hooks to optimizers, so that they wait."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._optimizers: list[weakref.ref[Any]] = []
        self._pid = os.getpid()

    def live(self) -> list[Any]:
        """The guarded optimizers that still exist."""
        return [optimizer for one in self._optimizers if (optimizer := one()) is not None]

    def add(self, optimizer: Any) -> None:
        """Adds the hooks to an optimizer, once.

        Raises:
            InvalidError: this optimizer has no such hooks.
        """
        if not hasattr(optimizer, "register_step_pre_hook"):
            raise InvalidError(
                f"guard() needs register_step_pre_hook, which {type(optimizer)} does not have"
            )
        if any(optimizer is one for one in self.live()):
            return
        weak = weakref.ref(self)

        def wait(*_: object) -> None:
            guarded = weak()
            if guarded is not None:
                guarded.wait()

        add_hook(self._session.changes, optimizer.register_step_pre_hook, uncompiled(wait))
        if hasattr(optimizer, "register_load_state_dict_pre_hook"):
            add_hook(self._session.changes, optimizer.register_load_state_dict_pre_hook, wait)
        self._optimizers.append(weakref.ref(optimizer))

    def wait(self) -> None:
        """Waits so that no later change by the caller gets into the copy. For tensors on a device,
        the caller's stream waits; for tensors on the host, the caller does.

        Raises:
            DeadlineError: the copy does not end.
        """
        if os.getpid() != self._pid:
            return
        self._session.stager.order()
        if not self._session.fence_host(FENCE_SECONDS):
            raise DeadlineError(f"the copy of the state did not end within {FENCE_SECONDS} s")
