"""How long a save stalls the Trainer with DeepSpeed: tierkeep's, and the Trainer's own.

    python benches/trainer_deepspeed.py [--stage 3] [--layers 8]

Two ranks on CPUs train a Llama in bf16, and make both kinds of save in turns. A stall is that of
the slower rank. Prints the medians and their ratio.
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

os.environ.update(DS_ACCELERATOR="cpu", OMP_NUM_THREADS="1")
sys.path.insert(0, str(Path(__file__).parents[1] / "python/tests"))

import ports
import torch
import torch.distributed as dist
from deepspeed_job import ROWS, use_cpus
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

from tierkeep.transformers import CheckpointCallback

SAVES = 11


def timed(save: Callable[..., None], seconds: list[float]) -> Callable[..., None]:
    def call(*arguments: Any, **options: Any) -> None:
        time.sleep(1)  # In a real job, the last save has long reached the disk.
        dist.barrier()
        begun = time.perf_counter()
        save(*arguments, **options)
        stall = torch.tensor(time.perf_counter() - begun)
        dist.all_reduce(stall, dist.ReduceOp.MAX)
        seconds.append(stall.item())

    return call


def train(rank: int, folder: str, stage: int, layers: int) -> None:
    os.environ["RANK"] = str(rank)
    use_cpus()
    zero = {"stage": stage, "reduce_bucket_size": 10**6, "allgather_bucket_size": 10**6}
    zero["stage3_gather_16bit_weights_on_model_save"] = True
    config = {"zero_optimization": zero, "bf16": {"enabled": True}}
    args = TrainingArguments(
        f"{folder}/out", max_steps=SAVES, save_steps=1, save_total_limit=1, bf16=True,
        per_device_train_batch_size=1, deepspeed={**config, "train_micro_batch_size_per_gpu": 1},
        report_to="none", disable_tqdm=True, dataloader_pin_memory=False,
    )  # fmt: skip
    sizes = {"vocab_size": 1024, "hidden_size": 512, "intermediate_size": 2048}
    model = LlamaForCausalLM(LlamaConfig(**sizes, num_hidden_layers=layers))
    millions = model.num_parameters() / 1e6
    trainer = Trainer(model, args, train_dataset=ROWS)
    keeper = CheckpointCallback(f"{folder}/run", every=1, keep_last=1, agent=False)
    ours: list[float] = []
    theirs: list[float] = []
    keeper._save = timed(keeper._save, ours)
    trainer._save_checkpoint = timed(trainer._save_checkpoint, theirs)
    trainer.train(keeper.newest(trainer))
    if rank == 0:
        one, other = statistics.median(ours), statistics.median(theirs)
        print(
            f"ZeRO {stage}, {millions:.0f} M weights: tierkeep {one:.3f} s (first {ours[0]:.3f}), "
            f"Trainer {other:.3f} s (first {theirs[0]:.3f}), ratio {one / other:.2f}"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stage", type=int, default=3)
    parser.add_argument("--layers", type=int, default=8)
    args = parser.parse_args()
    os.environ.update(WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(ports.reserve()))
    with (
        tempfile.TemporaryDirectory() as folder,
        tempfile.TemporaryDirectory(dir="/dev/shm") as ram,
    ):
        os.environ["TIERKEEP_RAM_DIR"] = ram
        torch.multiprocessing.start_processes(
            train, (folder, args.stage, args.layers), 2, start_method="fork"
        )


if __name__ == "__main__":
    main()
