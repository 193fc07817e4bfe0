"""Under a framework too, the first save warns of an optimizer that no checkpoint has.

Each job trains a model in two stages. Beside the second one, the script steps an optimizer of its
own. A job that follows the advice gets no warning, and a resume brings that optimizer back.
"""

import re
import weakref

import pytest
import torch

from tierkeep._run.checks import missing as _missing

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


def probe_optimizer():
    weight = torch.nn.Parameter(torch.ones(1))
    weight.grad = torch.ones(1)
    return torch.optim.Adam([weight])


def accelerate(run, out, steps, fix):
    from accelerate import Accelerator

    from tierkeep.accelerate import Keeper

    accelerator, probe, model = Accelerator(cpu=True), probe_optimizer(), torch.nn.Linear(1, 1)
    order, inner = torch.Generator(), torch.optim.Adam(model.parameters())
    schedule = torch.optim.lr_scheduler.StepLR(inner, 1)
    rows = torch.utils.data.DataLoader(torch.ones(8, 1), shuffle=True, generator=order)
    model, optimizer, loader, scheduler = accelerator.prepare(model, inner, rows, schedule)
    if fix == "register_for_checkpointing":
        accelerator.register_for_checkpointing(probe)
    elif fix:
        accelerator.register_save_state_pre_hook(
            lambda _, __, folder: torch.save(probe.state_dict(), f"{folder}/probe.pt")
        )
        accelerator.register_load_state_pre_hook(
            lambda _, folder: probe.load_state_dict(torch.load(f"{folder}/probe.pt"))
        )
    with Keeper(accelerator, run, every=1) as keeper:
        restored = keeper.restore()
        first = restored.step + 1 if restored else 1
        for step, batch in zip(range(first, steps + 1), loader, strict=False):
            accelerator.backward(model(batch).sum())
            for one in (optimizer, scheduler, probe):
                one.step()
            optimizer.zero_grad()
            keeper.step(step)
    return probe


def transformers(run, out, steps, fix):
    from transformers import Trainer, TrainingArguments

    from tierkeep.transformers import CheckpointCallback

    class Model(torch.nn.Linear):
        def forward(self, labels):
            return {"loss": super().forward(labels).sum()}

    class Probing(Trainer):
        def training_step(self, *args, **kwargs):
            probe.step()
            return super().training_step(*args, **kwargs)

    class Saving(Probing):
        def _save_optimizer_and_scheduler(self, folder):
            super()._save_optimizer_and_scheduler(folder)
            torch.save(probe.state_dict(), f"{folder}/probe.pt")

        def _load_optimizer_and_scheduler(self, folder):
            super()._load_optimizer_and_scheduler(folder)
            if folder is not None:
                probe.load_state_dict(torch.load(f"{folder}/probe.pt"))

    probe, model, rows = probe_optimizer(), Model(1, 1), [{"labels": [1.0]}]
    args = TrainingArguments(
        out, max_steps=steps, save_strategy="no", report_to="none", use_cpu=True, disable_tqdm=True
    )
    earlier = Trainer(model, args, train_dataset=rows)
    earlier.train()
    trainer = (Saving if fix else Probing)(model, args, train_dataset=rows)
    trainer.train(resume_from_checkpoint=CheckpointCallback(run, every=1).newest(trainer))
    return probe


def lightning(run, out, steps, fix):
    import lightning.pytorch as pl

    from tierkeep.lightning import CheckpointCallback

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(1))

        def training_step(self, batch):
            return self.weight.sum()

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters())
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]

    class Probing(pl.Callback):
        def on_train_batch_start(self, *_):
            probe.step()

    class WithHooks(Probing):
        def on_save_checkpoint(self, trainer, module, checkpoint):
            checkpoint["probe"] = probe.state_dict()

        def on_load_checkpoint(self, trainer, module, checkpoint):
            probe.load_state_dict(checkpoint["probe"])

    class WithState(Probing):
        def state_dict(self):
            return probe.state_dict()

        def load_state_dict(self, state):
            probe.load_state_dict(state)

    def fit(*callbacks):
        trainer = pl.Trainer(
            accelerator="cpu", max_epochs=steps, logger=False, default_root_dir=out,
            enable_progress_bar=False, enable_model_summary=False, enable_checkpointing=False,
            callbacks=list(callbacks),
        )  # fmt: skip
        trainer.fit(model, torch.utils.data.DataLoader([0]))
        return trainer

    probe, model = probe_optimizer(), Model()
    _earlier = fit()
    probing = {None: Probing, "on_save_checkpoint": WithHooks, "state_dict": WithState}[fix]
    fit(probing(), CheckpointCallback(run, every=1))
    return probe


#: The warning advises the first fix of each job.
FIXES = {
    accelerate: ["register_for_checkpointing", "register_save_state_pre_hook"],
    transformers: ["_save_optimizer_and_scheduler"],
    lightning: ["on_save_checkpoint", "state_dict"],
}


@pytest.mark.parametrize("job", FIXES)
def test_warning_names_only_the_lost_optimizer_and_its_advice_works(
    job, tmp_path, ram, caplog, monkeypatch
):
    monkeypatch.setattr(_missing, "_checks", weakref.WeakSet())  # Other tests leave runs open.
    caplog.set_level("DEBUG", "tierkeep")
    job(tmp_path / "run", tmp_path, 2, None)
    for fix in FIXES[job]:
        job(tmp_path / f"run-{fix}", tmp_path, 2, fix)
        (moments,) = job(tmp_path / f"run-{fix}", tmp_path, 3, fix).state.values()
        assert moments["step"] == 3
    (warning,) = [text for text in caplog.messages if "so a resumed run will differ" in text]
    assert re.search(r"lacks the optimizer `(probe|one)` \(Adam\), so", warning)
    assert FIXES[job][0] in warning
    assert "missing state failed" not in caplog.text
