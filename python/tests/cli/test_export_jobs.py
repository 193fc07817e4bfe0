"""Exports of jobs with several ranks, and of the libraries in the zoo."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from repository import python_path

pytestmark = pytest.mark.long

RANKS = """
import pathlib, peft, torch, transformers
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard
from exports import *
from test_export_state import trainer_of

dist.init_process_group("gloo")
here, rank = pathlib.Path.cwd(), dist.get_rank()
mesh = dist.init_device_mesh("cpu", (2,))
lora = lambda: peft.get_peft_model(llama(), peft.LoraConfig(init_lora_weights=False))
for name, make in ("full", mixtral), ("lora", lora):
    save(here / name, {"model": fully_shard(make(), mesh=mesh)})
    dist.barrier()
    folder = exported(here / name, *["--rank=1"] * rank, name=f"{name}{rank}")
    if name == "lora":
        assert_same_logits(peft.PeftModel.from_pretrained(llama(), folder), make())
        if rank:
            break  # In a process group, transformers saves only on rank 0.
        folder = exported(here / name, "--merge", "--rank=1", name="merged")
    assert_same_logits(transformers.AutoModelForCausalLM.from_pretrained(folder), make())

first = trainer_of("plain", "own", save_steps=3)
keeper = tierkeep.transformers.CheckpointCallback("ddp", every=3, keep_every=3)
torch.manual_seed(rank)
first.train(resume_from_checkpoint=keeper.newest(first))
dist.barrier()
if rank == 0:
    exported(here / "ddp", "--state", "--step=3", name="checkpoint-3")
    export(here / "full", "dcp/", "--state").check_returncode()  # Outside this process group.
dist.barrier()
zeros = {name: t * 0 for name, t in fully_shard(mixtral(), mesh=mesh).state_dict().items()}
dcp.load({"model": zeros}, checkpoint_id="dcp")
assert_equal({name: t.full_tensor() for name, t in zeros.items()}, dict(mixtral().state_dict()))
resumed = []
for folder in "checkpoint-3", "own/checkpoint-3":
    trainer = trainer_of("plain", "again", save_strategy="no")
    trainer.train(resume_from_checkpoint=folder)
    resumed.append(trainer.model.state_dict())
assert_equal(*resumed)
dist.destroy_process_group()
"""

DIFFUSERS = """
import pathlib, diffusers
from exports import *

model = diffusers.AutoencoderKL(block_out_channels=[4], norm_num_groups=2)
save(run := pathlib.Path("run"), {"vae": model})
opened = diffusers.AutoencoderKL.from_pretrained(exported(run, "--prefix=vae"))
assert_equal(opened.state_dict(), model.state_dict())
"""

EMA = """
import copy, pathlib, accelerate, diffusers, tierkeep.accelerate
from diffusers.training_utils import EMAModel
from exports import *

kind = diffusers.UNet2DModel
blocks = {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"]}
unet = kind(8, block_out_channels=[8], norm_num_groups=2, layers_per_block=1, **blocks)
ema = EMAModel(unet.parameters(), model_cls=kind, model_config=unet.config)
accelerator = accelerate.Accelerator(cpu=True)
unet, optimizer = accelerator.prepare(unet, torch.optim.AdamW(unet.parameters(), 0.01))
accelerator.register_for_checkpointing(ema)

def hook(models, weights, folder):
    ema.save_pretrained(f"{folder}/unet_ema")
    models[0].save_pretrained(f"{folder}/unet")

accelerator.register_save_state_pre_hook(hook)
for _ in range(4):
    unet(torch.randn(2, 3, 8, 8), 1).sample.square().mean().backward()
    optimizer.step()
    ema.step(unet.parameters())
with tierkeep.accelerate.Keeper(accelerator, run := pathlib.Path("ema")) as keeper:
    keeper.save(4)
save(plain := pathlib.Path("plain"), {"unet": unet, "ema": ema})
asked = export(run, "out/").stderr
assert "--weights unet_ema" in asked and "--weights unet " not in asked, asked

def images(pipeline):
    seed = torch.Generator().manual_seed(0)
    return pipeline(generator=seed, num_inference_steps=2, output_type="np").images

ema.copy_to((final := copy.deepcopy(unet)).parameters())
assert not torch.equal(final.conv_in.weight, unet.conv_in.weight)
published = diffusers.DDPMPipeline(final.eval(), diffusers.DDPMScheduler())
for name, source, *flags in [
    ("unet_ema", run), ("custom_checkpoint", run), ("ema", plain, "--prefix=unet")
]:
    published.save_config(folder := f"pipeline-{name}")
    published.scheduler.save_pretrained(f"{folder}/scheduler")
    exported(source, f"--weights={name}", *flags, name=f"{folder}/unet")
    opened = diffusers.DiffusionPipeline.from_pretrained(folder)
    assert_equal(opened.unet.state_dict(), final.state_dict())
    assert_equal(images(opened), images(published))
"""

QLORA = """
import pathlib, peft, tierkeep.torch
from exports import *

llama().save_pretrained("base")
load = transformers.AutoModelForCausalLM.from_pretrained
four_bits = {"quantization_config": transformers.BitsAndBytesConfig(load_in_4bit=True)}
model = peft.get_peft_model(load("base", **four_bits), peft.LoraConfig(init_lora_weights=False))
save(run := pathlib.Path("qlora"), tierkeep.torch.training_state(model, trainable_only=True))
adapter, merged = exported(run, name="adapter"), exported(run, "--merge", name="merged")
assert_same_logits(peft.PeftModel.from_pretrained(load("base", **four_bits), adapter), model)
assert_same_logits(load(merged), peft.PeftModel.from_pretrained(llama(), adapter))
"""


def run_script(folder, text, launcher=(), paths=()):
    (folder / "job.py").write_text(text)
    env = os.environ | python_path(Path(__file__).parent, *paths)
    subprocess.run([sys.executable, *launcher, "job.py"], cwd=folder, env=env, check=True)


def test_two_rank_fsdp2_and_trainer_checkpoints_can_be_exported(ram, tmp_path):
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    run_script(tmp_path, RANKS, [*torchrun, "--nproc-per-node=2"])


def test_a_diffusers_pipeline_loads_the_exported_ema(ram, tmp_path):
    run_script(tmp_path, EMA, paths=[f"{sys.prefix}/zoo"])


def test_diffusers_and_qlora_checkpoints_can_be_exported(ram, tmp_path):
    run_script(tmp_path, DIFFUSERS + QLORA, paths=[f"{sys.prefix}/zoo"])
