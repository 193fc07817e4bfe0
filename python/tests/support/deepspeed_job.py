"""One rank of small fine-tuning jobs with DeepSpeed, under the Trainer or Accelerate."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import signal
from pathlib import Path
from typing import Any

import accelerate
import deepspeed
import peft
import torch
import transformers

import tierkeep.accelerate
import tierkeep.transformers

STEPS = 6
ROWS = [{"input_ids": row, "labels": row} for row in torch.arange(80).view(16, 5) * 7 % 31]


@dataclasses.dataclass
class Job:
    root: str
    #: The name of the output folder and the run. "plain" runs without tierkeep.
    name: str
    stage: int
    host: str = "trainer"
    lora: bool = False
    bf16: bool = False
    #: The job is interrupted after this step: by an exception, or with `kill` by SIGKILL.
    stop: int = 0
    kill: bool = False
    lr: float = 0.01
    #: A saver needs DeepSpeed's files, and adds one for each rank.
    has_saver: bool = False
    zero: dict[str, Any] = dataclasses.field(default_factory=dict)
    config: dict[str, Any] = dataclasses.field(default_factory=dict)
    arguments: dict[str, Any] = dataclasses.field(default_factory=dict)
    options: dict[str, Any] = dataclasses.field(default_factory=dict)
    restore: dict[str, Any] = dataclasses.field(default_factory=dict)

    def run(self) -> None:
        """Trains, and adds the outcome to the folder `results`."""
        accelerate.state.AcceleratorState._reset_state()
        transformers.set_seed(0)
        self.steps, self.keeper = [], None
        result: dict[str, Any] = {"steps": self.steps, "warnings": []}
        handler = logging.Handler(logging.WARNING)
        handler.emit = lambda record: result["warnings"].append(record.getMessage())
        logging.getLogger("tierkeep").handlers = [handler]
        buckets = {"reduce_bucket_size": 10_000, "allgather_bucket_size": 10_000}
        zero = {"stage": self.stage, "stage3_param_persistence_threshold": 20, **buckets}
        zero |= {"stage3_gather_16bit_weights_on_model_save": True, **self.zero}
        config = {"zero_optimization": zero, "bf16": {"enabled": self.bf16}, **self.config}
        config |= {"zero_force_ds_cpu_optimizer": False}  # It would be compiled.
        config |= {"train_micro_batch_size_per_gpu": 1, "gradient_accumulation_steps": 2}
        try:
            with contextlib.suppress(InterruptedError):
                engine = getattr(self, self.host)(config)
                result["weights"] = {n: gathered(p) for n, p in engine.module.named_parameters()}
        except tierkeep.TierkeepError as error:
            result["error"] = str(error)
        if self.keeper and self.keeper.ckpt:
            self.keeper.ckpt.close()
        if os.environ["RANK"] == "0":
            results = Path(self.root, "results")
            torch.save(result, results / f"{len(os.listdir(results)):03}")
        torch.distributed.barrier()

    def model(self) -> Any:
        model = transformers.LlamaForCausalLM.from_pretrained(f"{self.root}/base").train()
        model.model.norm.weight.requires_grad_(False)
        if self.bf16:  # Such a model is restored through its `load_state_dict`.
            model.register_buffer("count", torch.ones(1))
            model.register_load_state_dict_post_hook(lambda *_: None)
        lora = peft.LoraConfig(r=3, lora_dropout=0.1, task_type="CAUSAL_LM")
        return peft.get_peft_model(model, lora) if self.lora else model

    def after_step(self, step: int, lr: float) -> None:
        self.steps.append((step, lr))
        if step == self.stop:
            torch.distributed.barrier()
            if self.kill:
                os.kill(os.getpid(), signal.SIGKILL)
            raise InterruptedError

    def write(self, folder: str) -> None:
        assert list(Path(folder).rglob("*optim_states.pt"))
        torch.save(self.steps, Path(folder, f"steps-{os.environ['RANK']}"))

    def read(self, folder: str | None) -> None:
        if folder:
            assert not list(Path(folder).rglob("*optim_states.pt"))
            self.steps += torch.load(Path(folder, f"steps-{os.environ['RANK']}"))

    def trainer(self, config: dict[str, Any]) -> Any:
        args = transformers.TrainingArguments(
            f"{self.root}/{self.name}-out", max_steps=STEPS, learning_rate=self.lr, bf16=self.bf16,
            per_device_train_batch_size=1, gradient_accumulation_steps=2, deepspeed=config,
            report_to="none", disable_tqdm=True, dataloader_pin_memory=False, warmup_steps=4,
            **{"save_strategy": "no", **self.arguments},
        )  # fmt: skip
        watch = transformers.TrainerCallback()
        watch.on_step_end = lambda _, state, __, optimizer, **___: self.after_step(
            state.global_step, optimizer.param_groups[0]["lr"]
        )
        trainer = transformers.Trainer(
            self.model(), args, train_dataset=ROWS, eval_dataset=ROWS[:2], callbacks=[watch]
        )
        if self.has_saver:
            trainer._save_scaler = self.write
            trainer._load_scaler = self.read
        if self.name != "plain":
            self.keeper = tierkeep.transformers.CheckpointCallback(
                f"{self.root}/{self.name}", **{"every": 2, **self.options}
            )
        trainer.train(self.keeper and self.keeper.newest(trainer, **self.restore))
        return trainer.model_wrapped

    def accelerate(self, config: dict[str, Any]) -> Any:
        acc = accelerate.Accelerator(deepspeed_plugin=accelerate.DeepSpeedPlugin(config))
        model = self.model()
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], self.lr)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)
        model, optimizer, scheduler = acc.prepare(model, optimizer, scheduler)
        if self.has_saver:
            acc.register_save_state_pre_hook(lambda _, __, folder: self.write(folder))
            acc.register_load_state_pre_hook(lambda _, folder: self.read(folder))
        if self.name != "plain":
            run = f"{self.root}/{self.name}"
            self.keeper = tierkeep.accelerate.Keeper(acc, run, every=2, **self.options)
        found = self.keeper and self.keeper.restore(**self.restore)
        for step in range(found.step + 1 if found else 1, STEPS + 1):
            for rows in torch.randint(30, (2, 1, 5)) + acc.process_index:
                with acc.accumulate(model):
                    acc.backward(model(input_ids=rows, labels=rows).loss)
                    scheduler.step()
            self.after_step(step, optimizer.param_groups[0]["lr"])
            if self.keeper:
                self.keeper.step(step)
        return model


def gathered(param: Any) -> torch.Tensor:
    """With a list and gloo, DeepSpeed 0.17 waits only for the last parameter."""
    with deepspeed.zero.GatheredParameters([param]):
        return param.data.clone()


def use_cpus() -> None:
    """Accelerate and the Trainer expect a GPU for DeepSpeed, which itself runs on CPUs."""
    os.environ.update(LOCAL_RANK=os.environ["RANK"], LOCAL_WORLD_SIZE=os.environ["WORLD_SIZE"])
    deepspeed.logger.setLevel("ERROR")
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would be compiled.
    backend = ("gloo", accelerate.DistributedType.MULTI_CPU)
    accelerate.PartialState._prepare_backend = lambda *_, **__: backend
    transformers.training_args.is_torch_bf16_gpu_available = lambda: True
    deepspeed.init_distributed("gloo")
