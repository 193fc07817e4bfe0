"""Builds the `tierkeep` command of a release from git's history, and prints its path.

    python python/tests/labs/lab_release.py COMMIT

It is built once, into `build/`, without optimisation: `test_lab_upgrade.py` moves few bytes.
"""

from __future__ import annotations

import os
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


def build(commit: str, command: Path) -> None:
    source = command.with_name("source")
    extract(commit, source)
    print(f"building the release {commit}: some minutes, once", file=sys.stderr)
    subprocess.run(
        ["cargo", "build", "--locked", "--package", "tierkeep-agent", "--target-dir", "target"],
        cwd=source,
        env={**os.environ, **CHEAPEST},
        check=True,
    )
    (source / "target" / "debug" / "tierkeep").rename(command)
    shutil.rmtree(source)


def main(commit: str) -> None:
    command = ROOT / "build" / f"release-{commit}" / "tierkeep"
    if not command.exists():
        build(commit, command)
    print(command)


if __name__ == "__main__":
    main(*sys.argv[1:])
