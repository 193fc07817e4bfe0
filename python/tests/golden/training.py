"""Training jobs whose first start is stored as a golden run, and whose second start is a test.

Their arithmetic is exact on every processor.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import launching
import processes

#: An epoch has five steps. Prints the rows and a random number of each step.
LOOP = """
import json, sys, torch, tierkeep

total, seed = map(int, sys.argv[1:])
torch.manual_seed(seed)
loader = torch.utils.data.DataLoader(range(20), batch_size=4, shuffle=True)
state = {"visits": torch.zeros(20, dtype=torch.int64)}
steps = []
with tierkeep.Checkpointer("run", every=100) as ckpt:
    loop = ckpt.loop(state, total, data=loader)
    for step, rows in loop:
        state["visits"][rows] += 1
        steps.append([step, loop.epoch, rows.tolist(), torch.randint(1000, ()).item()])
print(json.dumps({"steps": steps, "visits": state["visits"].tolist()}))
"""

#: Stops after a step. The loader has a large state, and its transform has a generator.
EPOCHS = """
import json, signal, sys, numpy as np, torch, tierkeep

stop, seed = map(int, sys.argv[1:])
torch.manual_seed(seed)

class Rows:
    def __init__(self):
        self.next, self.order = 0, np.arange(100_000) % 16 + seed
        self.noise = np.random.default_rng(seed)
    def __len__(self):
        return 5
    def __iter__(self):
        while self.next < 5:
            self.next += 1
            yield [int(self.order[-self.next]), int(self.noise.integers(1000))]
        self.next = 0
    def state_dict(self):
        return {"next": self.next, "order": self.order}
    def load_state_dict(self, state):
        self.next, self.order = state["next"], state["order"]

steps = []
with tierkeep.Checkpointer("run", every=100) as ckpt:
    loop = ckpt.loop({"w": torch.zeros(1)}, data=Rows(), epochs=3)
    for step, batch in loop:
        steps.append([step, loop.epoch, loop.ends_epoch, batch, torch.randint(1000, ()).item()])
        if step == stop:
            print(json.dumps(steps), flush=True)
            signal.raise_signal(signal.SIGTERM)
print(json.dumps(steps))
"""

#: The data is a generator around a loader. Takes the options of the run and of the loop.
BRANCH = """
import json, sys, torch, tierkeep

path, total, seed, options, how = json.loads(sys.argv[1])
torch.manual_seed(seed)
loader = torch.utils.data.DataLoader(range(20), batch_size=4, shuffle=True)

def endless():
    while True:
        yield from loader

steps = []
with tierkeep.Checkpointer(path, every=100, **options) as ckpt:
    for step, rows in ckpt.loop({"w": torch.zeros(1)}, total, data=endless(), **how):
        steps.append([step, rows.tolist()])
print(json.dumps(steps))
"""

#: Step 2 changes what no `state_dict` has. Prints all weights.
OMITTED = """
import json, sys, torch, tierkeep
from torch.nn.utils import prune

class Outer(torch.optim.SGD):
    def __init__(self, params):
        super().__init__(params, lr=1.0, momentum=0.5)
        self.inner = torch.optim.SGD(params, lr=0.25, momentum=0.5)

model = torch.nn.ModuleList(torch.nn.Linear(2, 1, bias=False) for _ in range(3))
for layer in model:
    layer.weight.data.fill_(1)
frozen, pruned, added = model
master = torch.nn.Parameter(torch.ones(2))
optimizer = Outer([frozen.weight, pruned.weight, master])
with tierkeep.Checkpointer("run", every=100) as ckpt:
    for step in ckpt.loop({"model": model, "optimizer": optimizer}, int(sys.argv[1])):
        if step == 2:
            frozen.requires_grad_(False)
            prune.custom_from_mask(pruned, "weight", torch.tensor([[0, 1]]))
            optimizer.add_param_group({"params": [added.weight]})
        (sum(layer(torch.ones(2)) for layer in model) + master.sum()).backward()
        optimizer.step()
        optimizer.inner.step()
        optimizer.zero_grad()
print(json.dumps({name: it.tolist() for name, it in model.state_dict().items()} | {
    "master": master.tolist()
}))
"""

#: Both stop after a step. An epoch has five steps. They print the rows of each step.
LIGHTNING = """
import json, signal, sys, torch, lightning.pytorch as pl, tierkeep.lightning

stop, seed = map(int, sys.argv[1:])
torch.manual_seed(seed)
steps = []

