"""Builds the `tierkeep` command of a release from git's history, and prints its path.

    python python/tests/labs/lab_release.py COMMIT

It is built once, into `build/`, without optimisation: `test_lab_upgrade.py` moves few bytes.
`package` does the same for the Python package.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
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


@contextlib.contextmanager
def _built(commit: str, crate: str) -> Iterator[Path]:
    """Compiles a crate in a copy of the release's files. Yields that copy, and then deletes it."""
    source = _home(commit) / "source"
    extract(commit, source)
    print(f"building {crate} of the release {commit}: some minutes, once", file=sys.stderr)
    subprocess.run(
        ["cargo", "build", "--locked", "--package", crate, "--target-dir", "target"],
        cwd=source,
        env={**os.environ, **CHEAPEST, **EXTENSION_MODULE},
        check=True,
    )
    yield source
    shutil.rmtree(source)


def package(commit: str) -> Path:
    """A folder for `PYTHONPATH` with the release's Python package, as in its unpacked wheel."""
    folder = _home(commit) / "package"
    if not folder.exists():
        with _built(commit, "tierkeep-python") as source:
            unpacked = source / "package"
            for module in source.glob("python/*tierkeep*/__init__.py"):
                shutil.copytree(module.parent, unpacked / module.parent.name, dirs_exist_ok=True)
            extension = source / "target" / "debug" / "lib_tierkeep.so"
            extension.rename(unpacked / "tierkeep" / "_tierkeep.abi3.so")
            unpacked.rename(folder)
    return folder


def main(commit: str) -> None:
    command = _home(commit) / "tierkeep"
    if not command.exists():
        with _built(commit, "tierkeep-agent") as source:
            (source / "target" / "debug" / "tierkeep").rename(command)
    print(command)


if __name__ == "__main__":
    main(*sys.argv[1:])
