"""A script with its starts, and how its text is taken from the files of a release."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

_RUNNABLE_BLOCK = re.compile(r"<!-- run by .* -->\n+```python\n((?s:.*?))^```", re.M)


@dataclasses.dataclass(frozen=True)
class Start:
    arguments: str = ""
    #: SIGTERM arrives after so many steps of a PyTorch optimizer, or after the save of this step.
    stop_after_update: int | None = None
    stop_after_save: int | None = None
    #: Only the bucket is left from earlier starts.
    is_new_machine: bool = False


@dataclasses.dataclass(frozen=True)
class Program:
    """In its strings, `$PWD` is the folder that it runs in."""

    #: An example or a page of the release, or the bare name of a file in `scripts`.
    file: str
    starts: Sequence[Start]
    #: The addresses of its runs.
    runs: Sequence[str] = ("ckpt/demo",)
    #: The arguments of `tierkeep run`, if that starts it.
    launcher: str | None = None
    variables: Mapping[str, str] = dataclasses.field(default_factory=dict)
    #: Defines what the script assumes.
    before: str = ""
    #: Replacements in its text. Each must apply.
    edits: Mapping[str, str] = dataclasses.field(default_factory=dict)
    #: An expression for the final weights, unless the script prints them.
    weights: str | None = None

    def path(self, tree: Path) -> Path:
        own = Path(__file__).with_name("scripts") / self.file
        return own if own.exists() else tree / self.file

    def text(self, tree: Path) -> str:
        text = script_in(self.path(tree))
        for old, new in self.edits.items():
            if old not in text:
                raise ValueError(f"{self.file} has no {old!r}: update its edits in programs.py")
            text = text.replace(old, new)
        return text


def script_in(file: Path) -> str:
    """The script of a page consists of all its Python blocks that a test runs."""
    text = file.read_text()
    return "".join(_RUNNABLE_BLOCK.findall(text)) if file.suffix == ".md" else text


def files_with_scripts(tree: Path) -> list[str]:
    patterns = ("README.md", "docs/start/*.md", "docs/guides/*.md", "examples/**/*.py")
    files = [file for pattern in patterns for file in tree.glob(pattern)]
    return sorted(str(file.relative_to(tree)) for file in files if script_in(file))
