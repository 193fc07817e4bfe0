"""A Lightning job with every hook and its own checkpoints, whose folder is copied at its end."""

import shutil

import lightning.pytorch as pl
import torch
from comparison.releases import probe
from torchdata.stateful_dataloader import StatefulDataLoader


class Model(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = torch.nn.Linear(4, 4)

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        return self.net(batch).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters())


torch.manual_seed(0)
model = Model()
trainer = pl.Trainer(
    default_root_dir="out",
    max_epochs=3,
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
    callbacks=[probe.callback(pl.Callback)],
)
trainer.fit(model, StatefulDataLoader(torch.randn(32, 4), batch_size=8))
trainer.save_checkpoint("out/final.ckpt")
shutil.copytree("out", "published")
