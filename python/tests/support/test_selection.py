"""What `make test-changed` chooses, and how scripts/stages.py runs and reports stages."""

import importlib
import json
import os
import re
import shutil
import subprocess
import sys

import pytest
from repository import ROOT, makefiles, python_path
from test_tiers import run_suite, suite  # noqa: F401

SCRIPTS = ROOT / "scripts"


@pytest.fixture
def selection(monkeypatch):
    monkeypatch.syspath_prepend(SCRIPTS)
    return importlib.import_module("selection")


def files_below(*folders):
    paths = (path for folder in folders for path in (ROOT / folder).rglob("*"))
    files = (path for path in paths if path.is_file() and path.suffix not in (".pyc", ".so"))
    return [str(path.relative_to(ROOT)) for path in files]


def test_every_source_file_selects_tests_and_the_table_names_only_what_exists(selection):
    areas, tests = selection.read_areas(), selection.read_suite(ROOT)
    sources = files_below("python/tierkeep", "python/src", "core/src", "node-agent/src")
    reached = set()
    # Files of the same areas select the same tests.
    of_areas = [selection.matching(sources, area.files) for area in areas]
    for path in {tuple(path in files for files in of_areas): path for path in sources}.values():
        chosen = selection.select([path], areas, dict.fromkeys(tests, ""))
        is_named = any(area.naming and selection.matching([path], area.files) for area in areas)
        has_own = chosen.python - {"docs/test_reference.py"} or chosen.quick or is_named
        assert not chosen.unknown and (has_own or path.endswith((".pyi", ".typed"))), path
        reached |= chosen.rust
    (slow,) = re.findall(r"^SLOW_TESTS := ((?:.*\\\n)*.*)", makefiles(), re.M)
    assert set(slow.split()) - {"\\"} <= reached
    known = [*sources, *files_below("core", "node-agent", "docs", "charts", "examples", "benches")]
    known += files_below("fuzz", "scripts", ".github", "python/_tierkeep_launcher")
    known += files_below("python/tests/golden")
    known += [str(path.relative_to(ROOT)) for path in (*ROOT.glob("*"), *ROOT.glob("python/*"))]
    for area in areas:
        assert all(selection.matching(known, [one]) for one in area.files), area
        assert all(selection.matching(tests, [one]) for one in area.quick + area.python), area
        assert all(f"\n{stage}:" in makefiles() for stage in area.stages), area


@pytest.mark.parametrize(
    ("changed", "tests"),
    [
        ("a/test_one.py", {"a/test_one.py", "b/test_two.py"}),
        ("a/test_deleted.py", set()),
        ("support/inner.py", {"a/test_one.py", "b/test_two.py"}),
        ("support/job.py", {"b/test_three.py"}),
        ("labs/zoo/table.txt", {"b/test_three.py"}),
        ("support/plugin.py", None),
        ("support/unused.json", None),
        ("../../Makefile", None),
    ],
)
def test_a_helper_selects_its_users_and_an_unknown_file_everything(selection, changed, tests):
    files = {
        "conftest.py": "import plugin",
        "support/outer.py": "from inner import thing",
        "a/test_one.py": "import outer",
        "b/test_two.py": "from test_one import make  # The inner job",
        "b/test_three.py": 'start(SUPPORT / "job.py"), start("-m", "zoo")',
    }
    path = os.path.normpath(f"python/tests/{changed}")
    chosen = selection.select([path], [], files)
    assert (None if chosen.unknown else chosen.python) == tests


def test_pytest_runs_the_tiers_that_the_selection_gives_each_file(suite):  # noqa: F811
    tiers = {"test_plain.py": ["default"], "test_lab.py": ["default", "slow", "system"]}
    (suite / "chosen.json").write_text(json.dumps(tiers))
    assert run_suite(suite, "--selection=chosen.json") == (0, "ad", ["test_lab", "test_plain"])


def script(folder, name, *arguments, **variables):
    own = {"PATH": os.environ["PATH"], "GIT_CEILING_DIRECTORIES": str(folder.parent)}
    command = [sys.executable, SCRIPTS / name, *arguments]
    done = subprocess.run(
        command, cwd=folder, env=own | python_path() | variables, capture_output=True, text=True
    )
    return done.returncode, " ".join((done.stdout + done.stderr).split())


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
def test_the_command_reports_what_it_has_compared_or_why_it_cannot(tmp_path):
    def changed(base="HEAD", **variables):
        return script(tmp_path, "changed.py", "--list", "--", base, **variables)

    for code, text in (changed(), changed(PATH="")):
        assert code == 1 and "needs git" in text and "run `make test`" in text
    (tests := tmp_path / "python/tests/run").mkdir(parents=True)
    for name in ("test_one.py", "test_two.py", "test_three.py"):
        (tests / name).write_text(name)
    git = "git -c user.name=a -c user.email=a@example.org -c commit.gpgsign=false"
    subprocess.run(
        f"git init -q && git add . && {git} commit -qm a", shell=True, cwd=tmp_path, check=True
    )
    assert changed()[0] == 0 and "No file differs" in changed()[1]
    for base in ("v9", "HEAD:python", "--cached"):
        code, text = changed(base)
        assert code == 1 and f"no commit {base}" in text
    (tests / "test_one.py").write_text("edited")
    (tests / "test_né.py").touch()
    _, text = changed()
    assert "all tiers: run/ (né, one)" in text and "Python tests: run/ (three, two)" in text
    (tmp_path / "new.cfg").touch()
    _, text = changed()
    assert "depend on new.cfg" in text and "Left out, Python" not in text


def test_lanes_run_side_by_side_and_one_report_has_both_halves(tmp_path):
    # Each of the first two blocks until the other has opened the pipe.
    os.mkfifo(tmp_path / "pipe")
    recipes = {
        "writes": "echo 1.5 0.5 first test >pipe",
        "reads": "mkdir -p build/reports; cat pipe >build/reports/one.cpu",
        "follows": "test -s build/reports/one.cpu",
        "second": "echo 3.0 0.0 second test >build/reports/two.cpu",
        "fails": "false",
    }
    (tmp_path / "Makefile").write_text("".join(f"{k}:\n\t{v}\n" for k, v in recipes.items()))
    report = tmp_path / "build/reports/costs.txt"

    def names():
        return re.findall(r"^[\d. ]*\d  (.*)", report.read_text(), re.M)

    assert script(tmp_path, "stages.py", "reads,follows+writes")[0] == 0
    assert script(tmp_path, "stages.py", "second", APPEND_REPORTS="1")[0] == 0
    assert sorted(names()[:3]) == ["follows", "reads", "writes"]
    assert names()[3:] == ["second", "total", "second test", "first test"]
    assert script(tmp_path, "stages.py", "fails,second", "second")[0] != 0
    assert names() == ["fails FAILED", "total"]
