"""Training scripts with one omission each, and a helper that rehearses a script."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from agents import COMMAND

#: Starts quickly, and never ends by itself.
NUMPY = """
import itertools, os, sys, time
import numpy as np
import tierkeep

weights, velocity, generator = np.ones(4), np.zeros(4), np.random.default_rng()
state = {"weights": weights, "velocity": velocity, "generator": generator}
with tierkeep.Checkpointer("ckpt/run", every=1000) as ckpt:
    found = ckpt.restore(state)
    for step in itertools.count(found.step + 1 if found else 1):
        velocity += generator.random(4)
        weights -= velocity
        ckpt.step(step, state)
"""

#: Its gradients differ in the last bits from start to start, as on a GPU.
NOISY = """
import os
import numpy as np
import tierkeep

weights, momentum = np.zeros((2, 999), "f4")
state = {"weights": weights, "momentum": momentum}
with tierkeep.Checkpointer("run") as ckpt:
    found = ckpt.restore(state)
    for step in range(found.step + 1 if found else 1, 100):
        rounding = 1 + np.frombuffer(os.urandom(999), "u1") % 3 * 1e-7
        momentum[:] = 0.9 * momentum + (weights - np.sin(np.arange(999) ** 2 + step)) * rounding
        weights -= 0.1 * momentum
        ckpt.step(step, state)
"""

#: Omits the entry that its argument names.
TORCH = """
import copy, os, random, sys
import numpy as np
import torch
from torchdata.stateful_dataloader import StatefulDataLoader
import tierkeep

omitted = sys.argv[1]
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))
average = copy.deepcopy(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1000)
scaler = torch.amp.GradScaler("cpu")
kind = torch.utils.data.DataLoader if omitted == "position" else StatefulDataLoader
loader = kind(torch.randn(40, 4), batch_size=4)
noise = torch.Generator().manual_seed(1)
progress = {"epoch": 0}

class Curriculum:
    level = 0
    def state_dict(self):
        return {} if omitted == "level" else {"level": self.level}
    def load_state_dict(self, state):
        vars(self).update(state)

curriculum = Curriculum()
curriculum.level = 0
names = "model average optimizer scheduler scaler loader noise progress curriculum".split()
state = {name: globals()[name] for name in names} | {"rng": tierkeep.Rng()}
state.pop({"position": "loader", "numpy": "rng"}.get(omitted, omitted), None)
if omitted == "numpy":
    state["torch"] = torch.default_generator
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
    torch.manual_seed(int(os.environ["RANK"]))

with tierkeep.Checkpointer("run", every=4, ranks=[0] if omitted == "rank" else None) as ckpt:
    found = ckpt.restore(state)
    step = found.step if found else 0
    while True:
        for rows in loader:
            curriculum.level += 1
            rows = rows + torch.randn(4, generator=noise) / curriculum.level + progress["epoch"]
            if omitted == "numpy":
                rows = rows * np.random.rand()
            optimizer.zero_grad()
            scaler.scale(model(rows).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            for mean, param in zip(average.parameters(), model.parameters()):
                mean.data.lerp_(param.data, 0.1)
            step += 1
            ckpt.step(step, state)
        progress["epoch"] += 1
"""

#: Counts batches, and updates the weights at every eighth. The batch norm changes at each one.
ACCUMULATING = """
import torch
import tierkeep

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
optimizer = torch.optim.Adam(model.parameters())
state = {"model": model, "rng": tierkeep.Rng(), "optimizer": optimizer}
with tierkeep.Checkpointer("run", every=1000) as ckpt:
    found = ckpt.restore(state)
    for step in range(found.step + 1 if found else 1, 5000):
        (model(torch.randn(8, 4)) - torch.randn(8, 4)).square().mean().backward()
        if step % 8 == 0:
            optimizer.step()
            optimizer.zero_grad()
        ckpt.step(step, state)
"""

JAX = """
import sys
import jax, optax
import tierkeep

optimizer = optax.adam(0.1)
key = jax.random.key(0)
params = jax.random.normal(key, (4, 3))
moments = optimizer.init(params)

def state():
    return {name: globals()[name] for name in ("params", "moments", "key") if name != sys.argv[1]}

with tierkeep.Checkpointer("run") as ckpt:
    found = ckpt.restore(state())
    globals().update(found.state if found else {})
    for step in range(found.step + 1 if found else 1, 1000):
        key, use = jax.random.split(key)
        updates, moments = optimizer.update(params * jax.random.normal(use, (4, 3)), moments)
        params = optax.apply_updates(params, updates)
        ckpt.step(step, state())
"""

DCP = """
import sys
import torch
import torch.distributed.checkpoint as dcp
import tierkeep.torch

state = {"weights": torch.ones(4)}
start = tierkeep.latest_step("run") or 0
if start:
    dcp.load(state, checkpoint_id=f"tierkeep://run/step-{start}")
for step in range(start + 1, 13):
    state["weights"] *= 1.5
    writer = tierkeep.torch.StorageWriter(f"run/step-{step}")
    dcp.async_save(state, storage_writer=writer).result()
"""

LIGHTNING_IO = """
import lightning.pytorch as pl
import torch
import tierkeep.lightning

class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)
    def training_step(self, rows):
        return self.net(rows).square().mean()
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())

