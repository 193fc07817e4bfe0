"""A Lightning script that has changed resumes as it does from Lightning's own file."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from same import fingerprint
from test_lightning import Stop, trainer

import tierkeep
from tierkeep.lightning import CheckpointCallback

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning"),
]

EDITS = {
    "rate": lambda it: it["optimizer_states"][0]["param_groups"][0].update(lr=0.001),
    "no moments": lambda it: it["optimizer_states"][0].update(state={}),
    "no optimizer": lambda it: it.update(optimizer_states=[], lr_schedulers=[]),
    "new weight": lambda it: it["state_dict"].update({"head.bias": torch.ones(1)}),
    "no weight": lambda it: it["state_dict"].pop("head.bias"),
}


class Net(pl.LightningModule):
    def __init__(self, lr: float = 0.1, has_buffer: bool = False) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.head, self.lr = torch.nn.Linear(4, 1), lr
        self.register_buffer("added", torch.ones(1) if has_buffer else None)

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        return (self.head(batch) - 9).square().mean()

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.Adam(self.parameters(), self.lr)
        return [optimizer], [torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: 0.5**n)]


def fit(net: Net, epochs: int, run: Path | None, path: Any = None, **options: Any) -> pl.Trainer:
    trains = trainer(
        [CheckpointCallback(run, every=2, **options)] if run else [], max_epochs=epochs
    )
    trains.fit(net, torch.utils.data.DataLoader(torch.eye(4), 2), ckpt_path=path)
    return trains


@pytest.mark.sample(3)
@pytest.mark.parametrize("edit", EDITS)
def test_strict_loading_and_edits_of_a_hook_apply(run: Path, tmp_path: Path, edit: str) -> None:
    class Edited(Net):
        strict_loading = False

        def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
            EDITS[edit](checkpoint)

    fit(Net(), 1, run).save_checkpoint(tmp_path / "own.ckpt")
    fit(own := Edited(has_buffer=True), 2, None, tmp_path / "own.ckpt")
    fit(ours := Edited(has_buffer=True), 2, run)
    assert fingerprint(ours.state_dict()) == fingerprint(own.state_dict())


@pytest.mark.sample(1)
@pytest.mark.parametrize("stop", [2, 3, 5])
def test_job_resumes_in_its_second_fit(run: Path, stop: int) -> None:
    def job(run: Path, stop: int | None = None) -> Any:
        def interrupt(*_: Any) -> None:
            if trains.global_step == stop:
                raise Stop

        stopper = pl.callbacks.LambdaCallback(on_train_batch_start=interrupt)
        net, trains = Net(), trainer([CheckpointCallback(run), stopper])
        for epochs in (1, 3):
            trains.fit_loop.max_epochs = epochs
            trains.fit(net, torch.utils.data.DataLoader(torch.eye(4), 2, shuffle=True))
        return fingerprint(net.state_dict())

    with pytest.raises(Stop):
        job(run / "stopped", stop)
    assert job(run / "stopped") == job(run / "undisturbed")


def test_the_callback_takes_the_remedies_that_messages_name(run: Path) -> None:
    fit(Net(), 1, run)
    with pytest.raises(tierkeep.MismatchError, match=r"CheckpointCallback\(\.\.\., strict=False"):
        fit(Net(has_buffer=True), 1, run)
    fit(Net(has_buffer=True), 1, run, strict=False)
    newest = tierkeep.latest_step(run)
    assert fit(Net(lr=0.4), 2, run, rollback_to=newest).optimizers[0].param_groups[0]["lr"] == 0.1
    assert fit(Net(), 1, run, step=2, rollback=True).global_step == 2


@pytest.mark.sample(1)
@pytest.mark.parametrize("stop", [1, 4, 5, 7])
def test_what_the_start_of_an_epoch_does_applies_exactly_once(run: Path, stop: int) -> None:
    class Scheduled(Net):
        scale, epochs, stop = 0, 0, None

        def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
            checkpoint["epochs"] = self.epochs

        def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
            self.epochs = checkpoint["epochs"]

        def on_train_epoch_start(self) -> None:
            self.scale, self.added = 1 + self.current_epoch, self.added + 1
            self.epochs += 1
            self.head.weight.data *= 0.9
            self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.7
            self.trainer.optimizers[0].state.clear()

        def training_step(self, batch: Any, index: int) -> torch.Tensor:
            if self.global_step == self.stop:
                raise Stop
            return super().training_step(batch * self.scale + self.epochs, index)

    def job(stop: int | None, *keeper: Any) -> Any:
        (net := Scheduled(has_buffer=True)).stop = stop
        callbacks = [pl.callbacks.GradientAccumulationScheduler({1: 2}), *keeper]
        trainer(callbacks, max_epochs=3).fit(net, torch.utils.data.DataLoader(torch.eye(4)))
        return fingerprint(net.state_dict())

    with pytest.raises(Stop):
        job(stop, CheckpointCallback(run))
    assert job(None, CheckpointCallback(run)) == job(None)


def test_job_that_fails_twice_on_nan_goes_back(run: Path) -> None:
    class Checked(Net):
        spoils = False

        def training_step(self, batch: Any, index: int) -> torch.Tensor:
            assert not self.head.weight.isnan().any()
            factor = torch.nan if self.spoils and self.global_step == 3 else 1
            return super().training_step(batch, index) * factor

    for spoils in (True, False):
        net = Checked()
        net.spoils = spoils
        with pytest.raises(AssertionError):
            fit(net, 3, run)
    assert fit(Checked(), 3, run).global_step == 6


def test_run_that_starts_over_warns_of_its_own_last_file(run, tmp_path, caplog):
    def fit_last(path: Any, **options: Any) -> int:
        writer = pl.callbacks.ModelCheckpoint(tmp_path / "own", save_last=True)
        keeper = CheckpointCallback(run, every=2, **options)
        trains = trainer([writer, keeper], max_epochs=2, enable_checkpointing=True)
        trains.fit(Net(), torch.utils.data.DataLoader(torch.eye(4), 2), ckpt_path=path)
        return trains.global_step

    fit_last("last")
    assert "the run starts over" not in caplog.text
    fit_last("last", rollback_to=0)
    assert caplog.text.count("the run starts over, but Lightning has loaded") == 1


def test_release_without_a_private_name_is_refused_before_the_first_step(run, monkeypatch):
    monkeypatch.delattr(pl.loops.fit_loop._FitLoop, "_can_stop_early")
    with pytest.raises(tierkeep.InvalidError, match=r"has no _FitLoop\._can_stop_early"):
        fit(Net(), 3, run)
    assert tierkeep.latest_step(run) is None
