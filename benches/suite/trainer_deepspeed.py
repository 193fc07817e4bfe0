"""How long a save stalls the Trainer with DeepSpeed: tierkeep's, and the Trainer's own.

Two ranks on CPUs train a Llama in bf16, and make both kinds of save in turns. A stall is that of
the slower rank.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[2] / "python/tests/support"))

import ports
import torch
import torch.distributed as dist
from deepspeed_job import ROWS, use_cpus
from direct import RAM_ONLY
from harness import finish, settle
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from tierkeep.transformers import CheckpointCallback
from tierkeep.transformers._training import Training


def timed(save: Callable[..., None], seconds: list[float]) -> Callable[..., None]:
    def call(*arguments: Any, **options: Any) -> None:
        settle()
        dist.barrier()
        begun = time.perf_counter()
        save(*arguments, **options)
        stall = torch.tensor(time.perf_counter() - begun)
        dist.all_reduce(stall, dist.ReduceOp.MAX)
        seconds.append(stall.item())

    return call


def train(rank: int, folder: Path, stage: int, layers: int, rounds: int) -> None:
    os.environ["RANK"] = str(rank)
    use_cpus()
    zero = {"stage": stage, "reduce_bucket_size": 10**6, "allgather_bucket_size": 10**6}
    zero["stage3_gather_16bit_weights_on_model_save"] = True
    config = {"zero_optimization": zero, "bf16": {"enabled": True}}
    args = TrainingArguments(
        f"{folder}/out", max_steps=rounds + 2, save_steps=1, save_total_limit=1, bf16=True,
        per_device_train_batch_size=1, deepspeed={**config, "train_micro_batch_size_per_gpu": 1},
        report_to="none", disable_tqdm=True, dataloader_pin_memory=False,
    )  # fmt: skip
    sizes = {"vocab_size": 1024, "hidden_size": 512, "intermediate_size": 2048}
    model = LlamaForCausalLM(LlamaConfig(**sizes, num_hidden_layers=layers))
    millions = round(model.num_parameters() / 1e6)
    trainer = Trainer(model, args, train_dataset=ROWS)
    keeper = CheckpointCallback(f"{folder}/run", every=1, keep_last=1, **RAM_ONLY)
    ours: list[float] = []
    theirs: list[float] = []
    Training._save = timed(Training._save, ours)
    trainer._save_checkpoint = timed(trainer._save_checkpoint, theirs)
    trainer.train(keeper.newest(trainer))
    if rank == 0:
        finish({"ours": ours[2:], "theirs": theirs[2:], "millions": millions})


def saves(folder: Path, stage: int, layers: int, rounds: int) -> None:
    os.environ.update(WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(ports.reserve()))
    os.environ.update(TIERKEEP_THREADS="1", OMP_NUM_THREADS="1")
    args = folder, stage, layers, rounds
    torch.multiprocessing.get_context("fork").Process(target=train, args=(1, *args)).start()
    train(0, *args)
