"""Under manual optimization, a job is saved and stopped at its updates, whoever counts them."""

import contextlib
import signal

import lightning.pytorch as pl
import pytest
import test_lightning
import torch
from same import fingerprint
from test_lightning import Stop, died, trainer
from torch import nn
from torch.utils.data import DataLoader

import tierkeep
from tierkeep._run import _stop
from tierkeep.lightning import CheckpointCallback, _steps

pytestmark = [pytest.mark.slow, *test_lightning.pytestmark]

#: Of an epoch.
BATCHES = 6


class TwoPasses(torch.optim.Optimizer):
    """Like SAM, it steps an inner optimizer from a method that Lightning does not know."""

    def __init__(self, params):
        super().__init__(params, {})
        self.inner = torch.optim.AdamW(self.param_groups, lr=0.1)
        self.state = self.inner.state

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)
        self.state, self.param_groups = self.inner.state, self.inner.param_groups

    def second_step(self):
        self.inner.step()


class Manual(pl.LightningModule):
    """Each layer's optimizer steps after so many batches. From the batch `hides_from` on, Lightning
    does not see that.
    """

    def __init__(self, periods, hides_from):
        super().__init__()
        self.automatic_optimization = False
        self.periods, self.hides_from = periods, hides_from
        self.net = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
        self.events, self.seen = {}, []

    def configure_optimizers(self):
        if self.hides_from == 1:
            return [TwoPasses(layer.parameters()) for layer in self.net]
        return [torch.optim.AdamW(layer.parameters(), lr=0.1) for layer in self.net]

    def training_step(self, batch, index):
        number = self.current_epoch * BATCHES + index + 1
        self.events.get(number, lambda: None)()
        self.seen.append(number)
        self.manual_backward(self.net(batch + torch.rand(())).square().mean())
        for optimizer, period in zip(self.optimizers(), self.periods, strict=True):
            if number % period == 0:
                target = optimizer if number < self.hides_from else optimizer.optimizer
                getattr(target, "second_step", target.step)()
                optimizer.zero_grad()


def fit(form, *callbacks, events=None, **options):
    pl.seed_everything(1, verbose=False)
    model, trains = Manual(*form), trainer(list(callbacks), **{"max_epochs": 2, **options})
    model.events = events or {}
    with contextlib.suppress(Stop, SystemExit):
        trains.fit(model, DataLoader(torch.randn(BATCHES * 2, 4), 2, shuffle=True))
    return model


def terminate():
    signal.raise_signal(signal.SIGTERM)


@pytest.mark.parametrize(
    ("form", "every", "firsts", "last_step"),
    [
        (((1, 4), 99), 1, [1, 6, 8], 15),
        (((1, 4), 99), 3, [1, 6, 8], 15),
        (((1, 1), 1), 1, [1, 6, 8], 12),
        (((2, 4), 1), 1, [1, 5, 9], 6),
        (((1, 1), 4), 1, [1, 6, 8], 15),
    ],
    ids=["two periods", "every 3", "uncounted", "uncounted with periods", "uncounted later"],
)
def test_killed_and_stopped_job_ends_like_the_plain_one(
    run, caplog, form, every, firsts, last_step
):
    plain, starts = fit(form), []
    for events in ({6: died}, {7: terminate}, {}, {}):
        callback = CheckpointCallback(run, every=every)
        starts.append(fit(form, callback, events=events))
        assert callback.stopped == (7 in events)
        _stop.forget()
    *trained, finished = starts
    assert [one.seen[0] for one in trained] == firsts
    assert not finished.seen
    assert fingerprint(trained[-1]) == fingerprint(finished) == fingerprint(plain)
    assert finished.global_step == plain.global_step
    assert tierkeep.latest_step(run) == last_step
    assert not [one for one in caplog.records if one.name == "tierkeep" and one.levelno > 20]


@pytest.mark.parametrize("hides_from", [1, 99])
def test_second_fit_of_a_trainer_also_stops_at_once(run, hides_from):
    callback = CheckpointCallback(run, every=1, exit_on_stop=False)
    model = fit(((1, 3), hides_from), callback, max_epochs=1)
    model.trainer.fit_loop.max_epochs, model.events = 2, {7: terminate}
    model.trainer.fit(model, model.trainer.train_dataloader)
    assert callback.stopped
    _stop.forget()
    assert model.seen == list(range(1, 8))
    assert tierkeep.latest_step(run) == (7 if hides_from == 1 else 9)


def test_resume_leaves_the_files_of_a_job_with_uncounted_updates(run, tmp_path):
    folder = tmp_path / "files"
    for events in ({9: died}, {}):
        writer = pl.callbacks.ModelCheckpoint(folder, monitor="step", save_last=True)
        callbacks = writer, CheckpointCallback(run, every=1)
        fit(((1, 1), 4), *callbacks, events=events, enable_checkpointing=True)
    assert sorted(one.name for one in folder.iterdir()) == ["epoch=0-step=6.ckpt", "last.ckpt"]


def test_job_without_an_optimizer_step_is_reported_once(run, caplog, monkeypatch):
    monkeypatch.setattr(_steps, "_BATCHES_MAX", 3)
    for period, warnings in ((99, 1), (2, 0)):
        caplog.clear()
        fit(((period, period), 99), CheckpointCallback(run / str(period), every=1))
        assert caplog.text.count("no optimizer has stepped in 3 batches") == warnings
    assert tierkeep.latest_step(run / "2") == 12
