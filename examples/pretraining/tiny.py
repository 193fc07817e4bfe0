"""A loop with Orbax's manager, which saves every 100 steps. Nothing here imports tierkeep.

tierkeep run /tmp/run -- python tiny.py STEPS
"""

import os
import sys

import jax.numpy as jnp
import orbax.checkpoint as ocp

options = ocp.CheckpointManagerOptions(save_interval_steps=100)
with ocp.CheckpointManager(os.path.abspath("ckpt/orbax"), options=options) as manager:
    state = {"w": jnp.zeros(8)}
    start = manager.latest_step() or 0
    if start:
        state = manager.restore(start, args=ocp.args.StandardRestore(state))
    for step in range(start + 1, int(sys.argv[1]) + 1):
        state = {"w": 0.9 * state["w"] + 0.1}
        manager.save(step, args=ocp.args.StandardSave(state))
