"""Builds the `tierkeep` command of the first release from git's history, and prints its path.

    python python/tests/labs/lab_release.py

It is built once, into `build/`, without optimisation: `test_lab_upgrade.py` moves few bytes.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

#: Release 0.1.
COMMIT = "68090fc3c6e1149ef7c6aabe4adb2c5ddfd8e8f1"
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


def build(command: Path) -> None:
    source = command.with_name("source")
    extract(COMMIT, source)
    print("building the first release: some minutes, once", file=sys.stderr)
    subprocess.run(
        ["cargo", "build", "--locked", "--package", "tierkeep-agent", "--target-dir", "target"],
        cwd=source,
        env={**os.environ, **CHEAPEST},
        check=True,
    )
    (source / "target" / "debug" / "tierkeep").rename(command)
    shutil.rmtree(source)


def main() -> None:
    command = ROOT / "build" / f"release-{COMMIT[:7]}" / "tierkeep"
    if not command.exists():
        build(command)
    print(command)


if __name__ == "__main__":
    main()
