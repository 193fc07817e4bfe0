"""Trains a small image classifier, and saves it with tierkeep every 5 steps.

before.py is the same script with `torch.save`. docs/guides/convert.md explains the differences.
"""

import argparse

import torch
from task import build_model, evaluate, fingerprint, kill_if_due, load_data
from torch.nn.functional import cross_entropy
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader

import tierkeep

parser = argparse.ArgumentParser()
parser.add_argument("out", help="the folder for checkpoints")
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--patience", type=int, default=3, help="epochs to wait for a better loss")
parser.add_argument("--kill-at", type=int, help="imitate a crash at this step")
args = parser.parse_args()

torch.manual_seed(0)
train_data, val_data = load_data()
loader = DataLoader(train_data, batch_size=16, shuffle=True)
model = build_model()
ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9), use_buffers=True)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs)

state = {
    "model": model,
    "ema": ema,
    "optimizer": optimizer,
    "scheduler": scheduler,
    "best_loss": float("inf"),
    "bad_epochs": 0,
}
with tierkeep.Checkpointer(args.out, every=5, keep_best=1, metric="val_loss", mode="min") as ckpt:
    loop = ckpt.loop(state, data=loader, epochs=args.epochs)
    print(f"starting after step {loop.start}")
    for step, (images, labels) in loop:
        optimizer.zero_grad()
        cross_entropy(model(images), labels).backward()
        optimizer.step()
        ema.update_parameters(model)
        kill_if_due(step, args.kill_at)

        if loop.ends_epoch:
            scheduler.step()
            val_loss = evaluate(ema, val_data)
            print(f"epoch {loop.epoch}: validation loss {val_loss:.4f}")
            loop.report(val_loss=val_loss)
            if val_loss < state["best_loss"]:
                state["best_loss"], state["bad_epochs"] = val_loss, 0
            else:
                state["bad_epochs"] += 1
            if state["bad_epochs"] >= args.patience:
                loop.finish()

print("weights", fingerprint(ema))
