"""The same small job under each adapter: `job(run, hook, **options)`.

It trains steps 1 to 6, calls `hook(step)` in each, and reports `LOSSES` as `eval_loss` if its
framework has a way to. Each job imports its framework itself.
"""

import tempfile
from pathlib import Path

import torch

import tierkeep

LOSSES = {1: 5.0, 2: 1.0, 3: 4.0, 4: 3.0, 5: 2.0, 6: 6.0}


def _model():
    model = torch.nn.Linear(1, 1)
    return model, torch.optim.SGD(model.parameters(), 0.0)


def _loop(keeper, hook, *state):
    with keeper:
        keeper.restore(*state)
        for step, loss in LOSSES.items():
            hook(step)
            keeper.step(step, *state, metrics={"eval_loss": loss})
            if keeper.stop_requested():
                break


def plain(run, hook, **options):
    (model, optimizer), ckpt = _model(), tierkeep.Checkpointer(run, **options)
    ckpt.guard(optimizer)
    _loop(ckpt, hook, {"model": model, "optimizer": optimizer})


def accelerate(run, hook, **options):
    from accelerate import Accelerator

    from tierkeep.accelerate import Keeper

    (accelerator := Accelerator(cpu=True)).prepare(*_model())
    _loop(Keeper(accelerator, run, **options), hook)


def transformers(run, hook, **options):
    from transformers import Trainer, TrainingArguments

    from tierkeep.transformers import CheckpointCallback

    class Model(torch.nn.Linear):
        def forward(self, labels):
            step = trainer.state.global_step + self.training
            if self.training:
                hook(step)
            return {"loss": 0 * super().forward(labels).sum() + LOSSES[step]}

    rows, keeper = [{"labels": [0.0]}], CheckpointCallback(run, exit_on_stop=False, **options)
    with tempfile.TemporaryDirectory() as out:
        args = TrainingArguments(
            out, max_steps=6, eval_strategy="steps", eval_steps=1, save_strategy="no",
            report_to="none", use_cpu=True, disable_tqdm=True,
        )  # fmt: skip
        trainer = Trainer(Model(1, 1), args, train_dataset=rows, eval_dataset=rows)
        trainer.train(resume_from_checkpoint=keeper.newest(trainer))
    return keeper.stopped


def _fit(hook, **options):
    import lightning.pytorch as pl

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight, self.bias = torch.nn.Linear(1, 1).parameters()

        def training_step(self, batch):
            hook(self.global_step + 1)
            self.log("eval_loss", LOSSES[self.global_step + 1])
            return self.weight.sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.0)

    with tempfile.TemporaryDirectory() as out:
        pl.Trainer(
            accelerator="cpu", max_epochs=6, logger=False, default_root_dir=out,
            enable_progress_bar=False, enable_model_summary=False, **options,
        ).fit(Model(), torch.utils.data.DataLoader([0]))  # fmt: skip


def lightning(run, hook, **options):
    from tierkeep.lightning import CheckpointCallback

    _fit(hook, callbacks=[keeper := CheckpointCallback(run, exit_on_stop=False, **options)])
    return keeper.stopped


def lightning_io(run, hook, **options):
    from tierkeep.lightning import CheckpointIO

    _fit(hook, plugins=[CheckpointIO(run, **options)])


def _saves(hook, save):
    from tierkeep._job import storage

    try:
        for step in LOSSES:
            hook(step)
            save(step, {"model": _model()[0].state_dict()})
    finally:
        storage.close_all()


def dcp(run, hook, **options):
    import torch.distributed.checkpoint as host

    from tierkeep.torch import StorageWriter

    def save(step, state):
        try:
            host.save(state, storage_writer=StorageWriter(f"{run}/{step}", **options), no_dist=True)
        except host.CheckpointException as error:
            raise error.failures[0][0] from None

    _saves(hook, save)


def torch_checkpointing(run, hook, **options):
    from torch_checkpointing import CheckpointManager

    from tierkeep.torch_checkpointing import configured

    manager = CheckpointManager(configured(CheckpointManager.Config.with_sync_save(), **options))
    _saves(hook, lambda step, state: manager.save(f"{run}/step_{step}", state))
    manager.close()


def deepspeed(run, hook, **options):
    """Makes the calls of `save_checkpoint`, without an engine."""
    from test_deepspeed import MODEL, CheckpointEngine, save

    engine = CheckpointEngine(run, **options)
    with engine.ckpt, tempfile.TemporaryDirectory() as out:
        engine.begin(out)
        for step, loss in LOSSES.items():
            hook(step)
            save(engine, Path(out), f"step{step}", **{MODEL: {"eval_loss": loss}})
            if engine.ckpt.stop_requested():
                break


def orbax(run, hook, **options):
    import jax.numpy as jnp
    import orbax.checkpoint as ocp

    from tierkeep.orbax import Handler, Save

    how = {"item_handlers": Handler(run, **options)}
    how["options"] = ocp.CheckpointManagerOptions(max_to_keep=1)
    with ocp.CheckpointManager(tempfile.mkdtemp(dir=run.parent), **how) as manager:
        for step in LOSSES:
            hook(step)
            manager.save(step, args=Save({"model": {"weight": jnp.ones(1)}}))


#: By module of the package. Megatron and fsspec pass their options to the writer of DCP.
JOBS = {
    "": [plain],
    "accelerate": [accelerate],
    "deepspeed": [deepspeed],
    "fsspec": [dcp],
    "lightning": [lightning, lightning_io],
    "megatron": [dcp],
    "orbax": [orbax],
    "torch": [dcp],
    "torch_checkpointing": [torch_checkpointing],
    "transformers": [transformers],
}
