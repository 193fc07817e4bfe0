"""`make test-changed`: runs the tests for the files that differ from a commit.

It first prints what it has chosen and what it leaves out. selection.toml decides which tests belong
to which files.
"""

import argparse
import json
import os
import subprocess
import sys
import textwrap
from pathlib import Path, PurePosixPath

import selection
import stages
from selection import Selection

#: For pytest's option `--selection`.
TIERS_OF_FILES = Path("build/selection.json")
RUST_STAGES = ("test-rust", "slow-rust", "hosted-rust", "system-rust")
CI_STAGES = (*RUST_STAGES, "types", "docs")
ROOT_STAGES = {"system-rust", "test-slurm"}
SHOWN_FILES = 8


def git(*arguments: str) -> list[str]:
    done = subprocess.run(["git", *arguments], capture_output=True, text=True, check=True)
    return done.stdout.split("\0")[:-1]


def changed_files(base: str) -> list[str]:
    """Includes uncommitted, new and deleted files, and both names of a renamed one."""
    try:
        new = git("ls-files", "-z", "--others", "--exclude-standard")
    except (OSError, subprocess.CalledProcessError):
        sys.exit(
            "error: `make test-changed` needs git, and a clone of the repository\n"
            "hint: run `make test` and `make test-slow`, which need neither"
        )
    try:
        commit = ["--end-of-options", f"{base}^{{commit}}", "--"]
        return sorted({*new, *git("diff", "-z", "--name-only", "--no-renames", *commit)})
    except subprocess.CalledProcessError:
        sys.exit(f"error: git knows no commit {base}\nhint: name one, as in SINCE=main")


def needs_system(chosen: Selection, suite: dict[str, str]) -> bool:
    return bool(chosen.stages & ROOT_STAGES) or any(
        "pytest.mark.system" in suite[path] for path in chosen.python
    )


def groups(chosen: Selection, *, has_system: bool) -> list[str]:
    """The arguments for `stages.main`."""
    wanted = chosen.stages | ({"slow-rust"} if chosen.rust else set())
    wanted -= set() if has_system else ROOT_STAGES
    rust = [stage for stage in RUST_STAGES if stage in wanted]
    python = ["selected-python"] if chosen.quick | chosen.python else []
    tests = [python, rust, sorted(wanted - set(rust))]
    if not any(tests):
        return ["lint"]
    # Some Python tests of the system tier use the Rust tests' programs.
    build = "compile" if rust or has_system else "extension"
    setup = "system-tools" if has_system else "setup"
    return ["lint", f"{build}+{setup}", "develop", "+".join(map(",".join, filter(None, tests)))]


def _some(paths: list[str]) -> str:
    more = f" and {len(paths) - SHOWN_FILES} more" if len(paths) > SHOWN_FILES else ""
    return ", ".join(paths[:SHOWN_FILES]) + more


def _by_folder(paths: set[str], tests: set[str]) -> str:
    """Names a folder in place of all its files."""
    words = []
    for folder in sorted({PurePosixPath(path).parent for path in paths}):
        of_folder = {path for path in tests if PurePosixPath(path).parent == folder}
        names = sorted(PurePosixPath(path).stem[5:] for path in of_folder & paths)
        words.append(f"{folder}/" + ("" if of_folder <= paths else f" ({', '.join(names)})"))
    return ", ".join(words)


def summary(chosen: Selection, tests: set[str], *, is_root: bool) -> str:
    included = sorted(chosen.stages)
    others = [stage for stage in CI_STAGES if stage not in included]
    parts = "" if "slow-rust" in included else " ".join(sorted(chosen.rust))
    lines = {
        "Chosen, stages": ", ".join(["lint", *included]),
        "Chosen, slow Rust tests": parts,
        "Chosen, Python tests of all tiers": _by_folder(chosen.python, tests),
        "Chosen, quick Python tests": _by_folder(chosen.quick, tests),
        "Left out, stages": ", ".join(
            f"the rest of {stage}" if stage == "slow-rust" and parts else stage for stage in others
        ),
        "Left out, Python tests": _by_folder(tests - chosen.python - chosen.quick, tests),
        "Left out, slow and system Python tests": _by_folder(chosen.quick, tests),
        "Left out, even if chosen": "long tests" + ("" if is_root else ", and all that need root"),
    }
    return "\n".join(
        textwrap.fill(f"{name}: {text}", 100, subsequent_indent="    ", break_on_hyphens=False)
        for name, text in lines.items()
        if text
    )


def main(base: str, *, only_prints: bool) -> int:
    changed = changed_files(base)
    if not changed:
        print(f"No file differs from {base}, so no test has run. To test commits, name an earlier")
        print("one, as in `make test-changed SINCE=HEAD~1`.")
        return 0
    suite, is_root = selection.read_suite(Path()), os.geteuid() == 0
    tests = set(filter(selection.is_test, suite))
    chosen = selection.select(changed, selection.read_areas(), suite)
    print(f"Files that differ from {base}: {_some(changed)}")
    if chosen.unknown:
        print(f"Any test may depend on {_some(chosen.unknown)}, so all are chosen.")
        print("New files count too, unless .gitignore or .git/info/exclude lists them.")
        chosen = Selection(chosen.stages | set(CI_STAGES), python=tests)
    print(summary(chosen, tests, is_root=is_root), flush=True)
    if only_prints:
        return 0

    has_system = is_root and needs_system(chosen, suite)
    if has_system:
        os.environ["TIERKEEP_LAB"] = "require"  # As in `make test-system`.
    tiers = ["default", "slow", *["system"] * has_system]
    of_files = dict.fromkeys(chosen.quick, tiers[:1]) | dict.fromkeys(chosen.python, tiers)
    TIERS_OF_FILES.parent.mkdir(exist_ok=True)
    TIERS_OF_FILES.write_text(
        json.dumps({selection.TESTS + path: own for path, own in of_files.items()})
    )
    variables = [] if "slow-rust" in chosen.stages else [f"SLOW_PART={' '.join(chosen.rust)}"]
    code = stages.main(groups(chosen, has_system=has_system), variables)
    left = f"{len(tests - chosen.python)} of {len(tests)} Python test files were not chosen in full"
    tiers_left = "long" if is_root else "long or system"
    print(f"\n{'FAILED' if code else 'Passed'}. No {tiers_left} test ran, and {left}.")
    print("The first lines list what was left out.")
    return code


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("base", help="the commit to compare with")
    parser.add_argument("--list", action="store_true", help="only print the choice")
    options = parser.parse_args()
    sys.exit(main(options.base, only_prints=options.list))
