"""What `tierkeep run` or `tierkeep.attach` has asked of this process."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Any

from tierkeep._job import launcher

#: The process that has opened the run. An evaluator that it starts inherits the launcher's plan.
_OWNER = "_TIERKEEP_ATTACH_OWNER"


@dataclass(frozen=True, slots=True)
class Plan:
    #: The arguments of the Checkpointer.
    options: dict[str, Any]
    #: The folder of the manager to attach to. None: the one that saves first.
    folder: str | None = None

    @property
    def destination(self) -> str:
        return str(self.options["destination"])


_of_script: Plan | None = None


def set_by_script(plan: Plan) -> None:
    """The script's plan replaces the launcher's."""
    global _of_script
    _of_script = plan


def current() -> Plan | None:
    """None if this process leaves its managers as they are."""
    if _of_script is not None:
        return _of_script
    is_child = os.environ.get(_OWNER, str(os.getpid())) != str(os.getpid())
    if is_child or not launcher.is_launched() or launcher.has_trainer():
        return None
    return Plan(launcher.places())


def claim() -> None:
    """Keeps the children of this process from opening the run."""
    os.environ[_OWNER] = str(os.getpid())