saver = pl.callbacks.ModelCheckpoint("run", save_last=True)
plugins = [tierkeep.lightning.CheckpointIO()]
trainer = pl.Trainer(max_epochs=4, logger=False, callbacks=[saver], plugins=plugins)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.eye(4)), ckpt_path="last")
"""

#: These two know nothing of tierkeep. Their states have log folders and timings.
LIGHTNING = (
    LIGHTNING_IO.replace("import tierkeep.lightning", "").partition("saver =")[0]
    + """
from torchdata.stateful_dataloader import StatefulDataLoader
pl.Trainer(max_epochs=4, default_root_dir="..").fit(Model(), StatefulDataLoader(torch.eye(4)))
"""
)

TRAINER = """
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_embd=8, n_layer=1, n_head=1))
rows = [dict.fromkeys(["input_ids", "labels"], [n, n + 1, 0]) for n in range(24)]
often = {"eval_strategy": "steps", "eval_steps": 2, "logging_steps": 3, "save_steps": 3}
args = TrainingArguments("out", max_steps=30, report_to=[], **often)
Trainer(model, args, train_dataset=rows, eval_dataset=rows).train()
"""

ORBAX_V1 = """
import os
import jax.numpy as jnp
import orbax.checkpoint.experimental.v1 as ocp
import tierkeep.orbax

state = {"weights": jnp.ones(4)}
with ocp.training.Checkpointer(os.path.abspath("run"), context=tierkeep.orbax.context()) as saver:
    start = saver.latest.step if saver.latest else 0
    state = saver.load(start, state) if start else state
    for step in range(start + 1, 7):
        state = {"weights": state["weights"] * 1.5}
        saver.save(step, state)
"""


def changed(script: str, *pairs: str) -> str:
    for old, new in zip(pairs[::2], pairs[1::2], strict=True):
        assert old in script
        script = script.replace(old, new)
    return script


def files(*folders: Path) -> dict[Path, object]:
    paths = (path for folder in folders for path in folder.rglob("*"))
    return {p: p.is_file() and (p.stat().st_mtime_ns, p.read_bytes()) for p in paths}


def rehearse(folder: Path, ram: Path, *arguments: object) -> dict[str, Any]:
    """The result. Also checks the exit code, and that no file has changed or is left."""
    before = files(folder, ram)
    command = [COMMAND, "rehearse", "--json", *map(str, arguments)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    print(done.stderr, done.stdout)
    result = json.loads(done.stdout)
    assert done.returncode == (result["verdict"] not in ("exact", "within_noise"))
    assert result["starts"] <= 4
    assert files(folder, ram) == before
    return result


def python(script: str, *arguments: str) -> list[str]:
    return ["--", sys.executable, "-c", script, *arguments]
