"""The part `tests`: the CUDA tests, and `tierkeep doctor --devices`."""

from __future__ import annotations

import shutil
import sys
import venv
from pathlib import Path

from launch import Launcher, Variables
from machine import ROOT, require
from parts import InconclusiveError, Part

#: The files in python/tests that use a real GPU if there is one. All their tiers run.
TEST_FILES = [
    "state/test_cuda.py",
    "restore/test_held_tensors.py",
    "state/test_jax_arrays.py",
]


def _interpreter(folder: Path) -> Path:
    """The tests expect the command `tierkeep` beside their interpreter. If it is elsewhere, they
    get a virtual environment that has the command, and sees all packages of this one.
    """
    command = Path(shutil.which("tierkeep") or "tierkeep")
    if command.parent == Path(sys.executable).parent:
        return Path(sys.executable)
    venv.create(folder, symlinks=True)
    (folder / "bin/tierkeep").symlink_to(command)
    known = [path for path in sys.path if path.endswith("-packages")]
    lines = [f"import site; site.addsitedir({path!r})\n" for path in known]
    (next(folder.glob("lib/*/site-packages")) / "outer.pth").write_text("".join(lines))
    return folder / "bin/python"


def part(simulation: Variables, limit_s: float) -> Part:
    def tests(launcher: Launcher) -> str:
        require("pytest", "xdist", "pytest_timeout", "hypothesis")
        command = [_interpreter(launcher.folder / "venv"), "-m", "pytest", "-v", "--tb=short"]
        command += ["-p", "no:cacheprovider", "--durations=5", f"--timeout={limit_s * 0.6:.0f}"]
        # Without a GPU, the tests start the simulation themselves.
        command += ["-m", "not slow and not long"] if simulation else ["-n", "6"]
        process = launcher.run([*command, *(ROOT / "python/tests" / one for one in TEST_FILES)])
        process.check()
        return process.last_line().strip("= ")

    def doctor(launcher: Launcher) -> str:
        process = launcher.run(["tierkeep", "doctor", "--devices"], simulation)
        process.check()
        lines = process.output().splitlines()
        warnings = "; ".join(line for line in lines if line.startswith("warning"))
        if "not checked" in warnings:
            raise InconclusiveError(warnings)
        return warnings

    return Part("tests", {"pytest": tests, "doctor": doctor}, limit_s, width=2)
