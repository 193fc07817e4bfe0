"""The smallest trainer: each start resumes from out/ckpt.pt, takes one step and saves."""

from pathlib import Path

import torch

path = Path("out/ckpt.pt")
step = torch.load(path)["step"] if path.exists() else 0
print("starts at step", step, flush=True)
path.parent.mkdir(exist_ok=True)
torch.save({"step": step + 1}, path)
