"""The interface to a framework's checkpoint manager."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod

from tierkeep._base.settings._address import run_key


class Manager(ABC):
    """What the run needs of a framework's manager."""

    #: Whether it keeps steps by a metric. A job does not resume a part of its state from those.
    keeps_best = False
    #: Whether the folder of a native step is of use without the files beside it.
    has_portable_steps = True
    #: Whether a native step has all that a resume needs, such as the optimizer.
    has_complete_steps = True

    def __init__(self, name: str, folder: str) -> None:
        self.name = name
        self.folder = run_key(folder)
        self.has_offered = False
        self.has_adapter = False
        #: The first step that it has saved after another manager had finished with the run.
        self.first_late_step: int | None = None

    @abstractmethod
    def newest_native(self) -> int | None:
        """The native step that the framework would resume from."""

    @abstractmethod
    def wait(self) -> None:
        """Waits for the native save that is under way."""

    @abstractmethod
    def native_steps(self) -> list[int]:
        """The native steps that can be resumed."""

    @abstractmethod
    def name_of(self, step: int) -> str:
        """The name of a native step's folder."""

    def reload(self) -> None:  # noqa: B027
        """Lists the native steps again, if the framework caches them. All ranks call this."""

    def make_folder(self, name: str) -> None:
        """Creates a folder inside the manager's local one, which the framework will not delete."""
        os.makedirs(os.path.join(self.folder, name), exist_ok=True)

    def handles_sigterm(self) -> bool:
        """Whether the framework listens for SIGTERM, and `is_preempted` reports it."""
        return False

    def is_preempted(self, step: int) -> bool:
        """Whether the framework's ranks have agreed to stop after `step`."""
        return False
