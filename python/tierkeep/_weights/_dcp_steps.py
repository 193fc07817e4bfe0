"""Finds the steps that DCP itself wrote to a run's folder before the job switched to tierkeep."""

from __future__ import annotations

import functools
import logging
import os
from collections.abc import Mapping

from tierkeep._base.settings._names import place
from tierkeep._tierkeep import folder_of, is_url, parse_path
from tierkeep._weights import _formats

logger = logging.getLogger("tierkeep")


def _local_folder(run: str) -> str | None:
    """None for a run in an object store."""
    return folder_of(run) if is_url(run) else parse_path(run)


def in_folder(run: str) -> dict[int, str]:
    """Maps the complete steps to the names of their directories."""
    folder = _local_folder(run)
    if folder is None:
        return {}
    try:
        steps = _numbered(os.listdir(folder))
    except OSError:  # Reading the run reports what is wrong with its folder.
        return {}
    return {step: name for name, step in steps.items() if is_step(f"{folder}/{name}")}


def is_step(path: str) -> bool:
    return _formats.tool_of(path) == _formats.DCP


def in_bucket(run: str, options: Mapping[str, str] | None) -> dict[int, str]:
    """As `in_folder`, through the driver of fsspec that DCP uses. Empty if the run has `options`,
    because the driver does not know them, and would ask another store.
    """
    return {} if options or _local_folder(run) is not None else _list_bucket(run)


@functools.cache
def _list_bucket(url: str) -> dict[int, str]:
    try:
        from fsspec.core import url_to_fs

        files, root = url_to_fs(url, use_listings_cache=False)
        paths = files.ls(root, detail=False)
        steps = _numbered([os.path.basename(path.rstrip("/")) for path in paths])
        return {
            step: name for name, step in steps.items() if files.exists(f"{root}/{name}/.metadata")
        }
    except (ImportError, FileNotFoundError):
        return {}
    except Exception as error:  # Each driver has its own errors, and its own credentials.
        logger.warning(
            "fsspec could not list %s (%s). If the job saved steps there before it used tierkeep, "
            "they are skipped: check the credentials of fsspec's driver",
            *(url, error),
        )
        return {}


def _numbered(names: list[str]) -> dict[str, int]:
    steps = {name: place(f"run/{name}").step for name in sorted(names)}
    return {name: step for name, step in steps.items() if step is not None}
