"""Brings all ranks to the same local folder, for a run that has a bucket and a disk.

The core looks and decides (`checkpointer/folder.rs`). This module passes its views between ranks.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from tierkeep._base.settings._address import places
from tierkeep._cluster.ranks.group import Group
from tierkeep._tierkeep import choose_folder, is_url, may_fall_back, view_folder
from tierkeep.errors import UnavailableError

logger = logging.getLogger("tierkeep")


class Folder:
    """`usual` is `<disk>/<last part of the URL>`, and `given` are the rank's settings. For any
    other run, `path` stays `usual`.
    """

    def __init__(self, usual: str, given: dict[str, Any]) -> None:
        self.path = usual
        #: Whether `path` can no longer change.
        self.is_final: bool = given["object"] in (None, usual)
        self._usual = usual
        self._given = given
        self._warning: str | None = None
        self._refusal: str | None = None

    def look(self, *, asks_agent: bool = True) -> str:
        """The folder that a start would choose now."""
        if not self.is_final:
            self._choose([self._view(asks_agent=asks_agent, claims=False)])
        return self.path

    def agree(self, group: Group, seconds: float) -> None:
        """Chooses with all ranks, and claims nothing. Rank 0's agent answers for all agents."""
        if not self.is_final:
            views = group.decide(
                lambda: self._view(asks_agent=group.rank == 0, claims=False), _distinct, seconds
            )
            self.is_final = self._choose(views)

    def claim(self, group: Group | None = None, seconds: float = 0) -> None:
        """Makes the final choice. Ranks that share neither a disk nor agents need `group`."""

        def view() -> str:
            return self._view(asks_agent=True, claims=True)

        if not self.is_final:
            self._choose(group.decide(view, _distinct, seconds) if group else [view()])
            self.is_final = True
        if self._warning and self._given["rank"] == 0:
            logger.warning("%s", self._warning)
        self._warning = None

    def check_resume(self, accept_older: bool | None) -> None:
        """Raises if the chosen folder lacks the newest step, and the job accepts no older one."""
        if self._refusal and not may_fall_back(accept_older):
            raise UnavailableError(self._refusal)

    def _view(self, *, asks_agent: bool, claims: bool) -> str:
        given = self._given if asks_agent else {**self._given, "agent": "off"}
        return view_folder(self._usual, given, claims)

    def _choose(self, views: list[str]) -> bool:
        choice = choose_folder(self._usual, self._given, views)
        self.path, is_final, self._warning, self._refusal = choice
        return is_final


def homes(run: str, options: Mapping[str, Any]) -> list[tuple[str, Mapping[str, str] | None]]:
    """Where a reader finds `run`, nearest first, each with its `storage_options`. `options` are
    those of the Checkpointer that has saved it.
    """
    storage = options.get("storage_options")
    usual, url = places(run, options.get("disk") if is_url(run) else None)
    if url in (None, usual):
        return [(run, storage)]
    given = {"object": url, "storage_options": storage, "ram_dir": options.get("ram_dir")}
    return [(Folder(usual, given).look(), None), (run, storage)]


def _distinct(views: list[str]) -> list[str]:
    return list(dict.fromkeys(views))