class Model(pl.LightningModule):
    def __init__(self, activation):
        super().__init__()
        self.save_hyperparameters()
        self.w = torch.nn.Parameter(torch.zeros(()))
    def training_step(self, rows):
        steps.append([self.global_step + 1, rows.tolist()])
        if self.global_step + 1 == stop:
            signal.raise_signal(signal.SIGTERM)
        return self.w * rows.sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1)

pl.Trainer(
    accelerator="cpu", max_epochs=3, logger=False, enable_checkpointing=False,
    enable_progress_bar=False, callbacks=[tierkeep.lightning.CheckpointCallback("run", every=100)],
).fit(Model(torch.nn.ReLU), torch.utils.data.DataLoader(range(20), batch_size=4, shuffle=True))
print(json.dumps(steps))
"""

ACCELERATE = """
import json, signal, sys, torch, accelerate, tierkeep.accelerate

stop, seed = map(int, sys.argv[1:])
torch.manual_seed(seed)
accelerator = accelerate.Accelerator(cpu=True)
loader = torch.utils.data.DataLoader(range(20), batch_size=4, shuffle=True)
model, loader = accelerator.prepare(torch.nn.Linear(1, 1), loader)
steps = []
with tierkeep.accelerate.Keeper(accelerator, "run", every=100) as keeper:
    step = found.step if (found := keeper.restore()) else 0
    while step < 15:
        for rows in loader:
            steps.append([step := step + 1, rows.tolist()])
            if step == stop:
                signal.raise_signal(signal.SIGTERM)
            keeper.step(step)
print(json.dumps(steps))
"""

#: Begins with a model whose folder has generation settings.
GENERATION = """
import transformers, tierkeep

config = transformers.GPT2Config(vocab_size=16, n_positions=4, n_embd=4, n_layer=1, n_head=1)
transformers.GPT2LMHeadModel(config).save_pretrained("base")
transformers.GenerationConfig(num_beams=3).save_pretrained("base")
with tierkeep.Checkpointer("run", init_from="base") as ckpt:
    ckpt.restore(state := {"model": transformers.GPT2LMHeadModel(config)})
    ckpt.save(1, state)
print("null")
"""

#: Each rank has a part of a DTensor, as a tensor subclass with two parts. Prints what it restored.
SUBCLASS = """
import json, os, sys, torch, torch.distributed as dist, tierkeep
from torch.distributed.tensor import DTensor, Shard

class Pair(torch.Tensor):
    def __new__(cls, codes, scales, bits):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)
    def __init__(self, codes, scales, bits):
        self.codes, self.scales, self.bits = codes, scales, bits
    def __tensor_flatten__(self):
        return ["codes", "scales"], self.bits
    @staticmethod
    def __tensor_unflatten__(parts, bits, size, stride):
        return Pair(parts["codes"], parts["scales"], bits)
    @classmethod
    def __torch_dispatch__(cls, function, types, args, kwargs=None):
        if function is torch.ops.aten.copy_.default:
            args[0].codes.copy_(args[1].codes)
            args[0].scales.copy_(args[1].scales)
            return args[0]
        return Pair(args[0].codes, args[0].scales, args[0].bits)  # A view of the same shape.

dist.init_process_group("gloo")
mesh = dist.init_device_mesh("cpu", (2,))
pair = Pair(torch.zeros(4, dtype=torch.uint8), torch.zeros(2), 8)
state = {"moment": DTensor.from_local(pair, mesh, [Shard(0)])}
with tierkeep.Checkpointer(sys.argv[1]) as ckpt:
    found = ckpt.restore(state)
    pair = state["moment"].to_local()
    print(json.dumps({"codes": pair.codes.tolist(), "scales": pair.scales.tolist()}), flush=True)
    pair.codes += torch.arange(4, dtype=torch.uint8) + 4 * dist.get_rank()
    pair.scales += dist.get_rank() + 0.5
    ckpt.save(found.step + 1 if found else 1, state)
dist.barrier()
os._exit(0)
"""

#: Each start adds every weight's index to it. Prints what it has restored.
DDP = """
import json, os, sys, torch, torch.distributed as dist, tierkeep.torch

dist.init_process_group("gloo")
net = torch.nn.Sequential(*(torch.nn.Linear(48, 48, bias=False) for _ in range(3)))
for weight in net.parameters():
    weight.data.zero_()
