"""A training loop whose state is a function of step and rank, so that each restore is checked."""

import argparse
import ast
import os
import signal
import time

import numpy as np

import tierkeep

parser = argparse.ArgumentParser()
parser.add_argument("run")
parser.add_argument("settings", nargs="*", help="NAME=VALUE, for the Checkpointer")
parser.add_argument("--steps", type=int, default=10**9, help="how many more steps")
parser.add_argument("--mib", type=float, default=0.25)
parser.add_argument("--wait", action="store_true", help="for the disk, after each save")
parser.add_argument("--pause", type=float, help="seconds between calls of step()")
parser.add_argument("--crash", action="store_true", help="after the last step")
parser.add_argument("--hang", action="store_true", help="after the last step")
args = parser.parse_intermixed_args()
settings = {name: ast.literal_eval(value) for name, value in (s.split("=") for s in args.settings)}

weights = np.full(int(args.mib * 2**18), -1, np.int32)
with tierkeep.Checkpointer(args.run, **{"every": 1, **settings}) as ckpt:
    found = ckpt.restore({"w": weights})
    first = found.step if found else 0
    assert not found or weights.min() == weights.max() == first * 100 + ckpt.rank, "wrong bytes"
    print(f"resumed {first}: {ckpt}")
    for step in range(first + 1, first + 1 + args.steps):
        weights[:] = step * 100 + ckpt.rank
        if args.pause:
            time.sleep(args.pause - time.time() % args.pause)
            begun = time.monotonic()
            ckpt.step(step, {"w": weights})
            ckpt.stop_requested()
            print(f"step {step} took {time.monotonic() - begun:.3f}")
            continue
        level = "disk" if args.wait else "ram"
        ckpt.save(step, {"w": weights}).wait(level)
        print(level, step)
    print("trained")
    if args.crash:
        os.kill(os.getpid(), signal.SIGKILL)
    if args.hang:
        signal.pause()
print("closed")
