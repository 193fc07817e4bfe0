"""Lightning: a training that was stopped anywhere ends as if it had not been; what ModelCheckpoint
saves, links, finds and removes are steps of a run.
"""

from __future__ import annotations

import itertools
import json
import logging
import os
import random
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy
import pytest
import torch
from ddp_job import copies
from lightning.pytorch.callbacks import (
    BackboneFinetuning,
    EarlyStopping,
    LearningRateFinder,
    ModelCheckpoint,
)
from processes import ended, start
from repository import SUPPORT
from same import fingerprint, same
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
from versions import has

import tierkeep
import tierkeep.lightning
from tierkeep._job import storage
from tierkeep._run import _stop
from tierkeep._run._saver import Saver
from tierkeep._state.torch._trainable import Trainable
from tierkeep.lightning import (
    CheckpointCallback,
)

JOB = (SUPPORT / "lightning_job.py").read_text()

ROWS, BATCH, EPOCHS = 32, 8, 3
#: Of an epoch.
STEPS = ROWS // BATCH

for noisy in ("lightning.pytorch", "lightning.fabric"):
    logging.getLogger(noisy).setLevel(logging.ERROR)

pytestmark = [
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated"),
    pytest.mark.filterwarnings("ignore::UserWarning:lightning"),
    pytest.mark.filterwarnings("ignore::FutureWarning"),
]


@pytest.fixture(autouse=True)
def closed() -> Iterator[None]:
    yield
    storage.close_all()


class Rows(Dataset[torch.Tensor]):
    """Augmented by all three sources of random numbers."""

    def __init__(self) -> None:
        self.rows = torch.randn(ROWS, 4, generator=torch.Generator().manual_seed(2))

    def __len__(self) -> int:
        return ROWS

    def __getitem__(self, index: int) -> torch.Tensor:
        noise = float(numpy.random.rand()) + random.random() + torch.rand(())
        return self.rows[index] + 0.1 * noise


class Stop(Exception):
    """Where a process would have died."""


class Net(pl.LightningModule):
    def __init__(self, lr: float = 0.1, scheduler: str = "step", more: Any = None) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.net = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Dropout(0.3), nn.Linear(8, 4))
        self.stop: tuple[int, Any] | None = None
        self.seen: list[tuple[int, int, int, float]] = []

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        if self.stop is not None and self.global_step == self.stop[0]:
            self.stop[1]()
        loss = self.net(batch).square().mean()
        self.seen.append((self.global_step, self.current_epoch, batch_idx, loss.item()))
        self.log("loss", loss)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("val", self.net(batch).square().mean())

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), lr=self.hparams["lr"])
        schedulers = torch.optim.lr_scheduler
        kind = self.hparams["scheduler"]
        if kind == "plateau":
            plateau = schedulers.ReduceLROnPlateau(optimizer, patience=0, threshold=0.9)
            return {
                "optimizer": optimizer,
                "lr_scheduler": {"scheduler": plateau, "monitor": "val"},
            }
        if kind == "plateau_step":
            plateau = schedulers.ReduceLROnPlateau(optimizer, factor=0.9, patience=0, threshold=0.9)
            every: Any = {"monitor": "loss", "interval": "step"}
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, **every}}
        cosine = schedulers.CosineAnnealingLR(optimizer, 20)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": cosine, "interval": kind}}


class Averages(Net):
    """Has a mean of its weights that it moves on after each batch, later than any callback."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.register_buffer("mean", self.net[0].weight.detach().clone())

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        self.mean.lerp_(self.net[0].weight.detach(), 0.1)


class Manual(Net):
    """Two optimizers: one step in the very first batch, two in each later one."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.automatic_optimization = False

    def training_step(self, batch: Any, batch_idx: int) -> None:
        both = self.optimizers()
        for optimizer in both[:1] if self.global_step == 0 else both:
            loss = super().training_step(batch, batch_idx)
            optimizer.zero_grad()
            self.manual_backward(loss)
            optimizer.step()

    def configure_optimizers(self) -> Any:
        first, *_, last = self.net
        return [torch.optim.AdamW(part.parameters(), lr=0.1) for part in (first, last)]


class Counts(pl.Callback):
    """Knows of every validation."""

    def __init__(self) -> None:
        self.validations = 0

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        self.validations += not trainer.sanity_checking

    def state_dict(self) -> dict[str, Any]:
        return {"validations": self.validations}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.validations = state["validations"]


def died() -> None:
    raise Stop


