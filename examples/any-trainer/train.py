"""Fine-tunes a model with the transformers Trainer. Nothing here imports tierkeep.

tierkeep run /tmp/ckpt/minilm --folder out -- python train.py out
"""

from __future__ import annotations

import argparse
import hashlib
import os

import torch
from transformers import AutoModelForSequenceClassification, Trainer, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

parser = argparse.ArgumentParser()
parser.add_argument("output_dir")
parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2")
parser.add_argument("--steps", type=int, default=100)
parser.add_argument("--save-steps", type=int, default=10)
args = parser.parse_args()

set_seed(0)
model = AutoModelForSequenceClassification.from_pretrained(args.model)
rows = torch.randint(model.config.vocab_size, (256, 16))
settings = TrainingArguments(
    args.output_dir,
    max_steps=args.steps,
    save_steps=args.save_steps,
    save_total_limit=2,
    per_device_train_batch_size=2,
    use_cpu=not torch.cuda.is_available(),
    disable_tqdm=True,
)
data = [{"input_ids": row, "labels": row[0] % 2} for row in rows]
last = get_last_checkpoint(args.output_dir) if os.path.isdir(args.output_dir) else None
print("resumes from", last, flush=True)
Trainer(model, settings, train_dataset=data).train(resume_from_checkpoint=last)
weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach().cpu()
print("weights", hashlib.sha256(weights.numpy()).hexdigest())
