"""Starts a tiny job of Megatron-LM, with or without tierkeep. Needs build/tools/megatron."""

import json
import signal
from typing import NamedTuple

import launching
import ports
import processes
from megatron_server import megatron_server

#: Megatron saves every tenth step itself.
FLAGS = "--train-iters 24 --save-interval 10 --hidden-size 256 --global-batch-size 4"

SCRIPT = """
import os, signal, sys
os.chdir(os.environ["FOLDER"])
if link := os.environ["LINK"]:
    import launching
    launching.enter(link)
import megatron_job, pretraining_job

def hold(step):
    if step == int(os.environ["AT"]):
        signal.raise_signal(int(os.environ["SIGNAL"]))

pretraining_job.hold = hold
exec(os.environ["PATCH"])
megatron_job.main(sys.argv[1:])
"""


class Start(NamedTuple):
    code: int
    losses: dict[int, float]
    log: str


class Starts:
    def __init__(self, folder):
        self.folder = folder
        self.run = folder / "run"

    def __call__(
        self, flags="", *, at=-1, number=signal.SIGKILL, launcher=(), ranks=1, patch="", every=1
    ):  # fmt: skip
        """The first rank gets the signal `number` after the step `at`. `launcher=None` runs the job
        without tierkeep.
        """
        (self.folder / "losses.jsonl").write_text("")
        variables = {
            "FOLDER": str(self.folder), "AT": str(at), "SIGNAL": str(int(number)), "PATCH": patch,
            "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(ports.reserve()),
            "WORLD_SIZE": str(ranks), "LOCAL_WORLD_SIZE": str(ranks), "TIERKEEP_EVERY": str(every),
        }  # fmt: skip

        def fork(link):
            return processes.Ranks([
                megatron_server().python(
                    SCRIPT, *FLAGS.split(), *flags.split(), LINK=link, RANK=rank, LOCAL_RANK=rank,
                    **variables,
                )
                for rank in map(str, range(ranks))
            ])  # fmt: skip

        if launcher is None:
            code, out, log = processes.ended(fork(""), 300)
        else:
            code, out, log = launching.run([str(self.run), *launcher], fork, self.folder)
        rows = map(json.loads, (self.folder / "losses.jsonl").read_text().splitlines())
        return Start(code, {row["step"]: row["learning/loss"] for row in rows}, log + out)
