"""The programs that are compared, and the examples and guides that are not."""

from __future__ import annotations

from fnmatch import fnmatch
from pathlib import Path

from comparison.releases.program import Program, Start, files_with_scripts

NOT_COVERED = {
    "docs/guides/buckets.md": "its two lines save nothing, and name a real bucket",
    "docs/guides/convert.md": "it shows parts of the scripts in examples/convert",
    "docs/guides/transformers.md": "it downloads models; the examples use the same callback",
    "docs/start/recipes.md": "its scripts need wandb, TensorBoard and Gymnasium",
    "examples/adapters/small.py": "it is no program; the other examples import it",
    "examples/convert/before.py": "it does not use tierkeep",
    "examples/convert/task.py": "it is no program; the other scripts import it",
    "examples/demo/*": "the demo kills at moments that depend on the clock",
    "examples/kubernetes/train_jax.py": "it needs a coordinator; guide-jax has the same loop",
    "examples/nvrx/train.py": "it needs torchrun and NVIDIA's resiliency extension",
    "examples/torchtitan/train.py": "it needs torchrun and an environment with torchtitan",
}

BUCKET = "file://$PWD/bucket/job"
TWICE = [Start(), Start()]
STOPPED = [Start(stop_after_update=17), Start()]
KILLED = [Start("ckpt/demo --kill-at 17"), Start("ckpt/demo")]
STOPPED_AND_KILLED = [Start("ckpt/demo", stop_after_update=7), *KILLED]
#: The third start finds a finished job.
STOPPED_AND_MOVED = [Start(stop_after_update=5), Start(), Start(is_new_machine=True)]
#: The default of `tierkeep run` is "auto", which depends on the clock.
FIXED_SCHEDULE = {"TIERKEEP_EVERY": "3"}
#: Orbax commits in the background, so a kill would race with it.
AWAIT_ORBAX = {"kill_if_due(step,": "manager.wait_until_finished(); kill_if_due(step,"}
#: Forked ranks exit without closing their run, which would race with retention.
CLOSE_ENGINE = {"deepspeed.comm.": "engine.checkpoint_engine.ckpt.close(); deepspeed.comm."}
HANDLER = f"tierkeep.orbax.Handler('{BUCKET}', disk='$PWD/disk', object_every=12)"

NAMES = """
import os, subprocess, fsspec, torch, tierkeep, tierkeep.torch
import torch.distributed.checkpoint as dcp

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters())
state = {"model": model, "optimizer": optimizer, "rng": tierkeep.Rng()}
state_dict = model.state_dict()
dataset = loader = torch.randn(200, 4)
rank, world_size, epochs = 0, 1, 4

def train(model, optimizer, batch):
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()

def evaluate(model):
    return 200 - step
"""
FIRST_RUN = """
if not os.path.exists("ckpt/first"):
    with tierkeep.Checkpointer("ckpt/first") as ckpt:
        ckpt.save(1, state)
"""
PARENT = """
if not os.path.exists("ckpt/demo"):
    with tierkeep.Checkpointer("ckpt/demo", every=100, keep_every=100) as ckpt:
        for step, batch in ckpt.loop(state, 300, data=loader):
            train(model, optimizer, batch)
"""
OLD_CHECKPOINTS = """
from torch.distributed.checkpoint.state_dict import get_state_dict

if not os.path.exists("dcp"):
    train(model, optimizer, dataset)
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "step-500.pt")
    weights, moments = get_state_dict(model, optimizer)
    dcp.save({"model": weights, "optim": moments}, checkpoint_id="dcp/step-500")

def export():
    if not os.path.exists("final"):
        for flags in ("--to final.pt", "--to final/"):
            command = f"tierkeep export ckpt/from-torch --state {flags}"
            subprocess.run(command.split(), check=True, stdout=2)
"""
BASE_MODEL = """
import torch, transformers

torch.manual_seed(0)
sizes = dict(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
transformers.BertModel(transformers.BertConfig(vocab_size=32, **sizes)).save_pretrained("../base")
"""
#: Each start writes one step. Of several, the launcher would skip some if it is slow.
FINE_TUNE = "out --model ../base --steps 8 --save-steps 4"

