"""The scripts in `examples/adapters`: each is run to its end, then killed and resumed."""

from __future__ import annotations

import ast
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from processes import completed, python
from repository import ROOT
from versions import needs

EXAMPLES = ROOT / "examples" / "adapters"
SCRIPTS = sorted(path.name for path in EXAMPLES.glob("*.py") if path.name != "small.py")

#: Each start of these compiles something.
SLOW = {"deepspeed_zero.py", "jax_loop.py", "orbax_manager.py"}

NEEDS = {"torch_checkpointing_loop.py": [needs("torch", "2.11", "torch_checkpointing")]}

KILL_AT = 17


def run(script: str, *args: str, fresh: bool = False) -> subprocess.CompletedProcess[str]:
    variables = {"CUDA_VISIBLE_DEVICES": "", "TIERKEEP_AGENT": "off"}
    return completed(python(EXAMPLES / script, *args, cwd=Path.cwd(), fresh=fresh, **variables))


def printed(done: subprocess.CompletedProcess[str], word: str) -> str:
    assert done.returncode == 0, done.stdout + done.stderr
    [line] = [line for line in done.stdout.splitlines() if line.startswith(word)]
    return line.removeprefix(word).strip()


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(name, marks=[pytest.mark.long] * (name in SLOW) + NEEDS.get(name, []))
        for name in SCRIPTS
    ],
)
def test_killed_example_resumes_and_ends_with_the_same_weights(
    script: str, ram: Path, tmp_path: Path
) -> None:
    baseline = run(script, str(tmp_path / "whole"))
    assert printed(baseline, "starts at step") == "0"
    killed = run(script, str(tmp_path / "killed"), "--kill-at", str(KILL_AT))
    assert killed.returncode == -signal.SIGKILL, killed.stdout + killed.stderr
    again = run(script, str(tmp_path / "killed"))
    assert 0 < int(printed(again, "starts at step")) <= KILL_AT
    assert printed(again, "weights") == printed(baseline, "weights")
    assert printed(again, "loss") == printed(baseline, "loss")


@pytest.mark.long
@pytest.mark.parametrize("script", SCRIPTS)
def test_an_example_runs_in_a_new_interpreter(script: str, ram: Path, tmp_path: Path) -> None:
    """Above, a fork server has imported torch and the trainer before the script starts."""
    done = run(script, str(tmp_path / "run"), fresh=True)
    assert printed(done, "starts at step") == "0"
    assert printed(done, "weights")


def test_documented_count_of_added_lines_matches_each_example() -> None:
    page = (EXAMPLES / "README.md").read_text()
    documented = {
        name: int(lines) for name, lines in re.findall(r"^\| (\w+\.py) \| (\d+) \|", page, re.M)
    }
    added = {
        name: sum(line.endswith("# +") for line in (EXAMPLES / name).read_text().splitlines())
        for name in SCRIPTS
    }
    assert documented == added


def test_make_demo_installs_all_that_the_demo_imports() -> None:
    root = EXAMPLES.parents[1]
    listed = (root / "python" / "requirements" / "demo.txt").read_text().splitlines()
    installed = {re.split(r"[<>=]", line)[0] for line in listed if line and line[0] != "#"}
    scripts = list((root / "examples" / "demo").glob("*.py"))
    imported = set()
    for script in scripts:
        for node in ast.walk(ast.parse(script.read_text())):
            if isinstance(node, ast.Import):
                imported |= {name.name.split(".")[0] for name in node.names}
            elif isinstance(node, ast.ImportFrom):
                imported.add((node.module or "").split(".")[0])
    own = {"tierkeep", *(script.stem for script in scripts)}
    assert {"torch", "matplotlib"} <= imported
    assert imported - sys.stdlib_module_names - own <= installed
