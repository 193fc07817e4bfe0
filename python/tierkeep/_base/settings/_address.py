"""A run's directory and bucket. The core parses them."""

from __future__ import annotations

import logging
import os
import re
import sys
from collections.abc import Callable, Mapping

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
