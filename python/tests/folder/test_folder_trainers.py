"""Real trainers under `tierkeep run`: each resumes in a wiped folder, to the same weights."""

import os
import shutil
import signal

import processes
import pytest
from folder_jobs import end, saved_steps, start, start_in_lab
from nodes_job import cluster, store
from repository import ROOT
from servers import BUCKET

pytestmark = pytest.mark.long

EXAMPLE = ROOT / "examples/any-trainer/train.py"

HEAD = """
import os
out, last, resume = os.environ["OUT"], int(os.environ["LAST"]), os.environ["RESUME"]
"""
TORCH = f"""{HEAD}
import torch
torch.manual_seed(len(resume))  # A start from nothing gives other weights.
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters())
batch = lambda step: torch.full((1, 4), step + float(os.environ.get("RANK", 0)))
"""
DCP = f"""{TORCH}
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
state = lambda step: dict(zip("mos", (*get_state_dict(model, optimizer), step)))
loaded = state(0)
if resume:
    dcp.load(loaded, checkpoint_id=f"{{out}}/{{resume}}")
    set_state_dict(model, optimizer, model_state_dict=loaded["m"], optim_state_dict=loaded["o"])
for step in range(loaded["s"] + 1, last + 1):
    model(batch(step)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    dcp.save(state(step), checkpoint_id=f"{{out}}/step-{{step}}")
torch.distributed.barrier()
print("weights", [it.tolist() for it in model.parameters()])
"""
DEEPSPEED = f"""{TORCH}
import deepspeed
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
deepspeed.init_distributed("gloo")
config = dict(train_micro_batch_size_per_gpu=1, zero_optimization=dict(stage=2))
config["zero_optimization"].update(reduce_bucket_size=1000, allgather_bucket_size=1000)
config["checkpoint"] = dict(use_node_local_storage=True)
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
engine.load_checkpoint(out)
for step in range(engine.global_steps, last):
    engine.backward(engine(batch(step)).sum())
    engine.step()
    engine.save_checkpoint(out)
print("weights", [it.tolist() for it in model.parameters()])
"""
LIGHTNING = f"""{TORCH}
import lightning.pytorch as pl
class Module(pl.LightningModule):
    def training_step(self, rows, index):
        return self.model(rows).sum()
    def configure_optimizers(self):
        return optimizer
module = Module()
module.model = model
saving = pl.callbacks.ModelCheckpoint(out, save_last=SAVE_LAST)
trainer = pl.Trainer(max_epochs=last, callbacks=saving, logger=False, enable_progress_bar=False)
path = "last" if SAVE_LAST else f"{{out}}/{{resume}}" if resume else None
trainer.fit(module, torch.utils.data.DataLoader(batch(1)), ckpt_path=path)
print("weights", [it.tolist() for it in model.parameters()])
"""
ORBAX = f"""{HEAD}
import numpy as np, orbax.checkpoint as ocp
with ocp.CheckpointManager(out, options=ocp.CheckpointManagerOptions(max_to_keep=1)) as manager:
    state, first = dict(w=np.arange(4.0) + len(resume)), manager.latest_step() or 0
    if first:
        state = manager.restore(first, args=ocp.args.StandardRestore(state))
    for step in range(first + 1, last + 1):
        state = dict(w=state["w"] * 3 + step)
        manager.save(step, args=ocp.args.StandardSave(state))
print("weights", state)
"""


def weights(*ranks):
    ends = [processes.ended(rank, 600) for rank in ranks]
    assert not any(code for code, *_ in ends), ends
    return next(line for line in ends[0][1].splitlines() if line.startswith("weights"))


