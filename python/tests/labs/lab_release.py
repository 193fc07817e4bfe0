"""The files, the Python package and the command of a release, from git's history.

The package is built once, into `build/`, without optimisation: its users move few bytes.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CHEAPEST = {
    "CARGO_PROFILE_DEV_OPT_LEVEL": "0",
    "CARGO_PROFILE_DEV_DEBUG": "false",
    "CARGO_PROFILE_DEV_DEBUG_ASSERTIONS": "false",
    "CARGO_PROFILE_DEV_OVERFLOW_CHECKS": "false",
    "CARGO_INCREMENTAL": "0",
}
EXTENSION_MODULE = {"PYO3_NO_PYTHON": "1", "PYO3_BUILD_EXTENSION_MODULE": "1"}


def extract(commit: str, source: Path) -> None:
    """Writes the files of a commit into the folder `source`."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode != 0:
        sys.exit(
            f"error: git has no commit {commit[:7]} here: {archive.stderr.decode().strip()}\n"
            "hint: a shallow clone gets it with `git fetch --unshallow`"
        )
    source.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x"], cwd=source, input=archive.stdout, check=True)


def _home(commit: str) -> Path:
    return ROOT / "build" / f"release-{commit}"


def tree(commit: str) -> Path:
    """The folder with the files of a release."""
    folder = _home(commit) / "tree"
    if not folder.exists():
        extract(commit, folder.with_suffix(".part"))
        folder.with_suffix(".part").rename(folder)
    return folder


def package(commit: str) -> Path:
    """A folder for `PYTHONPATH` with the release's Python package, as in its unpacked wheel."""
    folder = _home(commit) / "package"
    if folder.exists():
        return folder
    source = _home(commit) / "source"
    extract(commit, source)
    print(f"building the release {commit}: some minutes, once", file=sys.stderr)
    subprocess.run(
        ["cargo", "build", "--locked", "--package", "tierkeep-python", "--target-dir", "target"],
        cwd=source,
        env={**os.environ, **CHEAPEST, **EXTENSION_MODULE},
        check=True,
    )
    unpacked = source / "package"
    for module in source.glob("python/*tierkeep*/__init__.py"):
        shutil.copytree(module.parent, unpacked / module.parent.name, dirs_exist_ok=True)
    extension = source / "target" / "debug" / "lib_tierkeep.so"
    extension.rename(unpacked / "tierkeep" / "_tierkeep.abi3.so")
    unpacked.rename(folder)
    shutil.rmtree(source)
    return folder


def command(commit: str) -> Path:
    """A script that runs the `tierkeep` command of that package."""
    launcher = Path(sys.executable).with_name("tierkeep")
    words = shlex.join(["env", f"PYTHONPATH={package(commit)}", str(launcher)])
    script = _home(commit) / "tierkeep"
    script.write_text(f'#!/bin/sh\nexec {words} "$@"\n')
    script.chmod(0o755)
    return script


if __name__ == "__main__":
    package(sys.argv[1])
