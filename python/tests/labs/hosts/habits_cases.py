"""Habits of people's scripts that no trainer's own tests have. Each must end as without a stop."""

import signal
import subprocess
import sys
import textwrap

import lightning.pytorch as pl
import pytest
import torch
from lightning.pytorch.tuner import Tuner
from rank_job import job
from same import fingerprint
from torch import nn
from torch.utils.data import DataLoader

import tierkeep
from tierkeep.lightning import CheckpointCallback

ROWS = torch.linspace(-1, 1, 64).reshape(16, 4)


class Net(pl.LightningModule):
    def __init__(self, compiled=False):
        super().__init__()
        torch.manual_seed(0)
        self.base, self.head, self.lr = nn.Linear(4, 64), nn.Linear(64, 1), 0.01
        self.base.requires_grad_(False)
        if compiled:
            self.head = torch.compile(self.head, backend="eager")

    def training_step(self, batch, index):
        return self.head(self.base(batch)).pow(2).mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.head.parameters(), lr=self.lr)


def fit(run, epochs, *, compiled=False, tunes=False, **options):
    model, loader = Net(compiled), DataLoader(ROWS, batch_size=4)
    trainer = pl.Trainer(
        max_epochs=epochs,
        callbacks=[CheckpointCallback(run, every=2, **options)] if run else [],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    if tunes:
        Tuner(trainer).lr_find(model, loader, num_training=20)
    trainer.fit(model, loader)
    return fingerprint([param.detach() for param in model.parameters()])


def test_lightning_resumes_with_a_layer_compiled_only_after_the_restart(run):
    fit(run, 1)
    assert fit(run, 2, compiled=True) == fit(None, 2)


def test_lightning_saves_only_the_head_of_a_frozen_base(run):
    fit(run, 1, trainable_only=True)
    assert sorted(tierkeep.load(run)["model"]) == ["head.bias", "head.weight"]
    assert fit(run, 2, trainable_only=True) == fit(None, 2)


def test_lightning_resumes_if_the_learning_rate_finder_runs_on_every_launch(run):
    fit(run, 1, tunes=True)
    assert tierkeep.latest_step(run) == 4
    assert fit(run, 2, tunes=True) == fit(None, 2, tunes=True)


@pytest.mark.parametrize("dies", [True, False])
def test_second_dcp_save_of_a_step_replaces_the_first_atomically(run, dies):
    script = f"""
        import os, signal, torch, torch.distributed.checkpoint as dcp

        class Dying(dcp.DefaultSavePlanner):
            def resolve_data(self, item):
                os.kill(os.getpid(), signal.SIGKILL)

        for value, planner in [(1.0, None), (2.0, Dying() if {dies} else None)]:
            state = {{"w": torch.tensor([value])}}
            dcp.save(state, checkpoint_id="tierkeep://{run}/step-10", planner=planner)
    """
    done = subprocess.run([sys.executable, "-c", textwrap.dedent(script)])
    assert done.returncode == (-signal.SIGKILL if dies else 0)
    assert tierkeep.load(run, 10)["w"].tolist() == [1.0 if dies else 2.0]


def test_accelerate_resumes_with_reordered_groups_and_activation_checkpointing(run):
    from accelerate import Accelerator
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    from tierkeep.accelerate import Keeper

    def train(run, last, *, changed):
        torch.manual_seed(0)
        model, accelerator = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1)), Accelerator(cpu=True)
        if changed:
            model[1] = checkpoint_wrapper(model[1])
        groups = [{"params": layer.parameters(), "lr": 0.1 / n} for n, layer in enumerate(model, 1)]
        optimizer = torch.optim.Adam(groups[::-1] if changed else groups)
        model, optimizer = accelerator.prepare(model, optimizer)
        with Keeper(accelerator, run, every=1) as keeper:
            found = keeper.restore()
            for step in range(found.step + 1 if found else 1, last + 1):
                accelerator.backward(model(ROWS).pow(2).mean())
                optimizer.step()
                optimizer.zero_grad()
                keeper.step(step)
        return fingerprint([param.detach() for param in model.parameters()])

    train(run / "stopped", 3, changed=False)
    assert train(run / "stopped", 6, changed=True) == train(run / "whole", 6, changed=False)


def test_fsdp2_saves_only_the_head_and_resumes_with_fewer_ranks(run):
    job(__file__, run, "save", world=2)
    assert sorted(tierkeep.load(run)["model"]) == ["1.bias", "1.weight"]
    job(__file__, run, "load", world=1)


def rank_main(run, action):
    from torch.distributed.fsdp import fully_shard

    from tierkeep.torch import training_state

    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8).requires_grad_(False), nn.Linear(8, 2))
    optimizer = torch.optim.SGD(fully_shard(model)[1].parameters(), lr=0.1)
    state = training_state(model, optimizer, trainable_only=True)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        if action == "save":
            nn.init.constant_(model[1].weight, 7.0)
            ckpt.save(1, state)
    assert model[1].weight.full_tensor().unique().tolist() == [7.0]
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    rank_main(*sys.argv[1:])
