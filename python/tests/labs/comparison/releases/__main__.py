"""Runs the last release's examples and guides on it and on this build, and compares them."""

from __future__ import annotations

import argparse
import importlib.util
import os
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path

import lab_release
from repository import ROOT, last_release

from comparison.releases import cache, verdict
from comparison.releases.intended import INTENDED
from comparison.releases.programs import NOT_COVERED, PROGRAMS, forgotten
from comparison.releases.starts import Observation

INSTALLED = Path(importlib.util.find_spec("tierkeep").origin).parents[1]
OBSERVATIONS = ROOT / "build" / "observations"


def show_errors(starts: Sequence[Observation]) -> None:
    for number, start in enumerate(starts, 1):
        print(textwrap.indent(start.errors[-1500:].strip(), f"    stderr {number}: "))


def compare(name: str, release: str, tree: Path, fresh: bool) -> bool:
    """Prints the differences of one program. Returns whether they are the intended ones."""
    program = PROGRAMS[name]
    package = lab_release.package(release)
    released = cache.observe(program, tree, package, OBSERVATIONS / release / name, fresh=fresh)
    old = [start.facts for start in released]
    if flaw := verdict.flaw(old):
        print(f"{name}: FAILED on the release itself: {flaw}")
        show_errors(released)
        return False
    current = cache.observe(program, tree, INSTALLED, OBSERVATIONS / "current" / name, fresh=fresh)
    new = [start.facts for start in current]
    intended = INTENDED.get(name, {})
    failures = verdict.failures(verdict.differences(old, new), intended)
    print(f"{name}: {'FAILED' if failures else 'ok'}")
    for reason in dict.fromkeys(intended.values()):
        print(f"    intended: {reason}")
    for line in failures:
        print(f"    {line}")
    if verdict.flaw(new):
        show_errors(current)
    return not failures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="*", help="default: all that the release has")
    parser.add_argument("--fresh", action="store_true", help="ignore the stored observations")
    args = parser.parse_intermixed_args()
    sys.stdout.reconfigure(line_buffering=True)
    os.umask(0o002)
    for variable in list(os.environ):
        if variable.startswith("TIERKEEP_"):
            del os.environ[variable]

    release = last_release()
    tree = lab_release.tree(release)
    available = [name for name, program in PROGRAMS.items() if program.path(tree).exists()]
    if unknown := {*args.programs, *INTENDED} - set(available):
        parser.error(f"no program {min(unknown)} in {release}: it has {', '.join(available)}")
    names = args.programs or available
    print(f"differences are shown as: {release} -> this build")
    failed = [name for name in names if not compare(name, release, tree, args.fresh)]
    print(f"{len(names) - len(failed)} programs passed, {len(failed)} failed", *failed)
    if not args.programs:
        for name in sorted(PROGRAMS.keys() - set(available)):
            print(f"not covered: {PROGRAMS[name].file}: the release does not have it")
        for pattern, reason in NOT_COVERED.items():
            print(f"not covered: {pattern}: {reason}")
        for file in forgotten(tree):
            print(f"FAILED: {file} is not compared: give it a program or a reason in programs.py")
            failed.append(file)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
