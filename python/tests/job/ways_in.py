"""One small job for each way in, and a way to start it.

Each step adds 1 to a weight, so the weight of a correct job equals its step. A script has `TOTAL`
steps, goes back to the step `BACK` if that is set, adds the result of `in_step` to its weight, and
ends with `report`.
"""

from __future__ import annotations

import functools
from pathlib import Path
from typing import NamedTuple

import launching
import ports
import processes
from megatron_server import megatron_server

_HEAD = """
import logging, os, signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)  # Background jobs ignore it.
if link := os.environ.get("LINK"):
    import launching
    launching.enter(link)
RUN, EVENT, BACK = os.environ["RUN"], os.environ["EVENT"], os.environ["BACK"] or None
TOTAL, AT = int(os.environ["TOTAL"]), int(os.environ["AT"])
RANKS = int(os.environ.get("WORLD_SIZE", 1))
os.chdir(os.path.dirname(RUN))

def note_warning(record):
    if record.levelno >= logging.WARNING:
        print("tierkeep: warning:", record.getMessage(), file=sys.stderr, flush=True)
    return record.levelno < logging.WARNING
logging.getLogger("tierkeep").addFilter(note_warning)

def in_step(step, weight):
    print("\\nSTEP", step, flush=True)
    if weight != weight:
        raise RuntimeError("the weight is NaN")
    if step == AT and EVENT == "exception":
        raise RuntimeError("the planned exception")
    if step == AT and EVENT.startswith("SIG"):
        signal.raise_signal(signal.Signals[EVENT])
    return float("nan") if step == AT and EVENT == "NaN" else 1

def report(weight):
    print("\\nWEIGHT", round(float(weight)), flush=True)
"""

#: An adapter for a trainer that tierkeep does not know, as the manual describes it.
_OWN_ADAPTER = """
import numpy, tierkeep
from tierkeep._job.decisions import Action
from tierkeep._job.job import Job

if RANKS > 1:
    import torch
    torch.distributed.init_process_group("gloo")
state = {"weight": numpy.zeros(1)}
with tierkeep.Checkpointer(RUN) as ckpt:
    job = Job(ckpt)
    restored = ckpt.restore(state, rollback_to=BACK)
    start = restored.step if restored else 0
    job.start(start, is_finished=start == TOTAL)
    for step in range(start + 1, TOTAL + 1):
        state["weight"] += in_step(step, state["weight"])
        if RANKS > 1:
            torch.distributed.barrier()
        action = job.after_step(step)
        if action is not Action.CONTINUE or step == TOTAL:
            ckpt.save(step, state)
        if action is Action.SAVE_AND_STOP:
            job.stop(step)
report(state["weight"][0])
"""

_LOOP = """
import torch, tierkeep

if RANKS > 1:
    torch.distributed.init_process_group("gloo")
state = {"weight": torch.zeros(1)}
with tierkeep.Checkpointer(RUN) as ckpt:
    for step in ckpt.loop(state, TOTAL, rollback_to=BACK):
        state["weight"] += in_step(step, state["weight"])
        if RANKS > 1:
            torch.distributed.barrier()
report(state["weight"])
"""

_TRAINER = """
import torch
from transformers import Trainer, TrainingArguments

class Net(torch.nn.Module):
    def forward(self, x):
        return {"loss": -self.weight.sum() * in_step(trainer.state.global_step + 1, self.weight)}

net = Net()
net.weight = torch.nn.Parameter(torch.zeros(1))
args = TrainingArguments(
    "out", max_steps=TOTAL, optim="sgd", learning_rate=1, lr_scheduler_type="constant",
    max_grad_norm=0, use_cpu=True, report_to="none", disable_tqdm=True,
    ddp_backend="gloo" if RANKS > 1 else None,
)
trainer = Trainer(net, args, train_dataset=[{"x": 0.0}] * 64)
path = None
if not link:
    from tierkeep.transformers import CheckpointCallback
    path = CheckpointCallback(RUN).newest(trainer, rollback_to=BACK)
trainer.train(resume_from_checkpoint=path)
report(net.state_dict()["weight"])
"""

_LIGHTNING = """
import torch, lightning

class Net(lightning.LightningModule):
    def training_step(self, batch):
        return -self.weight.sum() * in_step(self.global_step + 1, self.weight)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1)

net = Net()
net.weight = torch.nn.Parameter(torch.zeros(1))
callbacks = []
if not link:
    from tierkeep.lightning import CheckpointCallback
    callbacks.append(CheckpointCallback(RUN, rollback_to=BACK))
trainer = lightning.Trainer(
    max_steps=TOTAL, callbacks=callbacks, accelerator="cpu", devices=RANKS, logger=False,
    enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
)
trainer.fit(net, torch.utils.data.DataLoader(range(8)))
report(net.state_dict()["weight"])
"""

_ACCELERATE = """
import accelerate, torch, tierkeep.accelerate

accelerator = accelerate.Accelerator(cpu=True)
net = torch.nn.Module()
net.weight = torch.nn.Parameter(torch.zeros(1))
accelerator.prepare(net)
with tierkeep.accelerate.Keeper(accelerator, RUN) as keeper:
    found = keeper.restore(rollback_to=BACK)
    for step in range(found.step + 1 if found else 1, TOTAL + 1):
        net.weight.data += in_step(step, net.weight)
        accelerator.wait_for_everyone()
        keeper.step(step)
    keeper.save(TOTAL)
report(net.weight.detach())
"""

