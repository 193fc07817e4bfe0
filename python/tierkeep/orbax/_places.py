"""Finds the run and the step for a directory of Orbax, and owns the small
file in it that names them.
"""

from __future__ import annotations

import json
import re
from typing import Any, NamedTuple

from etils import epath

from tierkeep._base.settings._address import is_url
from tierkeep.errors import InvalidError

_FILE = "tierkeep.json"
_FORMAT = 1

# What Orbax adds to the name of a directory until it is committed.
_TEMPORARY = ".orbax-checkpoint-tmp"
# `100`, and `step_00100` or whatever the step's prefix is.
_STEP = re.compile(r"(?:.*[-_.=])?([0-9]{1,18})")


class Place(NamedTuple):
    """The meaning of a directory that Orbax gives to a handler."""

    #: The directory that contains all steps.
    root: epath.Path
    #: The name that the step's directory has after the commit.
    name: str
    step: int
    #: The item in the step; `default` if the step has one item without a name.
    item: str
    #: How many levels `root` is above the directory.
    depth: int

    @property
    def run(self) -> str:
        """The run for the arrays, if the script has chosen none."""
        return str(self.root / "tierkeep" / self.item)

    @property
    def pins(self) -> epath.Path:
        """A directory with one file for each step that is pinned for Orbax. Each file has the name
        of the step's directory.
        """
        return self.root / "tierkeep" / f"{self.item}.pins"


def place(directory: epath.Path) -> Place:
    """`<root>/<step>/<item>` or `<root>/<step>`, committed or not."""
    name, parent = final(directory.name), final(directory.parent.name)
    if (step := number(parent)) is not None:
        return Place(directory.parent.parent, parent, step, name, 2)
    if (step := number(name)) is not None:
        return Place(directory.parent, name, step, "default", 1)
    raise InvalidError(
        f"{directory.parent / name} names no step: "
        "save to a path that ends in its number, as in /ckpt/gpt/100"
    )


def final(name: str) -> str:
    """The name that a directory has after the commit."""
    return name.split(_TEMPORARY)[0]


def number(name: str) -> int | None:
    """The step in a directory's name; None if there is none."""
    found = _STEP.fullmatch(name)
    return None if found is None else int(found[1])


class Reference(NamedTuple):
    """The content of the small file: where the arrays are."""

    run: str
    step: int
    attempt: int
    #: Maps the paths of typed random keys to their kinds. Their data is stored as plain arrays.
    keys: dict[str, str]


def write(directory: epath.Path, at: Place, reference: Reference) -> None:
    """Writes the small file. If the run is below the directory that contains all steps, the file
    has a relative path, so that everything can be moved together.
    """
    run, root = reference.run, f"{at.root}/"
    if run.startswith(root):
        run = "../" * at.depth + run.removeprefix(root)
    record = {"format": _FORMAT, **reference._replace(run=run)._asdict()}
    (directory / _FILE).write_text(json.dumps(record, indent=1) + "\n")


def read(directory: epath.Path) -> Reference | None:
    """The content of the small file; None if Orbax itself or another handler has saved the step."""
    path = directory / _FILE
    if not path.exists():
        return None
    try:
        record: dict[str, Any] = json.loads(path.read_text())
        newer = record.pop("format") != _FORMAT
        reference = None if newer else Reference(**record)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise InvalidError(f"{path} cannot be read: {error}") from error
    if reference is None:
        raise InvalidError(f"{path} is from a newer tierkeep: upgrade tierkeep")
    return reference._replace(run=_resolved(directory, reference.run))


def _resolved(directory: epath.Path, run: str) -> str:
    if is_url(run) or run.startswith("/"):
        return run
    while run.startswith("../"):
        directory, run = directory.parent, run.removeprefix("../")
    return str(directory / run)
