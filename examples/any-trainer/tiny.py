"""Trains a tiny GPT with the Transformers Trainer for a given number of steps. It saves nothing."""

import sys

from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

set_seed(0)
model = GPT2LMHeadModel(GPT2Config(n_embd=8, n_layer=1, n_head=1))
data = [{"input_ids": [token] * 4, "labels": [token] * 4} for token in range(32)]
args = TrainingArguments("out", max_steps=int(sys.argv[1]), save_strategy="no", report_to="none")
Trainer(model, args, train_dataset=data).train()
