"""Runs the trainers' own tests of saving and resuming, with tierkeep in place of their files.

    python python/tests/labs/hosts/run.py [HOST or HOST==VERSION ...]

Each version gets an environment in build/hosts, on top of the one that runs this. A test that
fails runs again without tierkeep, to tell whose fault it is. Tests that `table.py` leaves out run
too: one that passes is an error in the table. Prints the counts, and ends with 1 if a test fails
only with tierkeep.
"""

import fnmatch
import json
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from collections import Counter
from pathlib import Path

from sources import fetched
from table import HOSTS

HERE = Path(__file__).parent
TESTS = HERE.parents[1]
BUILD = TESTS.parents[1] / "build" / "hosts"

OUTCOMES = ("passed", "skipped", "fails anyway", "left out", "failed")


def environment(host, version):
    """The interpreter of an environment with this version, and all that this one has."""
    folder = BUILD / f"{host.package}-{version}" / "venv"
    python = folder / "bin" / "python"
    wanted = [f"{host.package}=={version}", *host.needs]
    if not (folder / "done").exists() or (folder / "done").read_text().split() != wanted:
        venv.create(folder, symlinks=True)
        packages = sysconfig.get_path("purelib", vars={"base": str(folder)})
        Path(packages, "base.pth").write_text(sysconfig.get_path("purelib"))
        install = [python, "-m", "pip", "install", "--quiet", "--no-warn-conflicts"]
        subprocess.run([*install, *wanted], env={**os.environ, **host.variables}, check=True)
        (folder / "done").write_text("\n".join(wanted))
    return python


def outcomes(host, python, root, tests, plugins, log):
    """Runs `tests` below `root`. Maps the id of each test to its outcome and the reason."""
    work = Path(tempfile.mkdtemp(prefix="tierkeep-hosts-"))
    ram = tempfile.mkdtemp(prefix="tierkeep-test-", dir="/dev/shm")
    paths = [HERE, HERE.parent, TESTS / "support", TESTS / "state", os.environ.get("PYTHONPATH")]
    env = {
        "PYTHONPATH": os.pathsep.join(str(path) for path in paths if path),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",  # The host may have replaced their packages.
        "HOSTS_REPORT": str(work / "report"),
        "TIERKEEP_RAM_DIR": ram,
        "TIERKEEP_AGENT": "off",
        "XLA_FLAGS": "--xla_force_host_platform_device_count=8",
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
        "TMPDIR": str(work),
        "DISTRIBUTED_TESTS_DEFAULT_TIMEOUT": "120",
        **host.variables,
    }
    options = [
        "-q",
        "--tb=short",
        "--color=no",
        "-c",
        os.devnull,
        f"--rootdir={root}",
        f"--confcutdir={root}",
    ]
    for plugin in ("no:cacheprovider", "report_plugin", *host.set_up, *plugins):
        options += ["-p", plugin]
    command = [python, "-m", "pytest", *options, *(f"{root}/{test}" for test in tests)]
    try:
        (work / "report").touch()
        with open(log, "w") as file:
            done = subprocess.run(command, env=os.environ | env, cwd=work, stdout=file, stderr=file)
        results = {}
        for test, outcome, why in map(json.loads, (work / "report").read_text().splitlines()):
            if results.get(test, ("passed",))[0] == "passed":
                results[test] = (outcome, why)
        if done.returncode not in (0, 1):
            results["pytest"] = ("broken", f"it ended with {done.returncode}: see {log}")
        return results
    finally:
        shutil.rmtree(work, ignore_errors=True)
        shutil.rmtree(ram, ignore_errors=True)


def judged(name, version):
    """The version of the tests, and a map from each test to one of OUTCOMES and the reason."""
    host = HOSTS[name]
    python, folder = environment(host, version), BUILD / f"{host.package}-{version}"
    root, of = TESTS, "ours"
    if host.source is not None:
        root = folder / "source"
        of = fetched(host.source, host.package, version, root)
    results = outcomes(host, python, root, host.tests, host.plugins, folder / f"{name}.log")
    for test, (outcome, _) in results.items():
        reasons = (why for why, tests in host.left_out.items() if matches(test, tests))
        if outcome != "skipped" and (reason := next(reasons, None)):
            is_wrong = outcome == "passed"
            results[test] = (
                ("broken", "passes, but is left out") if is_wrong else ("left out", reason)
            )
    failed = [
        test for test, (outcome, _) in results.items() if outcome == "failed" and "::" in test
    ]
    if failed and host.plugins:
        plain = outcomes(host, python, root, failed, (), folder / f"{name}-without.log")
        for test in set(failed) & set(plain):
            if plain[test][0] == "failed":
                results[test] = ("fails anyway", plain[test][1])
    return of, {t: ("failed" if o == "broken" else o, why) for t, (o, why) in results.items()}


def matches(test, patterns):
    """Patterns name a function, or a class and a method, and may name parameters in brackets."""
    names = (test, test.partition("[")[0])
    globs = [f"*::{pattern}".replace("[", "[[]") for pattern in patterns]
    return any(fnmatch.fnmatchcase(name, glob) for name in names for glob in globs)


def main():
    rows, has_failed = [], False
    for requirement in sys.argv[1:] or HOSTS:
        name, _, requested = requirement.partition("==")
        if name not in HOSTS:
            sys.exit(f"error: there is no host {name}: choose from {', '.join(HOSTS)}")
        for version in [requested] if requested else HOSTS[name].versions:
            try:
                of, results = judged(name, version)
            except (OSError, subprocess.CalledProcessError) as error:
                of, results = "none", {"all": ("failed", f"could not be fetched: {error}")}
            for test, (outcome, why) in results.items():
                if outcome != "passed":
                    line = " ".join(why.split())[:200]
                    print(f"{name} {version}: {outcome}: {test}: {line}", flush=True)
            counts = Counter(outcome for outcome, _ in results.values())
            has_failed |= counts["failed"] > 0 or counts["passed"] == 0
            rows.append([f"{name} {version}", of, len(results), *(counts[o] for o in OUTCOMES)])
    for row in [["host", "tests", "run", *OUTCOMES], *rows]:
        print(f"{row[0]:26}", *(f"{column:>12}" for column in row[1:]))
    print(f"The logs are in {BUILD}")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
