"""Which tests run in which tier, and on which worker."""

from __future__ import annotations

import ast
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import tiers
from repository import ROOT, SUPPORT, TESTS

#: Modules of the packages that only the system tier installs.
SYSTEM_PACKAGES = {
    "boto3", "botocore", "celpy", "flask", "kubernetes_validate", "moto", "playwright",
    "promql_parser", "twine",
}  # fmt: skip


def test_ci_runs_every_guarantee_test_except_the_long_chaos_test() -> None:
    named = set(re.findall(r"`(\w+)`", (ROOT / "core" / "GUARANTEES.md").read_text()))
    found, only_long = set(), set()
    for path in TESTS.rglob("test_*.py"):
        text = path.read_text()
        long_file = tiers.tier_of_file(path) == "long"
        for node in ast.parse(text).body:
            if isinstance(node, ast.FunctionDef) and {node.name, node.name[5:]} & named:
                found.add(node.name)
                if long_file or "pytest.mark.long" in map(ast.unparse, node.decorator_list):
                    only_long.add(node.name)
    assert len(found) > 30
    assert only_long == {"test_job_under_random_cluster_faults_ends_bit_for_bit"}


def test_sample_keeps_evenly_spaced_cases_and_the_long_tier_has_the_rest(suite: Path) -> None:
    head = "import pytest\n@pytest.mark.sample(2)\n@pytest.mark.parametrize('n', range(5))\n"
    (suite / "test_table.py").write_text(head + "def test_t(n): open('cases', 'a').write(str(n))")
    run_suite(suite)
    run_suite(suite, "--tier=long")
    assert (suite / "cases").read_text() == "02" + "134"


@pytest.mark.slow
def test_rootless_tests_import_no_package_that_only_system_tests_install() -> None:
    rootless = ("default", "slow")
    unread = [path for path in TESTS.rglob("test_*.py") if tiers.tier_of_file(path) in rootless]
    unread.append(TESTS / "conftest.py")
    seen = set(unread)
    files = {path.stem: path for path in (*TESTS.glob("*.py"), *TESTS.glob("*/*.py"))}
    while unread:
        path, modules = unread.pop(), set()
        for node in ast.parse(path.read_text()).body:
            if isinstance(node, ast.Import):
                modules |= {alias.name.partition(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                modules.add((node.module or "").partition(".")[0])
        assert not modules & SYSTEM_PACKAGES, path.name
        ours = {files[name] for name in modules if name in files}
        unread += ours - seen
        seen |= ours
    assert SUPPORT / "chart.py" in seen


@pytest.fixture
def suite(tmp_path: Path) -> Path:
    """A small suite with the two plugins. Each file records who imports it."""
    for plugin in ("tiers.py", "workers.py"):
        shutil.copy(SUPPORT / plugin, tmp_path)
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["tiers", "workers"]')
    for name, tests in {
        "test_plain": "def test_a(): pass\n@MARK.system\ndef test_b(): pass",
        "test_jax": "def test_c(): 'import jax'",
        "test_lab": "pytestmark = MARK.system\ndef test_d(): pass\n@MARK.long\ndef test_e(): pass",
        "test_gameday": "pytestmark = [\n    MARK.long,\n]\n@MARK.system\ndef test_f(): pass",
    }.items():
        head = "import pytest\nprint(__name__, file=open('imported', 'a'), flush=True)\n"
        (tmp_path / f"{name}.py").write_text(head + tests.replace("MARK", "pytest.mark"))
    return tmp_path


def run_suite(suite: Path, *arguments: str) -> tuple[int, str, list[str]]:
    """The exit code, the last letters of the tests that passed, and the imported files."""
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-rp"]
    command += ["-p", "xdist.plugin", "-p", "pytest_timeout", *arguments]
    done = subprocess.run(command, cwd=suite, capture_output=True, text=True)
    passed = "".join(sorted(re.findall(r"^PASSED .*::test_(\w)$", done.stdout, re.M)))
    return done.returncode, passed, sorted((suite / "imported").read_text().split())


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "passed", "imported"),
    [
        ([], "ac", ["test_jax", "test_plain"]),
        (["--tier=system"], "bd", ["test_lab", "test_plain"]),
        (["--tier=long", "--tier=system"], "bdef", ["test_gameday", "test_lab", "test_plain"]),
        (["test_lab.py", "test_plain.py::test_b"], "bde", ["test_lab", "test_plain"]),
        (["-n2", "--dist=loadfile"], "ac", ["test_jax", "test_plain", "test_plain"]),
    ],
    ids=["default", "system", "two", "named", "workers"],
)
def test_only_the_chosen_tests_are_imported_and_run(
    suite: Path, arguments: list[str], passed: str, imported: list[str]
) -> None:
    assert run_suite(suite, *arguments) == (0, passed, imported)


@pytest.mark.long
def test_a_crashed_worker_fails_the_run_and_its_other_tests_still_run(suite: Path) -> None:
    (suite / "test_jax.py").write_text("import os\ndef test_x(): os._exit(1)\ndef test_y(): pass")
    assert run_suite(suite, "-n2", "--dist=loadfile")[:2] == (1, "ay")
