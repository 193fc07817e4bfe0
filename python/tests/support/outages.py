"""Imitates an outage on one rank. `cluster/test_network_folders.py` has real ones."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

from tierkeep._tierkeep import Handle
from tierkeep.errors import UnavailableError

WHY = "no RAM buffer is free during an outage: the run's directory does not answer"


class _Skipped:
    """A `Save` that the other ranks know nothing about."""

    is_due_for_disk = True
    is_due_for_object = False

    def __init__(self, step: int, fails: bool) -> None:
        self.step = step
        self.is_skipped_by_outage = not fails

    def progress(self) -> Any:
        now = SimpleNamespace(step=self.step, ram=False, disk=False, object=False, done=True)
        now.skipped = WHY if self.is_skipped_by_outage else None
        now.error = None if self.is_skipped_by_outage else WHY
        return now

    def wait(self, *_: Any) -> None:
        raise UnavailableError(f"step {self.step} was not saved: {WHY}")


@contextlib.contextmanager
def skipping(*, fails: bool = False) -> Iterator[None]:
    """In this block, the core skips every save that it is allowed to skip, or `fails` it."""
    real = Handle.save
    real_end_with = Handle.end_with
    last_steps = set()

    def end_with(handle: Handle, step: int) -> None:
        last_steps.add(step)
        real_end_with(handle, step)

    def save(handle: Handle, step: int, state: Any, meta: Any, may_skip: bool, *more: Any) -> Any:
        if may_skip and not any(meta) and step not in last_steps:
            return _Skipped(step, fails)
        return real(handle, step, state, meta, may_skip, *more)

    with mock.patch.multiple(Handle, save=save, end_with=end_with):
        yield