def trainer(callbacks: list[Any], **options: Any) -> pl.Trainer:
    given = {"max_epochs": EPOCHS, "enable_checkpointing": False, "logger": False, **options}
    return pl.Trainer(
        accelerator="cpu", enable_progress_bar=False, enable_model_summary=False,
        callbacks=callbacks, **given,
    )  # fmt: skip


def loaders(validates: int | None = ROWS) -> list[Any]:
    """The second one has so many rows."""
    train = StatefulDataLoader(Rows(), batch_size=BATCH, shuffle=True)
    if validates is None:
        return [train]
    return [train, DataLoader(Rows().rows[:validates], batch_size=16)]


def fit(
    run: Path,
    stop: tuple[int, Any] | None = None,
    *,
    callbacks: Any = (),
    net: Any = Net,
    scheduler: str = "step",
    validates: int | None = ROWS,
    keeps: dict[str, Any] | None = None,
    **options: Any,
) -> tuple[Any, int, pl.Trainer]:
    """All that a training ends with, the step that it began at, and its Trainer."""
    pl.seed_everything(7, verbose=False)
    model = net(scheduler=scheduler)
    model.stop = stop
    callback = CheckpointCallback(run, **{"every": 1, **(keeps or {})})
    made = [make() for make in (Counts, *callbacks)]
    trains = trainer([callback, *made], **options)
    try:
        trains.fit(model, *loaders(validates))
    except Stop:
        return None, 0, trains
    rate = trains.optimizers[0].param_groups[0]["lr"]
    begin = callback.restored.step if callback.restored else 0
    moments = [s["exp_avg"] for s in trains.optimizers[0].state.values()]
    kept = [one.state_dict() for one in made if not isinstance(one, ModelCheckpoint)]
    tensors = [p.detach() for p in (*model.parameters(), *model.buffers())]
    end = fingerprint([tensors, moments, rate, kept])
    return (end, model.seen), begin, trains


def ends_the_same(run: Path, stops: Any, **options: Any) -> None:
    (end, seen), begin, _ = fit(run / "whole", **options)
    assert begin == 0
    for stop in stops:
        fit(run / str(stop), (stop, died), **options)
        (again, rest), begin, _ = fit(run / str(stop), **options)
        assert begin == stop - stop % (options.get("keeps") or {"every": 1})["every"]
        assert rest == seen[len(seen) - len(rest) :], f"stopped at {stop}"
        assert 0 < len(rest) < len(seen)
        assert again == end, f"stopped at {stop}"


# -- the callback ----------------------------------------------------------------------------

# In the first epoch, where validation follows, between two epochs, and in the second one.
STOPS = (1, 2, STEPS, STEPS + 3)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("stops", "options"),
    [
        (STOPS, {"validates": None}),
        (STOPS, {"scheduler": "plateau"}),
        (STOPS, {"scheduler": "epoch", "val_check_interval": 0.25}),
        (STOPS, {"max_epochs": -1, "max_steps": 10}),
        ((2, 3), {"accumulate_grad_batches": 2}),
        ((3, 4), {"limit_train_batches": 3}),
        ((5, 8), {"keeps": {"every": 3}}),
        (STOPS, {"scheduler": "plateau_step", "net": Averages, "val_check_interval": 0.5}),
        ((3,), {"keeps": {"every": 2}, "validates": 0, "val_check_interval": 0.5}),
    ],
    ids=[
        "alone",
        "validates",
        "often",
        "max_steps",
        "accumulates",
        "limited",
        "rarely",
        "after",
        "nothing_to_validate",
    ],
)
def test_training_interrupted_at_any_step_ends_with_the_same_result(
    run: Path, stops: tuple[int, ...], options: dict[str, Any]
) -> None:
    ends_the_same(run, stops, **options)


