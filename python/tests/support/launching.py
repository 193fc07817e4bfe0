"""The real `tierkeep run` around a script that a fork server starts.

The launcher's command is a stand-in. It passes its environment to the script, and ends as the
script does.
"""

from __future__ import annotations

import json
import os
import runpy
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

import processes
from agents import COMMAND

_STAND_IN = """
import json, os, signal, sys
fifo = os.open(os.environ["SIGNAL_FIFO"], os.O_RDWR)
signal.signal(signal.SIGTERM, lambda *_: os.write(fifo, b"."))
print(json.dumps(dict(os.environ)), flush=True)
if (code := int(sys.stdin.readline() or 1)) < 0:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(-code)
sys.exit(code)
"""


def run(
    arguments: Sequence[str], fork: Callable[[str], processes.Process], cwd: Path, **variables: str
) -> tuple[int, str, str]:
    """Returns the exit code, output and errors. `fork` gets the string that `enter` needs."""
    with tempfile.TemporaryDirectory() as folder, open(f"{folder}/log", "w+") as log:
        fifo = f"{folder}/signalled"
        os.mkfifo(fifo)
        command = [COMMAND, "run", *arguments, "--", sys.executable, "-IS", "-c", _STAND_IN]
        pipe = subprocess.PIPE
        with subprocess.Popen(
            command, stdin=pipe, stdout=pipe, stderr=log, text=True, cwd=cwd,
            env=os.environ | variables | {"SIGNAL_FIFO": fifo},
        ) as launcher:  # fmt: skip
            try:
                code, output, errors = 1, "", ""
                if line := launcher.stdout.readline():
                    added = dict(json.loads(line).items() - os.environ.items())
                    link = json.dumps({"pid": launcher.pid, "fifo": fifo, "variables": added})
                    code, output, errors = processes.ended(fork(link), 300)
                output += launcher.communicate(f"{code}\n", timeout=300)[0]
            finally:
                launcher.kill()
        log.seek(0)
        return launcher.returncode, output, errors + log.read()


def enter(link: str) -> None:
    """In the script: does what a new interpreter under the launcher does at its start."""
    os.environ.update(json.loads(link)["variables"])
    if "_TIERKEEP_ATTACH" in os.environ:
        startup = os.environ["PYTHONPATH"].split(os.pathsep)[0]
        runpy.run_path(f"{startup}/sitecustomize.py")


def terminate(link: str) -> None:
    """In the script: sends SIGTERM to the launcher, and returns when that has passed it on."""
    launcher = json.loads(link)
    os.kill(launcher["pid"], signal.SIGTERM)
    with open(launcher["fifo"], "rb", buffering=0) as fifo:
        fifo.read(1)
