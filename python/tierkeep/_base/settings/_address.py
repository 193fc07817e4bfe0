"""A run's directory and bucket, and the settings that belong to each. The core parses them."""

from __future__ import annotations

import logging
import os
import re
import sys
from collections.abc import Callable, Mapping
from typing import Any

from tierkeep._base.settings._checks import size
from tierkeep._tierkeep import is_url as is_url
from tierkeep._tierkeep import parse_address, parse_local, parse_path
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

#: Ray runs its workers in these folders.
_RAY_SESSION = r"/session_\d{4}-[\d_-]+/(artifacts|runtime_resources)/"

#: Set in a rehearsal: replaces the result of `anywhere`, given that and `lists`.
redirect: Callable[[str, bool], str] | None = None


def absolute(path: str) -> str:
    """The same place after the script has changed its working directory. Keeps `..`, because a
    link may come before it.
    """
    path = parse_path(path)
    return path if is_url(path) or os.path.isabs(path) else os.path.join(os.getcwd(), path)


def run_key(run: str) -> str:
    """The same string for all paths that lead to one run."""
    return parse_address(run) if is_url(run) else os.path.realpath(parse_path(run))


def places(
    destination: str | os.PathLike[str], disk: str | os.PathLike[str] | None
) -> tuple[str, str | None]:
    """(where the run is for this node, the bucket's URL or None). The first is `<root>/<run>` of
    the disk tier; without a disk, it is the bucket's URL too.
    """
    path = parse_address(os.fsdecode(destination))
    if not is_url(path):
        if disk is not None:
            raise InvalidError(
                f"disk= is only for a bucket (s3://...), and {path} is a directory: leave disk= out"
            )
        if "ray" in sys.modules and re.search(_RAY_SESSION, absolute(path)):
            logger.warning(
                "%s is in a temporary folder of Ray, so the job will start at step 0 if it is "
                "submitted again: pass an absolute path outside it, or a bucket URL",
                absolute(path),
            )
        return path, None
    if disk is None:
        return path, path
    root = parse_local("disk=", os.fsdecode(disk))
    return os.path.join(root, os.path.basename(path)), path


_OF_DISK = ("disk_every", "disk_replicas")

_OF_BUCKET = (
    "object_every",
    "object_every_minutes",
    "object_keep_last",
    "object_keep_every",
    "object_keep_hours",
    "object_bytes_per_second_max",
    "object_compress",
)


def of_disk(place: tuple[str, str | None], arguments: Mapping[str, Any]) -> dict[str, object]:
    """The disk settings in `arguments`. Raises if there are some and the run has no disk. `place`
    is what `places` returned.
    """
    path, url = place
    for name in _OF_DISK:
        if path == url and arguments[name] is not None:
            raise InvalidError(
                f"{name}= is for checkpoints on disk, and this run saves from RAM only to {path}: "
                'name a directory on this node too, as in disk="/nvme"'
            )
    return {name: arguments[name] for name in _OF_DISK}


def bucket(
    place: tuple[str, str | None, Mapping[str, str] | None], arguments: Mapping[str, Any]
) -> dict[str, object]:
    """The bucket settings in `arguments`. Raises if there are some and the run has no bucket.
    `place` is (directory, URL, options).
    """
    path, url, options = place
    named = {name: arguments[name] for name in _OF_BUCKET}
    if (limit := named["object_bytes_per_second_max"]) is not None:
        named["object_bytes_per_second_max"] = size("object_bytes_per_second_max", limit)
    given = {"storage_options": options, **named}
    of_bucket = ", ".join(f"{name}=" for name, value in given.items() if value is not None)
    if url is None and of_bucket:
        raise InvalidError(f"{path} is a directory: leave out {of_bucket}, only for a bucket")
    return {"object": url, "storage_options": None if options is None else dict(options), **named}


def anywhere(
    destination: str | os.PathLike[str], options: Mapping[str, str] | None, lists: bool = False
) -> str:
    """The directory or bucket URL that `destination` names, to read from or, with `lists`, only
    to list its steps.
    """
    path = parse_address(os.fsdecode(destination))
    if options and not is_url(path):
        raise InvalidError(f"{path} is a directory: leave out storage_options=, only for a bucket")
    return redirect(path, lists) if redirect else path
