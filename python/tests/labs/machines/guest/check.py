"""check.py RUN LAST KEEP_EVERY: the run has step LAST or a newer one, and its kept steps."""

import runpy
import sys

import tierkeep

run, last, keep_every = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
newest = tierkeep.load(run, rank=0)["w"]
assert newest.min() == newest.max() >= last * 100, f"step {last} is lost"
for step in range(keep_every, last + 1, keep_every):
    w = tierkeep.load(run, step=step, rank=0)["w"]
    assert w.min() == w.max() == step * 100, f"step {step} has wrong bytes"
sys.argv = ["tierkeep", "verify", run]
runpy.run_path("/lab/bin/tierkeep")
