"""Trains a small image classifier, and saves it with `torch.save` after each epoch.

after.py is the same script with tierkeep. docs/guides/convert.md explains the differences.
"""

import argparse
import os

import torch
from task import build_model, evaluate, fingerprint, kill_if_due, load_data
from torch.nn.functional import cross_entropy
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader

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

first_epoch, best_loss, bad_epochs = 0, float("inf"), 0
os.makedirs(args.out, exist_ok=True)
if os.path.exists(f"{args.out}/last.pt"):
    saved = torch.load(f"{args.out}/last.pt")
    model.load_state_dict(saved["model"])
    ema.load_state_dict(saved["ema"])
    optimizer.load_state_dict(saved["optimizer"])
    scheduler.load_state_dict(saved["scheduler"])
    first_epoch, best_loss, bad_epochs = saved["epoch"], saved["best_loss"], saved["bad_epochs"]

step = first_epoch * len(loader)
print(f"starting after step {step}")
for epoch in range(first_epoch, args.epochs):
    for images, labels in loader:
        step += 1
        optimizer.zero_grad()
        cross_entropy(model(images), labels).backward()
        optimizer.step()
        ema.update_parameters(model)
        kill_if_due(step, args.kill_at)

    scheduler.step()
    val_loss = evaluate(ema, val_data)
    print(f"epoch {epoch}: validation loss {val_loss:.4f}")
    if val_loss < best_loss:
        best_loss, bad_epochs = val_loss, 0
        torch.save(ema.module.state_dict(), f"{args.out}/best.pt")
    else:
        bad_epochs += 1
    checkpoint = {
        "model": model.state_dict(),
        "ema": ema.state_dict(),
        "optimizer": optimizer.state_dict(),
        "scheduler": scheduler.state_dict(),
        "epoch": epoch + 1,
        "best_loss": best_loss,
        "bad_epochs": bad_epochs,
    }
    torch.save(checkpoint, f"{args.out}/last.pt")
    if bad_epochs >= args.patience:
        break

print("weights", fingerprint(ema))
