"""Kills a transformers script under `tierkeep run`, beside a loop of `rclone copy`. Prints JSON.

    python benches/bucket/folder_kills.py --kills 100

Both copy the same folder to the local disk. Each kill ends the trainer and both tools within a
second after a save has begun, and wipes the folder and tierkeep's RAM. A tool scores if the step
that the Trainer would resume from has all its files in full. Training continues from tierkeep's.
`saves_behind` is the mean distance of that step from the last one that the trainer had begun.

To save the imports at each start, the trainer is forked from a server, and tierkeep's command only
waits. Needs rclone, and downloads the model.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from folder import RCLONE

# isort: split
import processes
from folder_jobs import Wrapper, end

SCRIPT = Path(__file__).resolve().parents[2] / "examples/any-trainer/train.py"
SAVE_STEPS = 4
LOOP = 'while :; do "$0" copy "$1" "$2" 2>/dev/null; sleep 1; done'


def newest(folder: Path) -> int:
    return max((int(it.name.split("-")[1]) for it in folder.glob("checkpoint-*")), default=0)


def is_complete(folder: Path, reference: Path) -> bool:
    """The sizes of small files vary from step to step."""
    step = folder / f"checkpoint-{newest(folder)}"
    sizes = {file.name: file.stat().st_size for file in step.glob("*")}
    wanted = {file.name: file.stat().st_size for file in reference.iterdir()}
    return all(sizes.get(name, 0) >= (size if size > 2**20 else 1) for name, size in wanted.items())


def measure(args: argparse.Namespace, ram: Path, disk: Path) -> dict[str, object]:
    os.environ.update(TIERKEEP_RAM_DIR=str(ram / "tier"), TIERKEEP_AGENT="off", OMP_NUM_THREADS="1")
    out, run, remote = ram / "out", disk / "run", disk / "rclone"
    steps, chance = SAVE_STEPS * (4 * args.kills + 8), random.Random(args.seed)

    def train(folder: Path, every: int) -> processes.Process:
        flags = (f"--model={args.model}", f"--steps={steps}", f"--save-steps={every}")
        return processes.python(SCRIPT, folder, *flags)

    def weights(trainer: processes.Process) -> str:
        code, output, errors = processes.ended(trainer, 3600)
        assert code == 0, errors
        return output.split()[-1]

    expected = weights(train(disk / "plain", steps))
    reference, scores = disk / f"plain/checkpoint-{steps}", {"tierkeep": 0, "rclone": 0}
    behind = dict.fromkeys(scores, 0.0)
    (job := Wrapper(run, out)).started()
    for kill in range(args.kills):
        loop = subprocess.Popen(["sh", "-c", LOOP, RCLONE, out, remote], process_group=0)
        target = newest(out) + SAVE_STEPS * chance.randint(1, 2)
        trainer = train(out, SAVE_STEPS)
        try:
            while newest(out) < target or not any(run.glob("*/*/CHECKPOINT.json")):
                assert trainer.poll() is None, processes.ended(trainer)
                time.sleep(0.02)
            kill_at = time.monotonic() + chance.random()
            while time.monotonic() < kill_at and newest(out) < target + 2 * SAVE_STEPS:
                time.sleep(0.01)
        finally:
            trainer.kill()
            os.killpg(loop.pid, signal.SIGKILL)
            job.kill()
        trainer.communicate()
        loop.wait()
        begun = newest(out)
        behind["rclone"] += (begun - newest(remote)) / SAVE_STEPS / args.kills
        scores["rclone"] += is_complete(remote, reference)
        for folder in (out, ram / "tier", remote):
            shutil.rmtree(folder, ignore_errors=True)
        (job := Wrapper(run, out)).started()
        behind["tierkeep"] += (begun - newest(out)) / SAVE_STEPS / args.kills
        scores["tierkeep"] += is_complete(out, reference)
        shutil.copytree(out, remote)  # Both begin the next round with the same step.
        print(f"kill {kill + 1}: resumes at {newest(out)}, {scores}", flush=True)
    end(job)
    resumed, found = newest(out), weights(train(out, steps))
    return {
        "complete": scores,
        "saves_behind": {tool: round(mean, 2) for tool, mean in behind.items()},
        "last_resume": resumed,
        "same_weights": found == expected,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--model", default="google/bert_uncased_L-2_H-128_A-2")
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as ram,
        tempfile.TemporaryDirectory() as disk,
        contextlib.redirect_stdout(sys.stderr),
    ):
        found = measure(args, Path(ram), Path(disk))
    print(json.dumps(vars(args) | found))
    return 0 if found["same_weights"] and found["complete"]["tierkeep"] == args.kills else 1


if __name__ == "__main__":
    sys.exit(main())
