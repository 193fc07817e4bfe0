"""The data, the model and the evaluation that before.py and after.py share."""

from __future__ import annotations

import hashlib
import os
import signal

import torch
from torch import nn
from torch.utils.data import Dataset, TensorDataset

SIDE, CLASSES = 8, 4


class Augmented(Dataset):
    """Adds new noise to an image each time that it is loaded."""

    def __init__(self, images: torch.Tensor, labels: torch.Tensor) -> None:
        self.images, self.labels = images, labels

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        image = self.images[index]
        return image + 0.1 * torch.randn_like(image), self.labels[index]


def load_data() -> tuple[Augmented, TensorDataset]:
    """Returns 320 noisy images of four patterns for training, and 128 for validation."""
    generator = torch.Generator().manual_seed(1)
    patterns = torch.randn(CLASSES, 1, SIDE, SIDE, generator=generator)
    labels = torch.randint(CLASSES, (448,), generator=generator)
    images = patterns[labels] + 3 * torch.randn(448, 1, SIDE, SIDE, generator=generator)
    return Augmented(images[:320], labels[:320]), TensorDataset(images[320:], labels[320:])


def build_model() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 8, 3, padding=1),
        nn.BatchNorm2d(8),
        nn.ReLU(),
        nn.Flatten(),
        nn.Dropout(0.2),
        nn.Linear(8 * SIDE * SIDE, CLASSES),
    )


@torch.no_grad()
def evaluate(model: nn.Module, data: TensorDataset) -> float:
    images, labels = data.tensors
    return nn.functional.cross_entropy(model.eval()(images), labels).item()


def fingerprint(model: nn.Module) -> str:
    """A hash that is equal for two models only if all their weights are."""
    digest = hashlib.sha256()
    for tensor in model.state_dict().values():
        digest.update(tensor.numpy().tobytes())
    return digest.hexdigest()


def kill_if_due(step: int, kill_at: int | None) -> None:
    if step == kill_at:
        os.kill(os.getpid(), signal.SIGKILL)
