"""Decides which agent a Checkpointer uses."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal

from tierkeep._base.settings._checks import setting
from tierkeep._tierkeep import parse_boolean
from tierkeep.errors import InvalidError

AgentOption = str | os.PathLike[str] | Literal[False] | None


def explicit_setting(agent: AgentOption) -> str | None:
    """What the argument or the variable says: a socket, "off", "job", or nothing."""
    named = setting("agent", agent, None)
    if named is False or (isinstance(named, str) and parse_boolean(named) is False):
        return "off"
    return None if named is None else os.fspath(named)


def _is_pod_with_agent() -> bool:
    return "KUBERNETES_SERVICE_HOST" in os.environ and os.path.ismount("/run/tierkeep")


def _is_in_container(path: str) -> bool:
    """Whether `path` is on the root file system, and not on a volume."""
    real = Path(path).resolve()
    return not any(os.path.ismount(folder) for folder in (real, *real.parents[:-1]))


def requested(
    agent: AgentOption,
    ram_dir: str | os.PathLike[str] | None,
    ram_bytes_max: int | None,
    place: tuple[str, str | None],
) -> str | None:
    """The socket of the installed agent, "off" for none, or None to look for one.

    A script that gives a directory or a size for the RAM tier wants a RAM tier of its
    own, so it gets no installed agent.
    """
    named = explicit_setting(agent)
    if named in ("off", "job"):
        return "off"
    own = "ram_dir" if ram_dir is not None else "ram_bytes_max" if ram_bytes_max else None
    if own is None:
        return named
    if named is None:
        path, bucket = place
        if bucket is None and _is_pod_with_agent() and _is_in_container(path):
            raise InvalidError(
                f"{own}= turns this pod's agent off, so {path} would be saved into the container "
                f"and lost with it. Leave {own}= out, or save to a volume or a bucket"
            )
        return "off"
    raise InvalidError(
        f"{own}: with an agent ({named}), the agent's own settings decide this. "
        f"Leave {own}= out, or use no agent (agent=False)"
    )
