"""Runs the trainers' own tests of saving and resuming, with tierkeep in place of their files.

    python python/tests/hosts/run.py [HOST or HOST==VERSION ...]

Each version gets an environment in build/hosts, on top of the one that runs this. The tests come
from the trainer's own package on PyPI, and are not in this repository. Tests that are left out run
too: one that passes is an error in the list. Prints a table, and ends with 1 if something failed.
"""

import fnmatch
import io
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
import urllib.parse
import urllib.request
import venv
from collections import Counter
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

HERE = Path(__file__).parent
BUILD = HERE.parents[2] / "build" / "hosts"


class Host(NamedTuple):
    package: str
    #: The newest first.
    versions: tuple[str, ...]
    #: A file beside this one, or else in the host's source package.
    tests: str
    #: The module beside this one that puts tierkeep in place.
    plugin: str | None = None
    needs: tuple[str, ...] = ()
    #: Maps patterns of tests that must fail to the reason.
    left_out: tuple[tuple[str, str], ...] = ()


HOSTS = {
    "torchtitan": Host("torchtitan", ("0.4.0",), "torchtitan_cases.py"),
    "accelerate": Host(
        "accelerate",
        ("1.16.0", "1.15.0"),
        "tests/test_state_checkpointing.py",
        plugin="accelerate_plugin",
        needs=("parameterized",),
        left_out=(
            ("*.test_rng_state_restored", "Keeper refuses to save before a model is prepared"),
        ),
    ),
    "orbax": Host(
        "orbax-checkpoint",
        ("0.12.13", "0.12.12"),
        "orbax_cases.py",
        left_out=(
            ("*.test_save_async", "it waits for files of TensorStore"),
            ("*.test_save_restore_pytree", "ours: without a target, arrays come to one device"),
            ("*.test_custom_checkpointables", "the same, and it loads outside tierkeep's context"),
        ),
    ),
}


def environment(host, version):
    """The interpreter of an environment with this version, and all that this one has."""
    folder = BUILD / f"{host.package}-{version}" / "venv"
    python = folder / "bin" / "python"
    if not (folder / "done").exists():
        venv.create(folder, clear=True, symlinks=True)
        packages = sysconfig.get_path("purelib", vars={"base": str(folder)})
        Path(packages, "base.pth").write_text(sysconfig.get_path("purelib"))
        install = [python, "-m", "pip", "install", "--quiet", "--no-warn-conflicts"]
        subprocess.run([*install, f"{host.package}=={version}", *host.needs], check=True)
        (folder / "done").touch()
    return python


def test_file(host, version):
    if (HERE / host.tests).exists():
        return HERE / host.tests
    file = BUILD / f"{host.package}-{version}" / Path(host.tests).name
    if not file.exists():
        index = f"{os.environ.get('PIP_INDEX_URL', 'https://pypi.org/simple')}/{host.package}/"
        links = urllib.request.urlopen(index).read().decode()
        link = re.search(rf'href="([^"]*-{re.escape(version)}\.tar\.gz)', links)[1]
        source = urllib.request.urlopen(urllib.parse.urljoin(index, link)).read()
        with tarfile.open(fileobj=io.BytesIO(source)) as archive:
            tests = archive.extractfile(f"{host.package}-{version}/{host.tests}")
            file.write_bytes(tests.read())
    return file


def outcomes(host, version):
    """Maps the name of each test to its outcome, and the reason for that."""
    python, file = environment(host, version), test_file(host, version)
    work = Path(tempfile.mkdtemp(prefix="tierkeep-hosts-"))
    ram = tempfile.mkdtemp(prefix="tierkeep-test-", dir="/dev/shm")
    paths = [HERE, HERE.parent, os.environ.get("PYTHONPATH")]
    env = {
        "PYTHONPATH": os.pathsep.join(str(path) for path in paths if path),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",  # The host may have replaced their packages.
        "TIERKEEP_RAM_DIR": ram,
        "TIERKEEP_AGENT": "off",
        "XLA_FLAGS": "--xla_force_host_platform_device_count=8",
        "TMPDIR": str(work),
    }
    plugin = ["-p", host.plugin] if host.plugin else []
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", f"--junitxml={work}/result.xml"]
    try:
        with open(BUILD / f"{host.package}-{version}" / "log", "w") as log:
            command = [python, "-m", "pytest", *options, *plugin, file]
            subprocess.run(command, env=os.environ | env, cwd=work, stdout=log, stderr=log)
        cases = ElementTree.parse(work / "result.xml").iter("testcase")
        return dict(judged(host, case) for case in cases)
    finally:
        shutil.rmtree(work, ignore_errors=True)
        shutil.rmtree(ram, ignore_errors=True)


def judged(host, case):
    name = f"{case.get('classname').rpartition('.')[2]}.{case.get('name')}"
    failure = next((part for part in case if part.tag in ("failure", "error")), None)
    reason = next((why for tests, why in host.left_out if fnmatch.fnmatchcase(name, tests)), None)
    if (skipped := case.find("skipped")) is not None:
        return name, ("skipped", skipped.get("message"))
    if failure is None:
        return name, ("passed", "") if reason is None else ("failed", "it passes, and is left out")
    return name, ("left out", reason) if reason else ("failed", failure.get("message")[:300])


def main():
    rows, failed = [], False
    for wish in sys.argv[1:] or HOSTS:
        name, _, wished = wish.partition("==")
        if name not in HOSTS:
            sys.exit(f"error: there is no host {name}: choose from {', '.join(HOSTS)}")
        for version in [wished] if wished else HOSTS[name].versions:
            results = outcomes(HOSTS[name], version)
            for test, (outcome, why) in results.items():
                if outcome != "passed":
                    print(f"{name} {version}: {outcome}: {test}: {why}", flush=True)
            counts = Counter(outcome for outcome, _ in results.values())
            failed |= counts["failed"] > 0 or counts["passed"] == 0
            columns = [counts[outcome] for outcome in ("passed", "skipped", "left out", "failed")]
            rows.append([f"{name} {version}", len(results), *columns])
    for row in [["host", "run", "passed", "skipped", "left out", "failed"], *rows]:
        print(f"{row[0]:20}", *(f"{column:>8}" for column in row[1:]))
    print(f"The logs are in {BUILD}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
