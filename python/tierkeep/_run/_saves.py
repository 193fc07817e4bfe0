"""`Saves`: the saves of one Checkpointer whose outcome is not known yet, and how
many have failed in a row.
"""

from __future__ import annotations

import contextlib
import shlex
import threading
import time
import weakref
from dataclasses import dataclass

from tierkeep._base._notes import add_note
from tierkeep._run._events import Callback, Event
from tierkeep._run._skips import Watch
from tierkeep._tierkeep import Save
from tierkeep.errors import DeadlineError, TierkeepError, UnavailableError


@dataclass(slots=True)
class _Open:
    save: Save
    #: This save has reached RAM, and has reset the count of failures there.
    in_ram: bool = False
    #: A restore has come after this save.
    is_outdated: bool = False


class Saves:
    """Keeps each save until its outcome is known."""

    def __init__(self, accepts_skips: bool = False) -> None:
        self._accepts_skips = accepts_skips
        self._open: list[_Open] = []
        self._lock = threading.Lock()
        #: The failures in a row, by tier.
        self._failures = {"ram": 0, "disk": 0, "object": 0}
        self._saved_step = self.resumed_step = 0
        self.resumed_metrics: dict[str, float] = {}
        self.newest: Save | None = None
        self._newest_watch: Watch | None = None
        self.last_error: TierkeepError | None = None
        #: Of the last save that did not reach RAM.
        self.copy_error: TierkeepError | None = None

    @property
    def failures(self) -> int:
        """The failures in a row, in the tier that has the most."""
        return max(self._failures.values())

    def is_expected(self, save: Save) -> bool:
        """False if `busy="skip"` has skipped the save. No script has asked for an outage."""
        return not save.progress().skipped or (
            save.is_skipped_by_outage and not self._accepts_skips
        )

    def add(self, save: Save, watch: Watch | None) -> None:
        with self._lock:
            self._open.append(_Open(save))
            self.newest = save
            self._newest_watch = watch

    def resume_from(self, step: int) -> None:
        """Records that the checkpoint of `step` is the newest one, whatever was saved before."""
        with self._lock:
            self._saved_step = self.resumed_step = step
            for one in self._open:
                one.is_outdated = True

    def saved_step(self) -> int:
        """The newest step that is saved or being saved; 0 if there is none."""
        self.settle()
        saves = [one.save for one in self._open if not one.is_outdated]
        return max([self._saved_step, *(s.step for s in saves if not s.progress().skipped)])

    def settle(self) -> None:
        """Drops the saves whose outcome is known, and counts failures."""
        with self._lock:
            self._open = [one for one in self._open if not self._is_over(one)]

    def _is_over(self, one: _Open) -> bool:
        now = one.save.progress()
        if now.error is not None and not now.ram:
            self._failures["ram"] += 1
            self.last_error = self.copy_error = failure(one.save, "ram")
            return True
        if now.ram and not one.in_ram:
            one.in_ram = True
            self._failures["ram"] = 0
        if now.disk:
            self._failures["disk"] = 0
        if now.object:
            self._failures["object"] = 0
        if not one.is_outdated and (now.ram or (now.done and not now.skipped)):
            self._saved_step = max(self._saved_step, now.step)
        return now.done

    def count_failure(self, tier: str, step: int | None, text: str) -> None:
        """Counts a step that failed on its way to the disk or the bucket. An event calls this,
        because nobody may wait for the save.
        """
        found = [one.save for one in self._open if one.save.step == step]
        error = failure(found[-1], tier) if found else None
        self.last_error = error or UnavailableError(text)
        self._failures[tier] += 1

    def wait_all(self, level: str, timeout_s: float) -> None:
        """Waits until the newest save has reached `level` and all older ones are done."""
        end = time.monotonic() + timeout_s
        newest = self.newest
        watch = self._newest_watch
        for save in [one.save for one in self._open]:
            if save is not newest:
                # Failures of older saves are already logged. Only the newest save counts now.
                with contextlib.suppress(UnavailableError):
                    _wait(save, level, end)
        if newest is None or not self.is_expected(newest):
            return
        if level == "object":
            # An upload may overtake a slow disk. If the disk fails, the bucket takes its place.
            with contextlib.suppress(UnavailableError):
                _wait(newest, "disk", end)
        try:
            _wait(newest, level, end)
        except UnavailableError:
            # `busy="skip"` accepts the skip of another rank too.
            if not (self._accepts_skips and watch is not None and watch.has_found):
                raise


def _wait(save: Save, level: str, end: float) -> None:
    if level == "object" and not save.is_due_for_object:
        level = "disk"
    if level == "disk" and not save.is_due_for_disk:
        level = "ram"
    save.wait(level, max(0.0, end - time.monotonic()))


def most_durable(save: Save) -> str:
    """The most durable level that the save will reach."""
    return "object" if save.is_due_for_object else "disk" if save.is_due_for_disk else "ram"


def not_there(newest: Save | None, timeout_s: float) -> str:
    """The message for a `close` that took too long."""
    if newest is None:
        return f"the disk tier did not finish within {timeout_s} s"
    now = newest.progress()
    tier = "object" if now.disk or not newest.is_due_for_disk else "disk"
    has = "on disk" if now.disk else "in RAM"
    return (
        f"step {newest.step} did not reach the {tier} tier within {timeout_s} s: it is only {has}"
    )


def with_way_out(error: TierkeepError, newest: Save, run: str) -> TierkeepError:
    """Adds what to do about a newest step that did not get to where it should be."""
    if newest.progress().ram:
        run = shlex.quote(run)
        add_note(
            error,
            f"Step {newest.step} is still in this machine's memory. Remove the cause: on a full "
            f"disk, `tierkeep gc {run} --keep-last 1 --dry-run` shows what it can delete. Then "
            f"start the job again, or run `tierkeep restore {run} --to {run}`",
        )
    return error


def failure(save: Save, level: str) -> TierkeepError | None:
    """The error that `save.wait(level)` would raise now; None if there is none so far."""
    try:
        save.wait(level, 0.0)
    except DeadlineError:
        return None
    except TierkeepError as error:
        return error
    return None


def storage_failures(saves: weakref.ref[Saves]) -> Callback:
    """A callback for events that counts steps that failed on their way to the disk or the bucket.
    It holds no reference that would keep `saves` alive.
    """
    tiers = {"disk_failed": "disk", "incomplete": "disk", "object_failed": "object"}

    def on_event(event: Event) -> None:
        kept = saves()
        if kept is not None and event.kind in tiers:
            kept.count_failure(tiers[event.kind], event.step, event.text)

    return on_event