model = torch.nn.parallel.DistributedDataParallel(net)
own = torch.zeros(())
state = tierkeep.torch.training_state(model, torch.optim.SGD(net.parameters(), 1), own=own)
with tierkeep.Checkpointer(sys.argv[1]) as ckpt:
    found = ckpt.restore(state)
    step = found.step if found else 0
    weights = torch.nn.utils.parameters_to_vector(net.parameters()).tolist()
    print(json.dumps({"step": step, "weights": weights, "own": own.item()}), flush=True)
    for weight, indices in zip(net.parameters(), torch.arange(len(weights)).view(3, 48, 48)):
        weight.data += indices
    own += dist.get_rank() + 1
    ckpt.save(step + 1, state)
dist.barrier()
os._exit(0)
"""

#: Orbax itself saves no step.
MANAGER = """
import json, os, sys, jax.numpy as jnp, orbax.checkpoint as ocp, tierkeep

tierkeep.attach("run", every=3)
args = ocp.args
options = ocp.CheckpointManagerOptions(should_save_fn=lambda step, latest: False)
with ocp.CheckpointManager(os.path.abspath("orbax"), options=options) as manager:
    state, data = {"w": jnp.zeros(4, jnp.int32)}, {"rows": 0}
    start = manager.latest_step() or 0
    if start:
        items = args.Composite(state=args.StandardRestore(state), data=args.JsonRestore())
        found = manager.restore(start, args=items)
        state, data = found.state, found.data
    for step in range(start + 1, int(sys.argv[1]) + 1):
        state, data = {"w": state["w"] + jnp.arange(4)}, {"rows": data["rows"] + 8}
        items = args.Composite(state=args.StandardSave(state), data=args.JsonSave(data))
        manager.save(step, args=items)
print(json.dumps({"start": start, "w": state["w"].tolist(), **data}))
"""

#: Orbax saves only step 4. The state has a list. The job fails after step 4 if it has diverged.
DIVERGING_MANAGER = """
import json, os, sys, jax.numpy as jnp, orbax.checkpoint as ocp, tierkeep

total, diverges_at = json.loads(sys.argv[1])
tierkeep.attach("run", every=1)
options = ocp.CheckpointManagerOptions(should_save_fn=lambda step, latest: step == 4)
with ocp.CheckpointManager(os.path.abspath("orbax"), options=options) as manager:
    state, start = {"params": [jnp.zeros(2)]}, manager.latest_step() or 0
    if start:
        state = manager.restore(start, args=ocp.args.StandardRestore(state))
    for step in range(start + 1, total + 1):
        state = {"params": [state["params"][0] + (jnp.nan if step == diverges_at else 1)]}
        manager.save(step, args=ocp.args.StandardSave(state))
    manager.wait_until_finished()
    assert jnp.isfinite(state["params"][0]).all()
print(json.dumps({"start": start, "params": state["params"][0].tolist()}))
"""

#: Each step adds 1 to every weight. It leaves its last model to `tierkeep run`.
TRAINER = """
import json, os, sys, launching, torch, transformers

launching.enter(sys.argv[1])
os.chdir(sys.argv[3])
trained = []

class Model(torch.nn.Linear):
    def forward(self, x):
        trained.append(trainer.state.global_step + 1)
        return {"loss": -super().forward(x).mean()}

model = Model(4, 1, bias=False)
model.weight.data.zero_()
args = transformers.TrainingArguments(
    "out", max_steps=int(sys.argv[2]), optim="sgd", learning_rate=1.0, max_grad_norm=0,
    lr_scheduler_type="constant", save_strategy="no", report_to="none", use_cpu=True,
)
trainer = transformers.Trainer(model, args, train_dataset=[{"x": torch.ones(4)}] * 64)
trainer.train()
if trained:
    with open("out/log.txt", "a") as log:
        log.writelines(f"{step} " for step in trained)
print(json.dumps({"trained": trained, "weights": model.weight.tolist()}))
"""


def _printed(code: int, output: str, errors: str) -> Any:
    assert code == 0, errors
    return json.loads(output.splitlines()[-1])


def run(script: str, folder: Path, *arguments: object) -> Any:
    return _printed(*processes.ended(processes.python(script, *arguments, cwd=folder)))


def run_branch(folder: Path, path: str, total: int, seed: int, how: Any, **options: Any) -> Any:
    return run(BRANCH, folder, json.dumps([path, total, seed, options, how]))


def run_ranks(script: str, folder: Path, ranks: int) -> list[Any]:
    return [_printed(*processes.ended(it)) for it in processes.start(ranks, script, folder / "run")]


def run_trainer(folder: Path, steps: int) -> Any:
    def fork(link: str) -> processes.Process:
        return processes.python(TRAINER, link, steps, folder)

    return _printed(*launching.run(["run"], fork, folder))
