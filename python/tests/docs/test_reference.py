"""The reference pages cover the whole command and the public Python API."""

from __future__ import annotations

import re
import runpy
import subprocess

import pytest
from agents import COMMAND
from chart import ROOT

import tierkeep

DOCS = ROOT / "docs"


@pytest.mark.slow
def test_command_reference_matches_help() -> None:
    commands = runpy.run_path(str(DOCS / "site" / "command_reference.py"))["commands"]()
    names = {command.name for command in commands}
    for command in commands:
        arguments = [COMMAND, *command.name.split()[1:], "--help"]
        text = subprocess.run(arguments, capture_output=True, text=True, check=True).stdout
        assert f"Usage: {command.usage}" in text
        listed = text.partition("\nCommands:\n")[2].partition("\n\n")[0]
        for name in re.findall(r"^  ([a-z-]+)", listed, re.M):
            assert name == "help" or f"{command.name} {name}" in names
        options = [*command.options, *commands[0].options]
        flags = {option.usage.split()[0] for option in options if option.is_flag}
        assert flags == set(re.findall(r"^ {6}(--[a-z-]+)", text, re.M)), command.name
        for option in command.options:
            description = option.help.partition(" [default")[0].partition("\n")[0].rstrip(".")
            assert description in " ".join(text.split()), (command.name, option)


def test_python_reference_has_every_public_name() -> None:
    pages = "".join(
        (DOCS / "reference" / name).read_text() for name in ("python.md", "exceptions.md")
    )
    assert set(re.findall(r"^## tierkeep\.(\w+)", pages, re.M)) == set(tierkeep.__all__)
    members = {name for name in dir(tierkeep.Checkpointer) if not name.startswith("_")}
    assert set(re.findall(r"^### Checkpointer\.(\w+)", pages, re.M)) == members


def test_every_integration_has_a_reference_page() -> None:
    modules = {path.stem for path in (ROOT / "python" / "tierkeep").glob("[a-z]*")}
    pages = {path.stem for path in (DOCS / "reference" / "integrations").glob("*.md")}
    assert pages == modules - {"errors", "progress", "py"}


@pytest.mark.slow
def test_generated_references_are_current(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(DOCS / "site")
    pages = runpy.run_path(str(DOCS / "site" / "references.py"))["pages"]()
    stale = [path.name for path, text in pages.items() if path.read_text() != text]
    assert stale == [], "run `make references`"
