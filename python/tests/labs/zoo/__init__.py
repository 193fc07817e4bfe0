"""A differential test: real objects must resume with tierkeep as they do with `torch.load`.

One process trains and saves every object. Another one builds them with other initial weights,
resumes them and trains on. `objects` lists them, `worker` runs them and `verdicts` compares.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from zoo.verdicts import CONTAINERS, Result, compare


def run(patterns: Sequence[str]) -> list[Result]:
    """Returns a result for each container of each object whose name matches a pattern."""
    # `make zoo` installs requirements/zoo.txt into the second folder.
    paths = [Path(__file__).parents[1], Path(sys.prefix, "zoo"), os.environ.get("PYTHONPATH")]
    with tempfile.TemporaryDirectory(prefix="tierkeep-zoo-", dir="/dev/shm") as folder:
        env = os.environ | {
            "PYTHONPATH": os.pathsep.join(str(path) for path in paths if path),
            "PYTHONHASHSEED": "0",
            "OMP_NUM_THREADS": "1",
            "GLOO_SOCKET_IFNAME": "lo",
            "TORCHDYNAMO_DISABLE": "1",
        }
        records = []
        for phase in ("save", "resume"):
            command = [sys.executable, "-uX", "faulthandler", "-m", "zoo.worker", phase, folder]
            done = subprocess.run(
                [*command, *patterns], env=env, capture_output=True, text=True, check=False
            )
            if done.returncode:
                raise RuntimeError(f"{phase} exited with {done.returncode}:\n{done.stderr[-6000:]}")
            records.append(json.loads(Path(folder, f"{phase}.json").read_text()))
    saved, resumed = records
    return [
        Result(name, container, *compare(saved[name], resumed[name], container))
        for name in saved
        for container in CONTAINERS
    ]
