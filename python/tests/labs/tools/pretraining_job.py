"""What the jobs of MaxText and torchtitan share with each other and with their test."""

import hashlib
import json
import random
import time
from pathlib import Path

LAST_STEP = 45
#: The interval of the trainer's own checkpoints.
NATIVE_EVERY = 18
VOCABULARY = 96


def documents():
    """Random tokens, so that a wrong data position changes the loss."""
    rng = random.Random(1)
    return [rng.choices(range(3, VOCABULARY), k=rng.randint(4, 14)) for _ in range(600)]


def log_loss(step, loss):
    with Path("losses.jsonl").open("a") as file:
        print(json.dumps({"step": step, "learning/loss": loss}), file=file)


def hold(step):
    """Waits while the file `hold-STEP` exists. `step` is the newest that may have been saved."""
    gate = Path(f"hold-{step}")
    if gate.exists():
        Path(f"held-{step}").touch()
    while gate.exists():
        time.sleep(0.05)


def write_hashes(weights):
    hashes = {name: hashlib.sha256(array.tobytes()).hexdigest() for name, array in weights.items()}
    Path("weights.json").write_text(json.dumps(hashes))
