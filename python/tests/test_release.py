"""The workflows for GitHub: the release from a tag, and the fuzzers."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from chart import ROOT

WORKFLOWS = ROOT / ".github" / "workflows"
TARGETS = {"release.yml": {"dist", "images"}, "fuzz.yml": {"fuzz", "sanitize"}}


@pytest.mark.system
@pytest.mark.parametrize("name", TARGETS)
def test_the_workflow_is_one_that_github_takes(name: str) -> None:
    tool = Path(sys.prefix) / "stores" / "bin" / "actionlint"
    if not tool.exists():
        pytest.skip("NOT TESTED: the workflow; neither micromamba nor conda is installed")
    done = subprocess.run(
        [str(tool), "-shellcheck=", str(WORKFLOWS / name)], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout


@pytest.mark.parametrize("name", TARGETS)
def test_the_workflow_calls_make_targets_that_there_are(name: str) -> None:
    jobs = yaml.safe_load((WORKFLOWS / name).read_text())["jobs"]
    steps = [step.get("run", "") for job in jobs.values() for step in job["steps"]]
    called = set(re.findall(r"^make (\w+)", "\n".join(steps), re.M))
    assert called == TARGETS[name]
    makefile = (ROOT / "Makefile").read_text()
    assert all(re.search(rf"^{target}:", makefile, re.M) for target in called)
