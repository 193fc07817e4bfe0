"""The demo, and what `make demo` and `make test` do before they build anything."""

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import ports
import pytest
from repository import ROOT
from seeds import SEED
from shared_memory import reserved

BASIC_TOOLS = "sh sed awk cut sort head df uname dirname basename find nproc make"
#: Programs that answer as a complete machine's do.
WORKING = {
    "cargo": "echo cargo 1.999.0",
    "clippy-driver": "true",
    "rustfmt": "true",
    "cc": "true",
    "python3": "true",
    "df": "echo; echo disk 99999 0 99999",
}


def make(folder, goal, programs):
    """Runs make on a machine that has only these `programs`, given as shell commands."""
    for name in set(BASIC_TOOLS.split()) - set(programs):
        (folder / name).symlink_to(shutil.which(name))
    for name, script in programs.items():
        if script is not None:
            (folder / name).write_text(f"#!/bin/sh\n{script}\n")
            (folder / name).chmod(0o755)
    command = ["make", goal, f"VENV={folder}/venv"]
    variables = {"PATH": str(folder)}
    return subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("goal", "changes", "remedies"),
    [
        ("demo", {"cargo": None, "cc": None}, ["rustup.rs", "build-essential"]),
        ("demo", {"cargo": "echo cargo 1.9.0"}, ["rustup toolchain install"]),
        ("demo", {"cargo": "false"}, ["rustup toolchain install"]),
        ("demo", {"python3": "false"}, ["PYTHON="]),
        ("demo", {"python3": "case $2 in *ensurepip*) false; esac"}, ["python3-venv"]),
        ("demo", {"df": "echo; echo shm 64 60 4"}, ["--shm-size"]),
        ("test", {"clippy-driver": None, "rustfmt": "false"}, ["add clippy", "add rustfmt"]),
    ],
)
def test_each_missing_prerequisite_is_named_before_any_work(tmp_path, goal, changes, remedies):
    done = make(tmp_path, goal, WORKING | changes)
    assert done.returncode != 0 and "making" not in done.stderr
    hints = [line for line in done.stderr.splitlines() if line.startswith("hint: ")]
    for remedy, hint in zip(remedies, hints, strict=True):
        assert remedy in hint


def test_an_environment_whose_python_is_gone_is_named(tmp_path):
    (tmp_path / "venv/bin").mkdir(parents=True)
    (tmp_path / "venv/bin/python").symlink_to(tmp_path / "gone")
    done = make(tmp_path, "demo", WORKING)
    assert done.returncode != 0 and f"remove {tmp_path}/venv" in done.stderr


def test_the_demo_deletes_no_files_of_others(tmp_path):
    (tmp_path / "notes.txt").touch()
    command = [sys.executable, ROOT / "examples/demo/demo.py", "--home", tmp_path]
    assert "another --home" in subprocess.run(command, capture_output=True, text=True).stderr
    assert os.listdir(tmp_path) == ["notes.txt"]


@pytest.mark.slow
def test_the_demo_ends_with_equal_losses(tmp_path):
    command = [sys.executable, ROOT / "examples/demo/demo.py", "--home", tmp_path, f"--seed={SEED}"]
    with reserved():
        done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0 and "are equal" in done.stdout, done.stdout + done.stderr


def test_the_demo_needs_no_linter(tmp_path):
    done = make(tmp_path, "can-demo", WORKING | {"clippy-driver": None, "rustfmt": None})
    assert (done.returncode, done.stderr) == (0, "")


def test_a_clippy_that_will_not_be_used_is_named(tmp_path):
    done = make(tmp_path, "can-test", WORKING | {"clippy-driver": "echo clippy 0.1.1"})
    assert done.returncode == 0 and "not linted" in done.stderr


def test_help_fits_on_one_screen(tmp_path):
    lines = make(tmp_path, "help", {}).stdout.splitlines()
    assert 10 < len(lines) < 24
    assert max(map(len, lines)) <= 80


def write_index(folder):
    (folder / "torch").mkdir()
    name = "torch-2.0+cpu-py3-none-any.whl"
    (folder / "torch/index.html").write_text(f'<a href="{name}">{name}</a>')
    with zipfile.ZipFile(folder / "torch" / name, "w") as wheel:
        info = "torch-2.0+cpu.dist-info"
        wheel.writestr(f"{info}/METADATA", "Metadata-Version: 2.1\nName: torch\nVersion: 2.0+cpu\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
    return folder.as_uri()


@pytest.mark.parametrize("answers", [True, False])
def test_the_cpu_build_is_installed_if_its_index_answers(tmp_path, answers):
    index = write_index(tmp_path) if answers else f"http://127.0.0.1:{ports.reserve()}"
    # The environments with older libraries have no uv of their own.
    venv = sys.prefix if Path(sys.prefix, "bin/uv").exists() else ROOT / ".venv"
    command = [ROOT / "scripts/install-cpu-build.sh", venv, "--no-cache", "torch==2.0"]
    command += ["--python", sys.executable, "--target", tmp_path / "packages"]
    variables = {"PATH": os.environ["PATH"], "TORCH_INDEX": index}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=True)
    assert (tmp_path / "packages/torch-2.0+cpu.dist-info").exists() == answers
    assert ("using PyPI's" in done.stderr) != answers