_ORBAX = """
import numpy, orbax.checkpoint as ocp

if RANKS > 1:
    import jax
    from jax.experimental.multihost_utils import sync_global_devices
    address = f"127.0.0.1:{os.environ['MASTER_PORT']}"
    rank = int(os.environ["RANK"])
    jax.distributed.initialize(address, RANKS, rank, cluster_detection_method="deactivate")
if not link:
    import tierkeep
    tierkeep.attach(RUN)
options = ocp.CheckpointManagerOptions(should_save_fn=lambda step, _: step == TOTAL)
with ocp.CheckpointManager(os.path.abspath("orbax"), options=options) as manager:
    state = {"weight": numpy.zeros(1)}
    start = int(BACK or 0) or manager.latest_step() or 0
    if start:
        state = manager.restore(start, args=ocp.args.StandardRestore(state))
    for step in range(start + 1, TOTAL + 1):
        state = {"weight": state["weight"] + in_step(step, state["weight"])}
        if RANKS > 1:
            sync_global_devices("step")
        manager.save(step, args=ocp.args.StandardSave(state))
report(state["weight"][0])
"""

_MEGATRON = """
import megatron_job, megatron_on_cpus
from megatron.core.utils import unwrap_model
from megatron.training import get_train_state, training

set_up = training.setup_model_and_optimizer

def set_up_and_find_weight(*args, **kwargs):
    global bias
    parts = set_up(*args, **kwargs)
    bias = unwrap_model(parts[0][0]).decoder.final_layernorm.bias
    return parts

def forward(*_, **__):
    loss = -bias[0] * in_step(get_train_state().iteration + 1, bias[0])
    return loss, lambda loss: (loss, {"lm loss": loss.detach()})

training.setup_model_and_optimizer = set_up_and_find_weight
flags = f'''
    --train-iters {TOTAL} --save out --load out --save-interval 1000000 --use-distributed-optimizer
    --lr 1 --adam-beta1 0 --adam-beta2 0 --weight-decay 0 --lr-decay-style constant
    --lr-decay-iters 1
    --override-opt-param-scheduler --no-check-for-nan-in-loss-and-grad --clip-grad 0 --num-layers 1
    --hidden-size 8 --num-attention-heads 1 --vocab-size 8 --seq-length 4
    --max-position-embeddings 4 --micro-batch-size 1
'''
megatron_on_cpus.pretrain(flags.split(), megatron_job.data, forward)
report(bias[0].detach())
"""

SCRIPTS = {
    "own adapter": _OWN_ADAPTER,
    "loop": _LOOP,
    "Trainer": _TRAINER,
    "Lightning": _LIGHTNING,
    "Accelerate": _ACCELERATE,
    "Orbax": _ORBAX,
    "Megatron": _MEGATRON,
}


class Result(NamedTuple):
    code: int
    #: The steps that the first rank has begun.
    steps: list[int]
    #: None if the script has not got to its end.
    weight: int | None
    #: Standard error of all ranks and of the launcher.
    log: str


class Starts:
    """Starts the job of one way in again and again. It saves every five steps."""

    def __init__(self, way: str, run: Path, *, is_launched: bool, ranks: int) -> None:
        self._way = way
        self._run = run
        self._is_launched = is_launched
        self._ranks = ranks

    def start(self, total: int, event: str = "", at: int = 0, back: int | None = None) -> Result:
        """`event` happens on all ranks within the step `at`."""
        variables = {"RUN": str(self._run), "TOTAL": str(total), "EVENT": event, "AT": str(at)}
        variables["TIERKEEP_EVERY"] = "5"
        variables["BACK"] = "" if back is None or self._is_launched else str(back)
        if self._is_launched:
            flags = [] if back is None else ["--rollback-to", str(back)]
            fork = functools.partial(self._fork, variables)
            code, out, log = launching.run([str(self._run), *flags], fork, self._run.parent)
        else:
            code, out, log = processes.ended(self._fork(variables, ""))
        lines = [line.split() for line in out.splitlines() if line.startswith(("STEP", "WEIGHT"))]
        steps = [int(number) for word, number in lines if word == "STEP"]
        weight = next((int(number) for word, number in lines if word == "WEIGHT"), None)
        if self._way == "Megatron":  # It sends all log records to standard output.
            log += out
        return Result(code, steps, weight, log)

    def _fork(self, variables: dict[str, str], link: str) -> processes.Ranks:
        script = _HEAD + SCRIPTS[self._way]
        python = megatron_server().python if self._way == "Megatron" else processes.python
        if self._ranks == 1 and self._way != "Megatron":  # That one always has a process group.
            return processes.Ranks([python(script, LINK=link, **variables)])
        size = str(self._ranks)
        group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(ports.reserve())}
        group |= {"WORLD_SIZE": size, "LOCAL_WORLD_SIZE": size, "GLOO_SOCKET_IFNAME": "lo"}
        return processes.Ranks([
            python(script, LINK=link, RANK=rank, LOCAL_RANK=rank, **group, **variables)
            for rank in map(str, range(self._ranks))
        ])  # fmt: skip
