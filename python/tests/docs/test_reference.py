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


def test_every_flag_is_on_a_reference_page() -> None:
    commands = runpy.run_path(str(DOCS / "site" / "command_reference.py"))["commands"]()
    page = (DOCS / "reference" / "command.md").read_text()
    sections = dict(re.findall(r"^## (.+?)\n(.*?)(?=^## |\Z)", page, re.M | re.S))
    keys = re.findall(r"^\| `(\w+)`", (DOCS / "reference" / "agent-settings.md").read_text(), re.M)
    for command in commands:
        listed = set(re.findall(r"`--([a-z-]+)", sections[command.name]))
        if command.name == "tierkeep agent":
            listed.update(key.replace("_", "-") for key in keys)
        assert {it.name for it in command.options if it.is_flag} <= listed, command.name


def test_links_replace_only_arguments_that_exist() -> None:
    commands = runpy.run_path(str(DOCS / "site" / "command_reference.py"))
    flags = {one.name: {it.name for it in one.options} for one in commands["commands"]()}
    for name, links in commands["ELSEWHERE"].items():
        assert set(" ".join(links.values()).split()) <= flags[name], name

    python = runpy.run_path(str(DOCS / "site" / "python_reference.py"))
    for name, links in python["ELSEWHERE"].items():
        definition = python["find"](name if "." in name else "tierkeep.Checkpointer")
        method = "__init__" if "." in name else name
        found = [it for it in python["methods"](definition) if it.name == method] or [definition]
        arguments = re.findall(r"^\**(\w+)", "\n".join(python["parameters"](found[0].args)), re.M)
        assert set(" ".join(links.values()).split()) <= set(arguments), name


@pytest.mark.slow
def test_generated_references_are_current(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(DOCS / "site")
    pages = runpy.run_path(str(DOCS / "site" / "references.py"))["pages"]()
    stale = [path.name for path, text in pages.items() if path.read_text() != text]
    assert stale == [], "run `make references`"