def saved_steps(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Fills up while a training saves."""
    steps: list[int] = []
    was = tierkeep.Checkpointer.save

    def save(self: Any, step: int, state: Any, **more: Any) -> Any:
        steps.append(step)
        return was(self, step, state, **more)

    monkeypatch.setattr(tierkeep.Checkpointer, "save", save)
    return steps


@pytest.mark.slow
def test_missed_save_interval_is_saved_at_the_next_step(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = saved_steps(monkeypatch)
    baseline, _, _ = fit(run / "whole", net=Manual, keeps={"every": 10})
    assert steps == [11, 21, 23]
    fit(run, (13, died), net=Manual, keeps={"every": 10})
    again, begin, _ = fit(run, net=Manual, keeps={"every": 10})
    assert begin == 11
    assert again[0] == baseline[0]
    assert again[1] == baseline[1][11:]


def test_automatic_schedule_saves_the_first_step_and_kept_steps(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = saved_steps(monkeypatch)
    fit(run, keeps={"every": "auto", "keep_every": 7})
    assert steps[0] == 1 and 7 in steps and len(steps) < steps[-1]


def test_overlapped_saves_equal_those_that_block(run, monkeypatch, caplog):
    overlapped, copy = [], Saver._copy

    def noted(self, step, *arguments):
        overlapped.extend([step] if arguments[-1] else [])
        return copy(self, step, *arguments)

    monkeypatch.setattr(Saver, "_copy", noted)
    for capture, kept in (("now", {"keep_every": 3}), ("overlap", {"keep_last": 9})):
        fit(run / capture, net=Averages, keeps={"every": 3, "capture": capture} | kept)
    steps = [info.step for info in tierkeep.steps(run / "overlap")]
    assert set(overlapped) & set(steps)
    assert not [one for one in caplog.records if one.levelno >= logging.ERROR]
    for step in steps:
        ours, blocking = (tierkeep.load(run / capture, step) for capture in ("overlap", "now"))
        assert fingerprint(ours) == fingerprint(blocking)


class Undecided(pl.Callback):
    """Whether to validate is another answer each time: it is so where the clock decides."""

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        answers = itertools.cycle([True, False])
        trainer.fit_loop.epoch_loop._should_check_val_fx = lambda fetcher: next(answers)

    def state_dict(self) -> dict[str, Any]:
        return {}


def test_no_save_waits_for_a_validation(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = saved_steps(monkeypatch)
    fit(run, callbacks=[Undecided], max_epochs=2)
    assert steps == list(range(1, 2 * STEPS + 1))


class Hooks(Net):
    loaded: Any = None

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        assert checkpoint["optimizer_states"][0]["state"]
        checkpoint["state_dict"].pop("net.0.bias")  # It is in the state all the same.
        checkpoint["mine"] = torch.full((2,), float(self.global_step))

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        assert same(checkpoint["mine"], torch.full((2,), float(checkpoint["global_step"])))
        type(self).loaded = checkpoint["mine"]


@pytest.mark.long
def test_state_of_other_callbacks_and_hooks_is_restored(run: Path, tmp_path: Path) -> None:
    best = tmp_path / "best"
    callbacks = [
        *([pl.callbacks.EMAWeightAveraging] if has("lightning", "2.6") else []),
        lambda: EarlyStopping("val", patience=9),
        lambda: ModelCheckpoint(best, monitor="val", save_top_k=2),
    ]
    ends_the_same(run / "callbacks", (6,), callbacks=callbacks, enable_checkpointing=True)
    ends_the_same(run / "hooks", (6,), net=Hooks)
    assert Hooks.loaded is not None


def test_state_is_saved_without_an_intermediate_copy(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = Net()
    callback = CheckpointCallback(run, every=2)
    trains = trainer([callback], max_epochs=1)
    states: list[Any] = []
    was = tierkeep.Checkpointer.save

    def save(self: Any, step: int, state: Any, **more: Any) -> Any:
        states.append(state)
        return was(self, step, state, **more)

    monkeypatch.setattr(tierkeep.Checkpointer, "save", save)
    trains.fit(model, *loaders())
    assert len(states) == STEPS / 2
    assert all(state["model"] is model for state in states)
    assert states[0]["optim"][0].optimizer is trains.optimizers[0]
    # Nothing of them is there a second time.
    kept = tierkeep.load(run)
    assert "state_dict" not in kept["lightning"]
    assert "optimizer_states" not in kept["lightning"]
    assert kept["lightning"]["global_step"] == STEPS


def test_finished_training_is_not_repeated(run: Path) -> None:
    baseline, _, _ = fit(run, keeps={"every": 5})
    again, begin, _ = fit(run, keeps={"every": 5})
    # Its end was saved though it was not due; there is nothing left.
    assert begin == STEPS * EPOCHS
    assert again[0] == baseline[0]
    assert again[1] == []
    # More epochs go on from it, as in one training.
    longer, _, _ = fit(run / "longer", max_epochs=EPOCHS + 1)
    more, begin, _ = fit(run, max_epochs=EPOCHS + 1)
    assert begin == STEPS * EPOCHS
    assert more[0] == longer[0]
    assert more[1] == longer[1][-STEPS:]


def test_second_fit_continues_from_the_in_memory_state(run: Path) -> None:
    model = Net()
    callback = CheckpointCallback(run, every=3)
    trains = trainer([callback], max_epochs=2)
    trains.fit(model, *loaders())
    trains.fit_loop.max_epochs = 3
    before = len(model.seen)
    trains.fit(model, *loaders())
    assert callback.restored is None
    assert [step for step, *_ in model.seen[before:]] == list(range(2 * STEPS, 3 * STEPS))
    assert tierkeep.load(run)["lightning"]["global_step"] == 3 * STEPS


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("step", [1, STEPS - 1, STEPS])
def test_a_sigterm_ends_the_training_after_a_step_that_is_saved(run: Path, step: int) -> None:
    baseline, _, _ = fit(run / "whole")
    asked = (step, lambda: os.kill(os.getpid(), signal.SIGTERM))
    (_, seen), _, _ = fit(run, asked, keeps={"exit_on_stop": False})
    assert len(seen) == step + 1  # The signal came after this step had been looked at.
    _stop.forget()  # As in a new process.
    again, begin, _ = fit(run)
    assert begin == step + 1
    assert (again[0], seen + again[1]) == baseline


def test_sigterm_without_stop_on_sigterm_does_not_exit_with_success(run):
    with pytest.raises(SystemExit) as ending:
        fit(
            run, (2, lambda: os.kill(os.getpid(), signal.SIGTERM)), keeps={"stop_on_sigterm": False}
        )
    assert ending.value.code == 143


def test_second_fit_after_sigterm_runs_to_completion(run):
    callback, ends = CheckpointCallback(run, every=1, exit_on_stop=False), []
    for stop in [(1, lambda: os.kill(os.getpid(), signal.SIGTERM)), None]:
        model, trains = Net(), trainer([callback], max_epochs=2)
        model.stop = stop
        trains.fit(model, *loaders(ROWS))
        ends.append(trains.global_step)
    assert ends == [2, 2 * STEPS]


@pytest.mark.slow
def test_lightning_ckpt_file_is_used_until_the_run_has_a_checkpoint(
    run: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    pl.seed_everything(7, verbose=False)
    first = trainer([], max_epochs=1)
    first.fit(Net(), *loaders())
    first.save_checkpoint(tmp_path / "old.ckpt")
    for begin in (None, 2 * STEPS):
        callback = CheckpointCallback(run)
        model = Net()
        trains = trainer([callback], max_epochs=2 if begin is None else 3)
        trains.fit(model, *loaders(), ckpt_path=tmp_path / "old.ckpt")
        assert (callback.restored and callback.restored.step) == begin
        assert model.seen[0][0] == (begin or STEPS)
    assert "ckpt_path" not in "".join(it.message for it in caplog.records if it.name == "tierkeep")


class Stream(IterableDataset[torch.Tensor]):
    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(Rows().rows)


@pytest.mark.slow
@pytest.mark.parametrize("loader", [DataLoader, StatefulDataLoader])
def test_a_loader_without_a_length_can_be_trained_with(run: Path, loader: Any) -> None:
    for epochs in (1, 2):
        callback = CheckpointCallback(run, every=1)
        trains = trainer([callback], max_epochs=epochs)
        trains.fit(Net(), loader(Stream(), batch_size=BATCH))
        assert trains.global_step == STEPS * epochs
        assert (callback.restored is None) == (epochs == 1)
        assert tierkeep.load(run)["lightning"]["global_step"] == STEPS * epochs


class Keyed(Counts):
    """Has its class as the key of its state, as Lightning once had for all."""

    @property
    def state_key(self) -> Any:
        return type(self)


class Untrained(Net):
    def configure_optimizers(self) -> None:
        return None


@pytest.mark.slow
@pytest.mark.parametrize(("net", "callback"), [(Net, Keyed), (Untrained, Counts)])
def test_customized_lightning_training_loops_can_be_saved(
    run: Path, net: Any, callback: Any
) -> None:
    for epochs in (1, 2):
        counts = callback()
        trains = trainer([CheckpointCallback(run, every=1), counts], max_epochs=epochs)
        trains.fit(net(), *loaders())
        assert (trains.global_step, counts.validations) == (STEPS * epochs, epochs)


class TriesRates(LearningRateFinder):  # type: ignore[misc]
    """Within the training, as Lightning's documentation has it."""

    def on_fit_start(self, *arguments: Any) -> None:
        pass

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        self.lr_find(trainer, pl_module)


@pytest.mark.slow
def test_trial_steps_of_the_tuner_are_not_saved(run: Path) -> None:
    def last_step(*callbacks: Any) -> int:
        tries = TriesRates(num_training_steps=3 * STEPS, attr_name="lr")
        trains = trainer([tries, *callbacks], default_root_dir=run)
        trains.fit(Net(), *loaders(None))
        return trains.global_step

    assert last_step(CheckpointCallback(run, every=1)) == tierkeep.latest_step(run) == last_step()


def test_setup_that_cannot_resume_is_named_in_the_error(run: Path) -> None:
    class FSDPStrategy:
        pass

    class Trains:
        strategy, fast_dev_run, global_step = FSDPStrategy(), False, 0

    with pytest.raises(tierkeep.InvalidError, match=r"FSDPStrategy is not supported.*--folder"):
        CheckpointCallback(run).on_fit_start(Trains(), None)


@pytest.mark.long
def test_two_ranks_resume_exactly_under_every_strategy(run: Path) -> None:
    ranks = [ended(rank) for rank in start(2, JOB, run)]
    assert [code for code, *_ in ranks] == [0, 0], ranks
    assert copies(run / "ddp-whole", 8, "model/net.0.weight") == 1
    for _, out, _ in ranks:
        for kind, (baseline, *ends) in json.loads(out.splitlines()[-1]).items():
            assert baseline["begin"] == 0
            assert baseline["cut"] == (kind in ("fsdp2", "tp"))
            for end in ends:
                assert end["begin"] > 0, kind
                assert end["losses"] == baseline["losses"][end["begin"] :], kind
                assert end["weights"] == baseline["weights"], kind


@pytest.mark.long
def test_both_lightning_package_names_are_supported(run: Path) -> None:
    script = """
        import os, sys
        import pytorch_lightning as pl
        import tierkeep.lightning as ours
        assert issubclass(ours.CheckpointCallback, pl.Callback)
        assert "lightning.pytorch" not in sys.modules
        from pytorch_lightning.demos.boring_classes import BoringModel
        for steps in (3, 5):
            keeps = ours.CheckpointCallback(sys.argv[1] + "/callback")
            trainer = pl.Trainer(
                accelerator="cpu", logger=False, plugins=[ours.CheckpointIO()], max_steps=steps,
                callbacks=[keeps], enable_progress_bar=False, enable_model_summary=False,
                default_root_dir=sys.argv[1])
            trainer.fit(BoringModel())
            print(keeps.restored and keeps.restored.step, trainer.global_step)
            path = trainer.checkpoint_callback.best_model_path
            assert ours.CheckpointIO().load_checkpoint(path)["global_step"] == steps
    """
    [done] = [ended(process) for process in start(1, script, run)]
    assert done[0] == 0, done
    assert done[1].split() == ["None", "3", "3", "5"]


class Finetuned(Net):
    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.net = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 4))

    @property
    def backbone(self) -> nn.Module:
        return self.net[:2]

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], lr=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("has_record", [True, False])
def test_finetuning_resumes_before_and_after_the_backbone_is_unfrozen(
    run: Path, monkeypatch: pytest.MonkeyPatch, has_record: bool
) -> None:
    if not has_record:  # As in the checkpoints of release 0.3.0.
        monkeypatch.setattr(Trainable, "changes", lambda self, state: {})

    def finetuning() -> Any:
        return BackboneFinetuning(unfreeze_backbone_at_epoch=1, train_bn=False)

    stops = (2, STEPS, STEPS + 2, 2 * STEPS + 1) if has_record else (STEPS + 2,)
    ends_the_same(run, stops, net=Finetuned, callbacks=[finetuning], validates=None)


class Unfreezes(Finetuned):
    """Its own hooks freeze a layer in the first epoch, and add a group in the second."""

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.net[1:].parameters(), lr=0.1)

    def on_train_epoch_start(self) -> None:
        if self.current_epoch == 0:
            self.net[1].requires_grad_(False)
        if self.current_epoch == 1:
            self.trainer.optimizers[0].add_param_group({"params": self.net[0].parameters()})


class Masters(Net):
    """Its optimizer trains copies of the weights."""

    def configure_optimizers(self) -> Any:
        self.masters = [param.detach().double() for param in self.parameters()]
        return torch.optim.AdamW(self.masters, lr=0.1)

    def on_after_backward(self) -> None:
        for master, param in zip(self.masters, self.parameters(), strict=True):
            master.grad, param.grad = param.grad.double(), None

    def on_train_batch_end(self, *_: Any) -> None:
        for master, param in zip(self.masters, self.parameters(), strict=True):
            param.data.copy_(master)


@pytest.mark.slow
@pytest.mark.parametrize("net", [Unfreezes, Masters])
def test_parts_that_state_dict_omits_resume(run: Path, net: Any) -> None:
    ends_the_same(run, (STEPS + 2,), net=net, validates=None)
