"""The scripts of `make test-gpu`, without a GPU."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from polling import until
from repository import ROOT

FOLDER = ROOT / "benches/gpu"

THREE_PARTS = """
import sys
from pathlib import Path
from machine import require
from parts import Part, Runner
from report import Report

def shell(line):
    return lambda launcher: launcher.run(["sh", "-c", line]).check() or "done"

out = Path(sys.argv[1])
last = {"absent": lambda _: require("no_such_framework")}
last["good"] = shell(f"cp {out}/gpu.md {out}/early.md")
parts = [
    Part("hangs", {"sleeper": shell("sleep 600 & echo child $!; wait")}, 1),
    Part("fails", {"quitter": shell("echo the reason; exit 3")}, 60),
    Part("last", last, 60),
]
report = Report(out / "gpu.md", is_simulated=False)
report.figures = {"blocking save_s": 0.4, "blocking dma_down_s": 0.2}
Runner(report, out / "gpu.log", 120).run([[part] for part in parts])
"""


def has_ended(pid: str) -> bool:
    try:
        return ") Z " in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return True


def test_hanging_and_failing_parts_do_not_stop_the_next(tmp_path):
    subprocess.run([sys.executable, "-c", THREE_PARTS, tmp_path], cwd=FOLDER, check=True)
    report = (tmp_path / "gpu.md").read_text()
    assert report.startswith("# tierkeep on a GPU: FAILED")
    assert re.search(r"sleeper \| FAILED .* time limit", report)
    assert re.search(r"quitter \| FAILED .* exit code 3: the reason", report)
    assert re.search(r"absent \| skipped .* no_such_framework", report)
    assert "| good | passed |" in report
    assert "| 2 (400.0 ms / 200.0 ms) | 1.15 | **miss** |" in report
    assert "| quitter | FAILED |" in (tmp_path / "early.md").read_text()
    (child,) = re.findall(r"^child (\d+)", (tmp_path / "gpu.log").read_text(), re.M)
    until(lambda: has_ended(child), "the end of the hanging part's child")


@pytest.mark.long
def test_every_part_passes_on_the_simulated_gpu(tmp_path):
    command = [sys.executable, FOLDER / "run.py", "--simulated", "--profile", "--out", tmp_path]
    done = subprocess.run([*command, "--commit", "abc123"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    report = (tmp_path / "gpu.md").read_text()
    assert report in done.stdout
    assert report.startswith("# tierkeep on a simulated GPU: passed")
    assert "| Commit | abc123 |" in report
    figures = report.partition("## Speed")[2]
    assert set(re.findall(r"^\| [^|]+ \| (simulated|not measured|[-\d.]*\d)", figures, re.M)) == {
        "simulated"
    }
    assert "Profile of a resume" in (tmp_path / "gpu.log").read_text()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["gpu.log", "gpu.md"]
