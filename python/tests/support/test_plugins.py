"""The plugins that measure a test's CPU time, and that find what it has left behind."""

from __future__ import annotations

import os
import subprocess
import sys
from xml.etree import ElementTree

import pytest
from repository import python_path

pytestmark = pytest.mark.slow

SUITE = """
import pathlib, subprocess, sys
import leaks, pytest, tierkeep

leaks._GRACE_SECONDS = 0
kept = []

def test_busy_child():
    script = "import time\\nwhile time.process_time() < 0.5: pass"
    subprocess.run([sys.executable, "-c", script], check=True)

def test_running_child():
    kept.append(subprocess.Popen(["sleep", "600"]))
    pathlib.Path("pid").write_text(str(kept[0].pid))

def test_open_checkpointer(tmp_path):
    kept.append(tierkeep.Checkpointer(tmp_path / "run"))
    kept[-1].save(1, {})

@pytest.fixture(scope="module")
def servers():
    yield (started := [])
    started[0].kill()

def test_both_were_ended_but_a_module_may_keep_a_process(servers):
    servers.append(subprocess.Popen(["sleep", "600"]))
    assert kept[0].wait(60) == -9
    assert kept[1]._session.closed
"""


@pytest.mark.usefixtures("ram")
def test_children_count_towards_the_cpu_time_and_leaks_fail_their_test(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "--junitxml=out.xml"]
    command += ["-p", "costs", "-p", "leaks", f"--basetemp={tmp_path / 'tmp'}"]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | python_path())
    assert done.returncode == 1
    busy, child, checkpointer, last = ElementTree.parse(tmp_path / "out.xml").iter("testcase")
    assert float(busy.find("properties/property").get("value")) >= 0.45
    pid = (tmp_path / "pid").read_text()
    assert f"process {pid}" in child.find("error").get("message")
    assert "an open Checkpointer" in checkpointer.find("error").get("message")
    assert [part.tag for case in (busy, last) for part in case] == ["properties"] * 2
