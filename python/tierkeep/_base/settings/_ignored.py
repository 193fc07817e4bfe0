"""Warns of the settings of `Checkpointer` that have no effect under an adapter, and of the flags
of `tierkeep run` that a script replaces.

Each table maps settings to the reason. `test_adapter_settings.py` checks that all other
settings have an effect.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from tierkeep._base.settings._checks import setting
from tierkeep._base.settings._retention import Default
from tierkeep._base.settings._table import SCHEDULE, having

logger = logging.getLogger("tierkeep")

#: For an adapter that only stores what its framework saves.
STORAGE = {
    **dict.fromkeys(having(SCHEDULE), "the framework decides when to save"),
    "stop_signals": "the framework decides when to stop",
    "init_from": "the framework loads the first weights",
}
METRICS = {"keep_best": "its saves have no metrics. Let the framework keep the best, or pin them"}
OVERLAP = {"capture": "the framework may change the tensors right after a save"}
SKIPS = {"busy": "the framework waits for each save, so none is skipped"}
MODEL = {"publish": "its checkpoints have no entry `model`. Use `tierkeep export`"}


def warn(adapter: str, rank: int, options: Mapping[str, Any], ignored: Mapping[str, str]) -> None:
    """Warns, on rank 0, of each of the `ignored` settings that is in `options` or a variable."""
    for name, why in ignored.items() if rank == 0 else ():
        if setting(name, options.get(name), "") not in ("", "now", "wait"):
            logger.warning("%s has no effect with %s: %s", name, adapter, why)


def warn_of_flags(flags: Mapping[str, str], arguments: Mapping[str, Any], has_disk: bool) -> None:
    """Warns of each flag of `tierkeep run` that an argument of `Checkpointer` replaces. `flags` has
    their values by the name of the setting.
    """
    for name, value in flags.items():
        if name == "disk":
            if not has_disk:
                logger.warning(
                    "--disk %s has no effect, because the script creates its own Checkpointer: "
                    "pass disk= to that",
                    value,
                )
            continue
        names = [name]
        if not has_disk and name in ("keep_last", "keep_every"):
            names.insert(0, f"object_{name}")
        given = (it for it in names if not isinstance(arguments.get(it), Default | None))
        winner = next(given, None)
        if winner is not None and not _is_same(arguments[winner], value):
            logger.warning(
                "--%s %s has no effect, because the script passes %s=%r: remove that argument to "
                "use the flag",
                *(name.replace("_", "-"), value, winner, arguments[winner]),
            )


def _is_same(argument: object, flag: str) -> bool:
    return str(argument).removesuffix(".0") == flag
