"""`export --to FILE.ckpt` gives a file that Lightning reads without tierkeep."""

import lightning.pytorch as pl
import pytest
import torch
from exports import assert_equal, export_here, save

import tierkeep.lightning

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]


class Module(pl.LightningModule):
    def __init__(self, width):
        super().__init__()
        self.save_hyperparameters()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, width), torch.nn.Linear(width, 1))

    def training_step(self, batch):
        return (self.net(batch) - 1).square().mean()

    def configure_optimizers(self):
        optimizer = torch.optim.Adam([{"params": layer.parameters()} for layer in self.net[::-1]])
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


def fit(epochs, *callbacks, ckpt_path=None):
    torch.manual_seed(0)
    trainer = pl.Trainer(
        accelerator="cpu", max_epochs=epochs, callbacks=list(callbacks), logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    rows = torch.utils.data.DataLoader(torch.arange(48.0).reshape(12, 4) / 48, 4)
    trainer.fit(module := Module(3), rows, ckpt_path=ckpt_path)
    return module.state_dict()


@pytest.mark.parametrize("averages", [False, True])
def test_module_is_created_from_the_file(run, tmp_path, averages):
    averaging = [pl.callbacks.StochasticWeightAveraging(0.05, 2)] * averages
    final = fit(4, *averaging, tierkeep.lightning.CheckpointCallback(run))
    file = tmp_path / "model.ckpt"
    assert export_here(run, file) == 0
    assert_equal(Module.load_from_checkpoint(file).state_dict(), final)
    assert export_here(run, file) == 1


@pytest.mark.parametrize("step", [3, 6])
def test_fit_continues_from_the_file_with_the_state(run, tmp_path, step):
    fit(2, tierkeep.lightning.CheckpointCallback(run, keep_every=3))
    file = tmp_path / "last.ckpt"
    assert export_here(run, file, "--state", f"--step={step}") == 0
    assert_equal(fit(4, ckpt_path=file), fit(4))


def test_run_of_another_tool_is_refused(run, tmp_path):
    save(run, {"model": Module(3)})
    assert export_here(run, tmp_path / "model.ckpt") == 2
