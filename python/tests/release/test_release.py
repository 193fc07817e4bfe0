"""The version numbers and the metadata of a release, and the workflows for GitHub."""

from __future__ import annotations

import importlib.metadata
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml
from chart import ROOT
from repository import last_release, makefiles

import tierkeep

WORKFLOWS = ROOT / ".github" / "workflows"
TARGETS = {
    "release.yml": {"dist", "images", "docs"},
    "test.yml": {"test", "test-slow"},
    "audit.yml": {"audit", "lint-workflows"},
    "fuzz.yml": {"fuzz", "sanitize"},
    "arm.yml": {"test-arm"},
    "nightly.yml": {"nightly-stages", "test-long"},
}


@pytest.mark.system
@pytest.mark.parametrize("name", TARGETS)
def test_release_workflow_is_valid_for_github_actions(name: str) -> None:
    tool = Path(sys.prefix) / "stores" / "bin" / "actionlint"
    if not tool.exists():
        pytest.skip("NOT TESTED: the workflow; neither micromamba nor conda is installed")
    done = subprocess.run(
        [str(tool), "-shellcheck=", str(WORKFLOWS / name)], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize("name", TARGETS)
def test_release_workflow_calls_existing_make_targets(name: str) -> None:
    jobs = yaml.safe_load((WORKFLOWS / name).read_text())["jobs"]
    steps = [step.get("run", "") for job in jobs.values() for step in job.get("steps", [])]
    called = set(re.findall(r"^(?:sudo .* )?make ([\w-]+)", "\n".join(steps), re.M))
    assert called == TARGETS[name]
    makefile = makefiles()
    assert all(re.search(rf"^{target}:", makefile, re.M) for target in called)


def test_nothing_is_published_before_every_check_has_passed() -> None:
    jobs = yaml.safe_load((WORKFLOWS / "release.yml").read_text())["jobs"]

    def with_needs(name: str) -> set[str]:
        needs = jobs[name].get("needs", [])
        return {name}.union(*map(with_needs, [needs] if isinstance(needs, str) else needs))

    publishers = {name for name in jobs if "write" in jobs[name].get("permissions", {}).values()}
    assert publishers
    for name in publishers:
        assert with_needs(name) >= jobs.keys() - publishers, name
        assert "github.event_name == 'push'" in [jobs[job].get("if") for job in with_needs(name)]


@pytest.mark.slow
def test_the_package_has_the_licences_of_the_locked_crates() -> None:
    expected = subprocess.check_output([sys.executable, ROOT / "scripts" / "licenses.py"]).decode()
    assert "Mozilla Public License" in expected and "For Zstandard software" in expected
    package = importlib.metadata.distribution("tierkeep")
    is_current = package.read_text("licenses/THIRD-PARTY-LICENSES.txt") == expected
    assert is_current, "the licence texts are out of date: run `make licenses develop`"


def test_the_description_for_pypi_has_no_relative_links() -> None:
    description = importlib.metadata.metadata("tierkeep")["Description"]
    assert "Checkpointer" in description
    assert re.findall(r"\]\((?!https://).*?\)", description) == []


def test_the_version_is_the_same_everywhere() -> None:
    cargo = tomllib.loads((ROOT / "Cargo.toml").read_text())
    version = cargo["workspace"]["package"]["version"]  # Also that of the wheel and the command.
    assert tierkeep.__version__ == version
    chart = yaml.safe_load((ROOT / "charts" / "tierkeep" / "Chart.yaml").read_text())
    assert (chart["version"], chart["appVersion"]) == (version, version)
    assert re.findall(r"^## ([\d.]+)", (ROOT / "CHANGELOG.md").read_text(), re.M)[0] == version
    for folder in ("charts", "docs", "examples", "node-agent"):
        for path in filter(Path.is_file, (ROOT / folder).rglob("*")):
            tags = re.findall(r"tierkeep-agent:(\d+\.\d+\.\d+)", path.read_text(errors="replace"))
            assert set(tags) <= {version}, path


def test_the_last_release_is_the_newest_commit_in_the_changelog() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text()
    assert re.findall(r"^## [\d.]+\n\nCommit (\w+)", changelog, re.M)[0] == last_release()


def test_the_linters_and_the_wheel_target_the_oldest_supported_python() -> None:
    project = tomllib.loads((ROOT / "python" / "pyproject.toml").read_text())
    oldest = project["project"]["requires-python"].removeprefix(">=")
    tag = f"py{oldest.replace('.', '')}"
    assert project["tool"]["mypy"]["python_version"] == oldest
    assert project["tool"]["ruff"]["target-version"] == tag
    assert f'"abi3-{tag}"' in (ROOT / "Cargo.toml").read_text()
