"""The modules that `tierkeep run` imports by name in the command's training processes.

The command may be of another release than the job's environment, so these names never change.
"""

from __future__ import annotations

import importlib
import sys
from types import ModuleType
from typing import Any

from tierkeep._job import launcher

#: Each name, the module that has the code, and the one function that the command calls.
_ENTRY_POINTS = (
    ("_attach.transformers", "transformers._attach", "train"),
    ("_attach.lightning", "lightning._attach", "train"),
    ("_managers.orbax.v0", "orbax._attach.v0", "construct"),
    ("_managers.orbax.v1", "orbax._attach.v1", "construct"),
    ("_managers.maxtext", "_maxtext", "patch"),
    ("_managers.megatron", "_megatron.trainer", "patch"),
    ("_managers.torchtitan", "_torchtitan", "patch"),
)


def _register(name: str, target: str, function: str) -> None:
    def call(*args: Any, **kwargs: Any) -> Any:
        return getattr(importlib.import_module(f"tierkeep.{target}"), function)(*args, **kwargs)

    module = ModuleType(f"tierkeep.{name}")
    setattr(module, function, call)
    sys.modules[module.__name__] = module


for _entry_point in _ENTRY_POINTS:
    _register(*_entry_point)
sys.modules[__name__] = launcher
