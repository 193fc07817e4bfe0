"""The training loop of one rank. It records what it sees, and halts where it is to be killed."""

from __future__ import annotations

import contextlib
import enum
import importlib
import itertools
import json
import logging
import os
import re
import signal
import sys
import threading
import time
from types import SimpleNamespace
from typing import Any

#: The number of weights, which one, two or three ranks divide evenly.
WIDTH = 6
TIERS = ("ram", "peer", "disk", "object")
#: Ranks plan seconds ahead. With faster steps, they would train many more after SIGTERM.
_STEP_SECONDS = 0.25


class End(enum.StrEnum):
    FINISH = enum.auto()
    SIGTERM = enum.auto()
    KILL = enum.auto()
    IN_NATIVE_SAVE = enum.auto()
    IN_LAST_SAVE = enum.auto()
    REPLACE = enum.auto()
    LOSE_CLUSTER = enum.auto()


def updated(weight: Any, row: int, start: int) -> Any:
    """Exact in float32. `start` makes a step differ from the same step of an abandoned history."""
    return (31 * weight + row + 100 * start) % 65521


class Loop:
    def __init__(self, job: SimpleNamespace) -> None:
        self._job = job
        self._saves: list[Any] = []
        self._has_returned = threading.Event()

    def record(self, kind: str, value: Any) -> None:
        with open(self._job.records, "a") as file:
            file.write(json.dumps([kind, value]) + "\n")

    def attach(self) -> None:
        if self._job.way == "run":  # What a new interpreter does with the launcher's variables.
            sys.path.insert(0, os.environ["PYTHONPATH"].split(os.pathsep)[0])
            sys.modules.pop("sitecustomize", None)
            importlib.import_module("sitecustomize")
        import tierkeep

        if self._job.way == "attach":
            tierkeep.attach(self._job.run, disk=self._job.disk, **self._job.schedule)
        handler = logging.Handler(logging.WARNING)
        handler.emit = lambda record: self.record("warning", record.getMessage())
        logging.getLogger("tierkeep").addHandler(handler)
        original = tierkeep.Checkpointer.save

        def save(*args: Any, **kwargs: Any) -> Any:
            self._saves.append(original(*args, **kwargs))
            self.record("saved", self._saves[-1].step)
            return self._saves[-1]

        tierkeep.Checkpointer.save = save

    def train(self, trainer: Any) -> None:
        job = self._job
        end = End(job.end)
        first = trainer.resume()
        self.record("resumed", [first, *trainer.state()])
        last = first + job.steps if job.steps else job.reached
        if end is End.IN_NATIVE_SAVE:
            last += -last % job.interval
        is_in_save = end in (End.IN_NATIVE_SAVE, End.IN_LAST_SAVE)
        if is_in_save and job.rank == 0:
            self._halt_before_commit(last, job.is_async and end is End.IN_NATIVE_SAVE)
        for step in itertools.count(first + 1):
            if step > last and end is not End.SIGTERM:
                break
            if step == last and end is End.SIGTERM and job.rank >= job.victim:
                os.kill(os.getpid(), signal.SIGTERM)
            if end is End.SIGTERM or (end is not End.FINISH and not job.schedule):
                time.sleep(_STEP_SECONDS)
            trainer.train(step)
            self.record("trained", step)
            trainer.save(step, step == last and end in (End.FINISH, End.IN_LAST_SAVE))
        self._has_returned.set()
        if end is End.FINISH:
            trainer.close()
        elif job.rank == 0 and not is_in_save:
            self._halt()
        else:
            threading.Event().wait()

    def _halt_before_commit(self, step: int, is_in_background: bool) -> None:
        """Both frameworks commit a step by renaming something, on rank 0."""
        target = re.compile(rf"{re.escape(self._job.native)}/({step}|step-{step}/\.metadata)")

        def on_event(event: str, arguments: Any) -> None:
            if event == "os.rename" and target.fullmatch(str(arguments[1])):
                if is_in_background:
                    self._has_returned.wait()
                self._halt()

        sys.addaudithook(on_event)

    def _halt(self) -> None:
        """Lets the saves arrive, so that the verdict knows which steps must survive."""
        from tierkeep import UnavailableError

        for save in self._saves[-1:]:
            save.wait("peer" if self._job.nodes > 1 else "ram")
        for save in self._saves:
            with contextlib.suppress(UnavailableError):  # A tier may skip to a newer step.
                if save.is_due_for_object or save.is_due_for_disk:
                    save.wait("object" if save.is_due_for_object else "disk")
            tiers = [tier for tier in TIERS if getattr(save.progress(), tier)]
            self.record("stored", [save.step, tiers])
        self.record("halted", True)
        threading.Event().wait()


def main() -> None:
    job = SimpleNamespace(**json.loads(sys.argv[1]))
    loop = Loop(job)
    if job.is_attached:
        loop.attach()
    loop.train(importlib.import_module(job.script).trainer(job))
