"""A generator in a data set's transform continues after a resume, also in a framework's loop."""

import random

import lightning
import pytest
import torch
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.state import AcceleratorState, GradientState, PartialState
from torch.utils.data import DataLoader, Dataset

import tierkeep.accelerate
import tierkeep.lightning

pytestmark = pytest.mark.slow


class Rows(Dataset):
    """Each row is the next number of its transform."""

    def __init__(self):
        self.transforms = [random.Random(1).random]

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return self.transforms[0]()


def with_lightning(run, epochs):
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(1))

        def training_step(self, batch):
            numbers.extend(batch.tolist())
            return self.weight.sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    numbers = []
    trainer = lightning.Trainer(
        max_epochs=epochs,
        callbacks=[tierkeep.lightning.CheckpointCallback(run, every=1)],
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(Rows()))
    return numbers


def with_keeper(run, epochs):
    options = DataLoaderConfiguration(use_stateful_dataloader=True, use_seedable_sampler=True)
    accelerator = Accelerator(cpu=True, dataloader_config=options)
    _, loader = accelerator.prepare(torch.nn.Linear(1, 1), DataLoader(Rows()))
    numbers = []
    with tierkeep.accelerate.Keeper(accelerator, run) as keeper:
        restored = keeper.restore()
        for epoch in range(restored.step if restored else 0, epochs):
            numbers += [batch.item() for batch in loader]
            keeper.save(epoch + 1)
    for state in (AcceleratorState, PartialState, GradientState):
        state._reset_state()
    return numbers


@pytest.mark.parametrize("train", [with_lightning, with_keeper])
def test_augmentation_does_not_start_over(run, train):
    undisturbed = Rows()
    assert train(run, 1) + train(run, 2) == [undisturbed[0] for _ in range(8)]
