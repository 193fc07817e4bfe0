"""Runs inside a start: records what the script does, and interrupts it at the chosen point.

A point is a hook of the trainer, or an operation on a file in its folder. The records go to a file
that survives a wipe, as they would go to an experiment tracker.
"""

from __future__ import annotations

import hashlib
import importlib
import inspect
import json
import logging
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from safetensors.torch import load_file

from comparison.plan import Interruption

BATCH, EPOCHS = 4, 3
STEPS_PER_PAUSE = 4
_FROZEN_STEPS = 2
#: The trainers import these if they are installed, which would triple the cost of a start.
_UNUSED_PACKAGES = ("deepspeed", "gcsfs", "s3fs", "adlfs")
_FILE_EVENTS = {"open", "os.mkdir", "os.rename", "os.remove", "os.rmdir", "shutil.rmtree"}


class Probe:
    def __init__(self, request: dict[str, Any]) -> None:
        self.way, self.run, self.out = request["way"], request["run"], request["out"]
        self.seed, self.options = request["seed"], SimpleNamespace(**request["options"])
        self.also_saves = request["also_saves"]
        self._may_pause = request["may_pause"]
        self._own = Path(request["own"])
        self._planned, self._wrapper = Interruption(*request["interruption"]), request["wrapper"]
        self._records = os.open(request["records"], os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        self._thread = os.getpid(), threading.get_ident()
        self._step, self._point = -1, 0
        self._is_copying = False
        self._unfrozen_later: torch.nn.Module | None = None

    def network(self) -> torch.nn.Sequential:
        nn, options = torch.nn, self.options
        first = nn.Linear(4, 8).requires_grad_(not options.frozen)
        if options.hidden == "unfreezing":
            self._unfrozen_later = first.requires_grad_(False)
        return nn.Sequential(first, nn.Tanh(), nn.Dropout(options.dropout), nn.Linear(8, 1))

    def optimizer(self, params: Iterable[torch.Tensor]) -> torch.optim.Optimizer:
        kind = Wrapper if self.options.hidden == "inner" else torch.optim.AdamW
        return kind(params, lr=0.1)

    def record(self, kind: str, value: Any) -> None:
        os.write(self._records, f"{json.dumps([kind, value])}\n".encode())

    def log(self, step: int, metrics: Mapping[str, Any]) -> None:
        for name, value in metrics.items():
            self.record("result", [f"{name} at step {step}", repr(float(value))])

    def model(self, name: str, weights: Mapping[str, torch.Tensor]) -> None:
        self.record("result", [name, _digest(weights)])

    def own_file(self, name: str) -> Path:
        """A path for a file that the script itself writes. It survives a wipe."""
        path = self._own / name
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def back_up(self, checkpoint: str | Path, step: int) -> None:
        """Copies a trainer's checkpoint, which is a folder or a file, without interruption."""
        self._is_copying = True
        backup = self.own_file(f"backup-{step}")
        shutil.rmtree(backup, ignore_errors=True)
        if os.path.isdir(checkpoint):
            shutil.copytree(checkpoint, backup)
        else:
            shutil.copy(checkpoint, self.own_file(f"backup-{step}/model.ckpt"))
        self._is_copying = False

    def record_own_files(self) -> None:
        paths = sorted(self._own.rglob("*"))
        self.record("own files", {str(one.relative_to(self._own)): _content(one) for one in paths})

    def pauses(self) -> bool:
        """Called when a pause is due. Returns whether the callback is to stop the job."""
        if self._may_pause:
            self.record("paused", self._step)
        return self._may_pause

    def renamed(self, callback: type) -> Any:
        """An instance of `callback`, as if its author had given the seed's name to the class, and
        to its method `is_due`.
        """
        name = self.options.pause_name
        callback.__name__ = callback.__qualname__ = name.title().replace("_", "")
        setattr(callback, name, callback.is_due)
        for method in filter(inspect.isfunction, vars(callback).values()):
            names = (name if one == "is_due" else one for one in method.__code__.co_names)
            method.__code__ = method.__code__.replace(co_names=tuple(names))
        return callback(self)

    def trains(self, completed_steps: int) -> None:
        """Called in each forward pass of the training."""
        if completed_steps != self._step:
            self._step, self._point = completed_steps, 0
            self.record("step", completed_steps)
        if completed_steps == _FROZEN_STEPS and self._unfrozen_later is not None:
            self._unfrozen_later.requires_grad_(True)
        self.point("forward")

    def point(self, name: str) -> None:
        if self._is_copying or self._thread != (os.getpid(), threading.get_ident()):
            return
        planned, here = self._planned, (self._step, self._point)
        self._point += 1
        self.record("point", self._step)
        if planned.how == "none" or here < (planned.step, planned.point):
            return
        self._planned = planned._replace(how="none")
        self.record("interrupted", name)
        if planned.how == "exception":
            raise Exception("the planned interruption")
        number = signal.Signals[planned.how]
        # SIGKILL without a wipe is the kernel's answer to a lack of memory: the wrapper survives.
        if self._wrapper and (number == signal.SIGTERM or planned.wipes):
            os.kill(self._wrapper, number)
        # From another process, because a loader's workers obey their own trainer.
        subprocess.run(["sh", "-c", f"kill -{number:d} -{os.getpid()}"], start_new_session=True)

    def on_audit_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in _FILE_EVENTS and str(arguments[0]).startswith(self.out):
            self.point(f"{event} {(path := os.path.relpath(arguments[0], self.out))}")
            if event == "shutil.rmtree":
                self.record("deleted", path)

    def callback(self, base: type) -> Any:
        """A callback of a trainer, with a point in each hook."""
        names = (name for name in vars(base) if name.startswith("on_") and "checkpoint" not in name)
        hooks = {name: lambda *_, name=name, **__: self.point(name) for name in names}
        return type("Points", (base,), hooks)()


def _digest(weights: Mapping[str, torch.Tensor]) -> str:
    if not weights:
        return "empty"
    values = repr([(key, weights[key].tolist()) for key in sorted(weights)])
    return hashlib.sha256(values.encode()).hexdigest()[:12]


def _content(path: Path) -> str:
    """What is compared of a file. A trainer's other files contain paths and times."""
    if path.suffix == ".txt":
        return path.read_text()
    if path.suffix == ".safetensors":
        return _digest(load_file(path))
    if path.suffix == ".ckpt":
        return _digest(torch.load(path, weights_only=False)["state_dict"])
    if path.name == "optimizer.pt":
        moments = torch.load(path)["state"]
        rows = ((f"{at} {key}", one) for at in moments for key, one in moments[at].items())
        return _digest({name: one for name, one in rows if torch.is_tensor(one)})
    if path.name == "weights.pt" or path.match("epoch-*.pt"):
        return _digest(torch.load(path))
    return "present" if path.is_dir() or path.stat().st_size else "empty"


class Rows(torch.utils.data.Dataset[dict[str, torch.Tensor]]):
    """The labels are random, so the best evaluation may be at any step."""

    def __init__(self, count: int, is_noisy: bool = False) -> None:
        self.rows, self.is_noisy = torch.randn(count, 5), is_noisy

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        row = self.rows[index] + (0.1 * torch.rand(5) if self.is_noisy else 0)
        return {"x": row[:4], "labels": row[4:] + row[:1]}


class Wrapper(torch.optim.Optimizer):
    """Its `state_dict` lacks the moments, which are those of an inner optimizer."""

    def __init__(self, params: Iterable[torch.Tensor], lr: float) -> None:
        super().__init__(params, {"lr": lr})
        self.inner = torch.optim.AdamW(list(self.param_groups[0]["params"]))

    def step(self, closure: Any = None) -> Any:
        self.inner.param_groups[0]["lr"] = self.param_groups[0]["lr"]
        return self.inner.step(closure)


def _enter_environment(variables: dict[str, str]) -> None:
    """Does what a new interpreter would do with the variables that `tierkeep run` has set."""
    os.environ.update(variables)
    if "PYTHONPATH" in variables:
        sys.path[1:1] = variables["PYTHONPATH"].split(os.pathsep)
        sys.modules.pop("sitecustomize", None)
        importlib.import_module("sitecustomize")


def main() -> None:
    request = json.load(sys.stdin)
    os.setpgid(0, 0)
    for name in _UNUSED_PACKAGES:
        sys.modules.setdefault(name, None)
    os.chdir(os.path.dirname(request["out"]))
    _enter_environment(request["variables"])
    probe = Probe(request)
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: probe.record("warning", record.getMessage())
    logging.getLogger("tierkeep").addHandler(handler)
    script = importlib.import_module(f"comparison.{request['trainer']}_script")
    sys.addaudithook(probe.on_audit_event)
    torch.manual_seed(probe.seed)
    script.train(probe)
    assert probe.way != "plain" or "tierkeep" not in sys.modules, "this is no independent reference"
    probe.record_own_files()
    probe.record("finished", True)
