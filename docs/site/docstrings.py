"""A Griffe extension for docstrings that describe several arguments in one entry."""

from __future__ import annotations

import re
from typing import Any

import griffe

#: As in `rank, world_size: ...` below `Args:`, with its continuation lines.
SHARED = re.compile(r"^    (\w+)((?:, \w+)+):(.*(?:\n {8}.*)*)", re.M)


class SplitSharedArguments(griffe.Extension):
    """Gives each of these arguments an entry, as the Google style requires."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.docstring:
            obj.docstring.value = SHARED.sub(split, obj.docstring.value)


def split(entry: re.Match[str]) -> str:
    first, others, text = entry.groups()
    references = [f"\n    {name}: see `{first}`." for name in others.split(", ")[1:]]
    return f"    {first}:{text}{''.join(references)}"