@pytest.mark.parametrize(
    ("script", "name"),
    [
        pytest.param(f"SAVE_LAST = None{LIGHTNING}", "epoch=1-step=2.ckpt", id="lightning"),
        pytest.param(f"SAVE_LAST = True{LIGHTNING}", "last.ckpt", id="lightning-last"),
        pytest.param(f"SAVE_LAST = 'link'{LIGHTNING}", "epoch=1-step=2.ckpt", id="lightning-link"),
        pytest.param(ORBAX, "2", id="orbax"),
    ],
)
def test_a_trainer_resumes_in_a_wiped_folder(run, tmp_path, script, name):
    out = tmp_path / "out"
    expected = weights(processes.python(script, OUT=f"{out}-plain", LAST="4", RESUME=""))
    for last, resume in ((2, ""), (4, name)):
        (job,) = start(run, [out], resumes=resume)
        found = weights(processes.python(script, OUT=str(out), LAST=str(last), RESUME=resume))
        end(job, code=1)
        assert saved_steps(run)[-1] == last
        shutil.rmtree(out)
    assert found == expected


def test_the_trainer_step_waits_for_the_random_state_of_its_last_rank(run, tmp_path):
    from transformers import BertConfig, BertModel

    out, plain, model = tmp_path / "out", tmp_path / "plain", tmp_path / "model"
    sizes = {"vocab_size": 9, "hidden_size": 12, "intermediate_size": 8, "num_hidden_layers": 1}
    BertModel(BertConfig(**sizes)).save_pretrained(model)
    flags = ("--model", model, "--steps=4", "--save-steps=2")
    weights(*processes.start(2, EXAMPLE, plain, *flags))
    (job,) = start(run, [out])
    late = (plain / "checkpoint-2/rng_state_1.pth").rename(tmp_path / "late")
    (plain / "checkpoint-2").rename(out / "checkpoint-2")
    assert "only 1 of 2 files" in job.expect("checkpoint-2")
    late.rename(out / "checkpoint-2/rng_state_1.pth")
    end(job)
    assert saved_steps(run) == [2]


def test_the_deepspeed_step_waits_for_the_optimizer_of_its_last_rank(run, tmp_path, monkeypatch):
    out, plain = tmp_path / "out", tmp_path / "plain"
    for name, value in {"OUT": plain, "LAST": 1, "RESUME": "", "LOCAL_RANK": 0}.items():
        monkeypatch.setenv(name, str(value))
    weights(*processes.start(2, DEEPSPEED.replace("storage=True", "storage=False")))
    max(plain.rglob("*_optim_states.pt")).unlink()
    (job,) = start(run, [out])
    for name in ("global_step1", "latest"):
        (plain / name).rename(out / name)
    end(job, is_saved=False)
    assert "NOT saved: only 1 of 2 files" in job.log


@pytest.mark.parametrize(
    ("source", "name"), [(DCP, "step-2"), (DEEPSPEED, "global_step2")], ids=["dcp", "deepspeed"]
)
def test_two_nodes_resume_with_one_wiped_and_the_bucket_down(tmp_path, source, name):
    (script := tmp_path / "train.py").write_text(source)

    def train(folder, last, resume=""):
        job = {"OUT": f"{lab.here}/disk/{folder}", "LAST": str(last), "RESUME": resume}
        job |= {"MASTER_ADDR": "n0", "MASTER_PORT": "29500", "WORLD_SIZE": "2", "LOCAL_RANK": "0"}
        return weights(*[
            processes.python_on_node(node.pid, script, RANK=str(rank), **job)
            for rank, node in enumerate(lab.nodes)
        ])  # fmt: skip

    with cluster(2) as lab, store(lab) as keys:
        words = [f"s3://{BUCKET}/gpt", "--accept-older", f"--disk={lab.here}/disk/runs"]
        words += [f"--option={key}={value}" for key, value in keys.items()]
        expected = train("plain", 4)
        nodes = start_in_lab(lab.nodes, *words)
        train("out", 2)
        end(*nodes, code=1)
        os.kill(keys.pid, signal.SIGKILL)
        lab.nodes[0].kill_all()
        lab.nodes[0].replace()
        nodes = start_in_lab(lab.nodes, *words, resumes=name)
        assert train("out", 4, name) == expected
        for node in nodes:
            node.expect("as step 4")
            node.exit(0)
        nodes[0].expect("makes no progress")
        for node in nodes:
            node.kill()
