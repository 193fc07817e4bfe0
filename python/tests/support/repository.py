"""The folders of the repository that tests refer to."""

import os
import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
TESTS = ROOT / "python" / "tests"
SUPPORT = TESTS / "support"
LABS = TESTS / "labs"


def python_path(*more: str | Path) -> dict[str, str]:
    """The variable with which a new interpreter finds the helpers, the labs and `more`."""
    folders = [SUPPORT, LABS, *more, os.environ.get("PYTHONPATH")]
    return {"PYTHONPATH": os.pathsep.join(str(folder) for folder in folders if folder)}


def makefiles() -> str:
    """The text of the Makefile and of the files that it includes."""
    paths = [ROOT / "Makefile", *sorted((ROOT / "scripts" / "make").glob("*.mk"))]
    return "".join(path.read_text() for path in paths)


def last_release() -> str:
    """The commit of the last release."""
    (commit,) = re.findall(r"^LAST_RELEASE := (\w+)$", makefiles(), re.M)
    return str(commit)
