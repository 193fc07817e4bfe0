"""`tierkeep doctor --devices`, on simulated devices."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import fake_cuda
import pytest
from processes import ended, python

pytestmark = [pytest.mark.tmpfs, pytest.mark.slow]

SCRIPT = """
    import os, sys, time, torch
    from repository import TESTS
    sys.path.append(str(TESTS))
    from fake_cuda import simulated
    from tierkeep._cli import device_trial, doctor
    ram, count, fault = sys.argv[1:]
    device_trial._DELAY_CYCLES = 0
    if fault == "hang":
        device_trial._checksums = lambda _: (print(os.getpid(), flush=True), time.sleep(600))
    if fault == "crash":
        device_trial._checksums = lambda _: os._exit(3)
    with simulated(int(count), None if fault in ("hang", "crash", "") else fault):
        sys.exit(doctor.main({"findings": [], "ram_dir": ram, "json": True}))
"""


@pytest.fixture(autouse=True)
def leaves_nothing(ram, tmp_path):
    yield
    # All jobs in a RAM tier share this empty file, so the check of that tier cannot delete it.
    left = [path for path in ram.iterdir() if path.name != ".budget.lock"]
    assert [*left, *tmp_path.glob("tierkeep*")] == []


def started(ram, tmp_path, count, fault):
    script = f"    import tempfile; tempfile.tempdir = {str(tmp_path)!r}{SCRIPT}"
    return python(script, ram, count, fault, TIERKEEP_EVERY="never", RANK="3", WORLD_SIZE="4")


@pytest.mark.sample(9)
@pytest.mark.parametrize(
    ("count", "fault", "levels", "text"),
    [
        (0, "", ["warning"], "not checked"),
        (2, "busy", ["ok", "warning"], "cuda:1 (simulated): not checked"),
        (1, "full", ["warning"], "not checked: CUDA out of memory"),
        (1, "no pinning", ["ok", "warning"], "could not be pinned"),
        (1, "crash", ["error"], "crashed with exit code 3"),
        (1, "lost download", ["error"], "wrong copy from"),
        (1, "flipped bit", ["error"], "wrong copy from"),
        (1, "short upload", ["error"], "wrong copy to"),
        (1, "early event", ["error"], "wrong copy from"),
        (1, "ignored wait", ["error"], "cuda:0"),
    ],
)
def test_doctor_judges_each_device(ram, tmp_path, count, fault, levels, text):
    code, out, err = ended(started(ram, tmp_path, count, fault))
    assert (code, err) == (int("error" in levels), ""), out
    findings = [one for one in json.loads(out)["findings"] if one["level"] != "note"]
    assert [one["level"] for one in findings] == levels, out
    assert text in findings[-1]["found"]


def test_ctrl_c_leaves_no_process_and_no_file(ram, tmp_path):
    process = started(ram, tmp_path, 1, "hang")
    child = int(process.stdout.readline())
    assert list(ram.iterdir())
    process.send_signal(signal.SIGINT)
    assert ended(process) == (130, "", "")
    assert not Path(f"/proc/{child}").exists()


@pytest.mark.long
def test_command_prints_versions_and_timings(tmp_path):
    shutil.copy(fake_cuda.__file__, tmp_path / "sitecustomize.py")
    command = [Path(sys.executable).with_name("tierkeep"), "doctor", "--devices"]
    variables = os.environ | {"PYTHONPATH": str(tmp_path), "TMPDIR": str(tmp_path)}
    out = subprocess.check_output(command, env=variables, text=True)
    assert ", torch 2." in out
    assert [out.count(text) for text in ("are exact", "torch.save", "bare copy")] == [2, 2, 4]