PROGRAMS = {
    "torch": Program("examples/adapters/torch_loop.py", STOPPED_AND_KILLED),
    "accelerate": Program("examples/adapters/accelerate_loop.py", STOPPED_AND_KILLED),
    "lightning": Program("examples/adapters/lightning_trainer.py", STOPPED_AND_KILLED),
    "transformers": Program("examples/adapters/transformers_trainer.py", STOPPED_AND_KILLED),
    "deepspeed": Program("examples/adapters/deepspeed_zero.py", KILLED, edits=CLOSE_ENGINE),
    "torch-checkpointing": Program("examples/adapters/torch_checkpointing_loop.py", KILLED),
    "jax": Program("examples/adapters/jax_loop.py", KILLED),
    "orbax": Program(
        "examples/adapters/orbax_manager.py",
        KILLED,
        runs=["ckpt/demo/tierkeep/default"],
        edits=AWAIT_ORBAX,
    ),
    "orbax-bucket": Program(
        "examples/adapters/orbax_manager.py",
        KILLED,
        runs=[BUCKET, "disk/job"],
        edits=AWAIT_ORBAX | {"options=options": f"options=options, item_handlers={HANDLER}"},
    ),
    "fsdp": Program(
        "examples/kubernetes/train_torch.py",
        [Start(stop_after_save=50), Start()],
        variables={"DEST": "ckpt/demo", "STEPS": "60", "RANK": "0", "WORLD_SIZE": "1"}
        | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"},
        edits={"{ckpt!r}": "", "256, 32": "8, 4", "    kind = ": "    global net; kind = "},
        weights="[parameter.to_local() for parameter in net.parameters()]",
    ),
    "convert": Program("examples/convert/after.py", STOPPED_AND_KILLED),
    "folder-counter": Program(
        "examples/any-trainer/counter.py",
        [Start(), Start(is_new_machine=True)],
        runs=[BUCKET],
        launcher=f"{BUCKET} --folder out",
    ),
    "folder-trainer": Program(
        "examples/any-trainer/train.py",
        [Start(FINE_TUNE, stop_after_update=6), Start(FINE_TUNE, is_new_machine=True)],
        runs=[BUCKET, "disk/job"],
        launcher=f"{BUCKET} --disk disk --folder out",
        before=BASE_MODEL,
    ),
    "run-tiny": Program(
        "examples/any-trainer/tiny.py",
        [Start("6", stop_after_update=4), Start("6"), Start("8", is_new_machine=True)],
        runs=[BUCKET],
        launcher=BUCKET,
        variables=FIXED_SCHEDULE,
        edits={"n_embd=8": "vocab_size=32, n_embd=8"},
        weights="model",
    ),
    "run-manager": Program(
        "examples/pretraining/tiny.py",
        [Start("100", stop_after_save=40), Start("100")],
        runs=[BUCKET],
        launcher=BUCKET,
        variables={"TIERKEEP_EVERY": "20"},
        weights="state",
    ),
    "run-trainer": Program(
        "publishing_trainer.py",
        STOPPED_AND_MOVED,
        runs=[BUCKET],
        launcher=BUCKET,
        variables=FIXED_SCHEDULE,
        weights="model",
    ),
    "run-lightning": Program(
        "publishing_lightning.py",
        STOPPED_AND_MOVED,
        runs=[BUCKET],
        launcher=BUCKET,
        variables=FIXED_SCHEDULE,
        weights="model",
    ),
    "stopped-loop": Program(
        "stopped_loop.py", [Start(stop_after_save=20), Start()], weights="state"
    ),
    "readme": Program(
        "README.md", STOPPED, ["ckpt/gpt"], edits={"5_00": "6", "% 1000": "% 20"}, weights="model"
    ),
    "tutorial": Program(
        "docs/start/tutorial.md", STOPPED, ["ckpt/gpt"], edits={"5_000": "105"}, weights="model"
    ),
    "runs": Program(
        "docs/start/runs.md",
        [Start("--steps 300"), Start("--steps 400 --rollback-to 200 --lr 0.001")],
        before=NAMES + FIRST_RUN,
        edits={'Checkpointer("ckpt/demo")': 'Checkpointer("ckpt/first")'}
        | {'load("ckpt/demo"': 'load("ckpt/first"'},
        runs=["ckpt/demo", "ckpt/first"],
        weights="model",
    ),
    "guide-experiments": Program(
        "docs/guides/experiments.md",
        TWICE,
        runs=["ckpt/demo", "ckpt/slower"],
        before=NAMES + PARENT,
        variables={"TIERKEEP_EVERY": "50"},
        edits={"train(batch)": "train(model, optimizer, batch)"},
        weights="model",
    ),
    "guide-export": Program(
        "docs/guides/export.md",
        TWICE,
        runs=["ckpt/from-torch", "ckpt/from-dcp"],
        # The metadata of newer releases of torch needs it, which 0.4.0 does not know.
        variables={"TIERKEEP_ALLOW_PICKLE": "builtins:getattr"},
        before=NAMES + OLD_CHECKPOINTS,
        edits={"saved = torch.load(": "export(); saved = torch.load("},
        weights="model",
    ),
    "guide-failures": Program(
        "docs/guides/failures.md",
        TWICE,
        runs=["ckpt/spot", "ckpt/hang"],
        edits={"time.sleep(10)": "pass"},
        weights="state",
    ),
    "guide-frameworks": Program(
        "docs/guides/frameworks.md", TWICE, runs=["ckpt/gpt"], before=NAMES, weights="model"
    ),
    "guide-jax": Program(
        "docs/guides/jax.md",
        [Start(stop_after_save=100), Start()],
        runs=["ckpt/jax"],
        weights="tierkeep.load('ckpt/jax', include=['params/*'])['params']",
    ),
    "guide-loop": Program(
        "docs/guides/loop.md",
        [*STOPPED, Start()],
        runs=["ckpt/gpt", "ckpt/epochs"],
        before=NAMES,
        variables={"TIERKEEP_EVERY": "50"},
        weights="model",
    ),
    "guide-pytorch": Program(
        "docs/guides/pytorch.md",
        [Start(stop_after_update=60), Start()],
        runs=["ckpt/gpt"],
        before=NAMES,
        weights="model",
    ),
}


def forgotten(tree: Path) -> list[str]:
    """The examples and guides in `tree` that have neither a program nor a reason."""
    known = [*NOT_COVERED, *(program.file for program in PROGRAMS.values())]
    files = files_with_scripts(tree)
    return [file for file in files if not any(fnmatch(file, pattern) for pattern in known)]
