"""A Trainer with every hook and its own `save_model`, whose folder is copied as by an upload."""

import shutil
from typing import Any

import torch
from comparison.releases import probe
from transformers import Trainer, TrainerCallback, TrainingArguments


class Model(torch.nn.Linear):
    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": super().forward(x).square().mean()}


class Registering(Trainer):
    def save_model(self, *args: Any, **more: Any) -> None:
        super().save_model(*args, **more)
        print("registered a model")


torch.manual_seed(0)
model = Model(4, 4)
data = [{"x": row} for row in torch.randn(32, 4)]
args = TrainingArguments("out", max_steps=10, save_strategy="no", report_to="none")
trainer = Registering(model, args, train_dataset=data, callbacks=[probe.callback(TrainerCallback)])
trainer.train()
trainer.save_model()
shutil.copytree("out", "published")
