"""Runs a script in a forked process, stops it, and records its hook calls and its weights."""

from __future__ import annotations

import ast
import atexit
import ctypes
import functools
import hashlib
import json
import os
import random
import signal
import sys
from pathlib import Path
from typing import Any

import jax
import launching
import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

_request: dict[str, Any] = {}


def record(kind: str, value: str = "") -> None:
    with open(_request["records"], "a") as file:
        print(json.dumps([kind, value]), file=file)


def callback(base: type) -> Any:
    """A callback of a framework that records each of its hooks."""

    def hook(name: str) -> Any:
        return lambda *args, **more: record("call", f"callback.{name}")

    hooks = {name: hook(name) for name in dir(base) if name.startswith("on_")}
    return type("Recorder", (base,), hooks)()


def _with_recorded_methods(text: str) -> ast.Module:
    module = ast.parse(text)
    for owner in ast.walk(module):
        if not isinstance(owner, ast.ClassDef):
            continue
        for method in owner.body:
            if isinstance(method, ast.FunctionDef):
                call = ast.parse(f"_record('call', '{owner.name}.{method.name}')").body[0]
                method.body.insert(0, ast.increment_lineno(call, method.lineno - 1))
    return module


def _stop() -> None:
    record("stop")
    if _request["launcher"]:
        launching.terminate(_request["launcher"])
    signal.raise_signal(signal.SIGTERM)


def _watch_updates() -> None:
    updates = 0

    def count(*_: object) -> None:
        nonlocal updates
        updates += 1
        if updates == _request["stop_after_update"]:
            _stop()

    register_optimizer_step_post_hook(count)


def _watch_saves() -> None:
    """Each save waits for its tiers. Otherwise their speed would decide which steps they get."""
    import tierkeep

    assert Path(tierkeep.__file__).parents[1] == Path(_request["package"]), tierkeep.__file__
    original = tierkeep.Checkpointer.save

    @functools.wraps(original)
    def save(ckpt: tierkeep.Checkpointer, step: int, *args: Any, **more: Any) -> Any:
        saved = original(ckpt, step, *args, **more)
        ckpt.wait_all()
        if step == _request["stop_after_save"]:
            _stop()
        return saved

    tierkeep.Checkpointer.save = save


def _run_exit_handlers_of_c() -> None:
    """tierkeep sets a stopped trainer's exit code in one, which the fork server would skip."""
    libc = ctypes.PyDLL(None)
    libc.on_exit(libc._exit, None)  # Those of the preloaded frameworks would run after this one.
    atexit.register(setattr, os, "_exit", libc.exit)


def _digest(weights: Any) -> str:
    if isinstance(weights, torch.nn.Module):
        weights = weights.state_dict()
    leaves = [leaf.tolist() for leaf in jax.tree.leaves(weights)]
    assert leaves, "the program's expression gives no weights"
    return hashlib.sha256(repr(leaves).encode()).hexdigest()[:12]


def main() -> None:
    _request.update(json.loads(sys.argv[1]))
    script = Path(_request["script"])
    os.chdir(_request["folder"])
    sys.argv = [str(script), *_request["arguments"].split()]
    sys.path[:1] = [_request["imports"], _request["package"]]
    sys.stdout.reconfigure(line_buffering=True)  # A kill must not lose any output.
    for seed in (random.seed, np.random.seed, torch.manual_seed):
        seed(_request["seed"])
    if _request["launcher"]:
        launching.enter(_request["launcher"])
    _run_exit_handlers_of_c()
    _watch_updates()
    _watch_saves()

    names = vars(sys.modules["__main__"])
    names.update(__file__=str(script), _record=record)
    exec(_request["before"], names)
    module = _with_recorded_methods(script.read_text())
    exec(compile(module, script, "exec", dont_inherit=True), names)
    if _request["weights"]:
        record("weights", _digest(eval(_request["weights"], names)))
