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


def run_ranks(script: str, folder: Path, ranks: int) -> list[Any]:
    return [_printed(*processes.ended(it)) for it in processes.start(ranks, script, folder / "run")]


def run_trainer(folder: Path, steps: int) -> Any:
    def fork(link: str) -> processes.Process:
        return processes.python(TRAINER, link, steps, folder)

    return _printed(*launching.run(["run"], fork, folder))
