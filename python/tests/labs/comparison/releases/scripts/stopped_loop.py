"""A loop that evaluates and saves its last step also after a stop."""

import numpy as np

import tierkeep

state = {"weights": np.zeros(8), "best_loss": np.array(9.0)}
with tierkeep.Checkpointer("ckpt/demo", every=10) as ckpt:
    found = ckpt.restore(state)
    for step in range(found.step if found else 0, 100):
        state["weights"] += 1
        ckpt.step(step + 1, state)
        if ckpt.stop_requested():
            break
    state["best_loss"][...] = 1 / state["weights"][0]
    ckpt.save(100, state)
print(f"trained {state['weights'][0]:g} steps")
