"""Writes the generated part of the reference pages: `make references`."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import command_reference
import python_reference

FOLDER = Path(__file__).parents[1] / "reference"
MARKER = "<!-- Do not edit below this line: `make references` generates it from the source. -->"
GENERATORS = {
    "command.md": command_reference.markdown,
    "agent-settings.md": command_reference.agent_settings,
    "python.md": python_reference.api,
    "exceptions.md": python_reference.exceptions,
    **{
        f"integrations/{module}.md": partial(python_reference.integration, module)
        for module in python_reference.INTEGRATIONS
    },
}


def pages() -> dict[Path, str]:
    """The text that each page should have. Its introduction, above the marker, stays as it is."""
    texts = {}
    for name, generate in GENERATORS.items():
        introduction, _ = (FOLDER / name).read_text().split(MARKER)
        texts[FOLDER / name] = f"{introduction}{MARKER}\n\n{generate()}\n"
    return texts


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text)
