"""Runs the tests of a release, taken from git, against the build that is installed.

    python python/tests/labs/released.py COMMIT [test_FILE.py ...] [ARGUMENTS FOR PYTEST]

These are its tests of one machine and of the trainers' adapters. In that run, this file is also a
pytest plugin, which expects the tests in `DIFFERENCES` to fail.
"""

from __future__ import annotations

import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from lab_release import ROOT, extract

#: Tests of the last release that fail on purpose, by the beginning of their name. A program whose
#: result was right must keep working, so that is never a reason. Empty this at each release.
DIFFERENCES: dict[str, str] = {}

#: These check the release's repository and test tools, and not the installed package.
OF_THE_REPOSITORY = {
    "test_docs",
    "test_first_commands",
    "test_fork_server",
    "test_reference",
    "test_release",
    "test_tiers",
}
#: These call or replace private code throughout.
OF_PRIVATE_CODE = {
    "test_cuda", "test_cuda_simulated", "test_fuzz_weights", "test_jax_devices", "test_job_name",
    "test_launchers", "test_restart_costs", "test_shard_sums", "test_stager",
}  # fmt: skip


def pytest_itemcollected(item: pytest.Item) -> None:
    for test, reason in DIFFERENCES.items():
        if item.name.startswith(test):
            # A generated test meets its difference only with some seeds.
            item.add_marker(pytest.mark.xfail(reason=reason, strict="_random_" not in test))


def public_files(tests: Path) -> list[str]:
    tier_of_file = runpy.run_path(str(next(tests.rglob("tiers.py"))))["tier_of_file"]
    files = {file.stem: file.relative_to(tests) for file in tests.rglob("test_*.py")}
    names = {
        name for name, file in files.items() if tier_of_file(tests / file) in ("default", "slow")
    }
    names = names - OF_THE_REPOSITORY - OF_PRIVATE_CODE
    return [str(files[name]) for name in sorted(names)]


def main(commit: str, *arguments: str) -> int:
    source = ROOT / "build" / "released"
    shutil.rmtree(source, ignore_errors=True)
    extract(commit, source)
    tests = source / "python" / "tests"
    labs = tests / "labs"
    for name in ("released.py", "lab_release.py"):
        shutil.copy(Path(__file__).with_name(name), labs)
    has_files = any(word.partition("::")[0].endswith(".py") for word in arguments)
    command = [sys.executable, "-m", "pytest", "-p", "released", "-m", "not system and not long"]
    command += [*arguments, *([] if has_files else public_files(tests))]
    return subprocess.call(command, cwd=tests, env=os.environ | {"PYTHONPATH": str(labs)})


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
