"""Lightning's best model survives kills, a new folder for logs, and the loss of that folder."""

import contextlib
import math
import random
import re
import shutil
import subprocess

import lightning.pytorch as pl
import pytest
import torch
from agents import COMMAND
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from processes import ended, start
from safetensors.torch import load_file
from torchdata.stateful_dataloader import StatefulDataLoader
from versions import needs

import tierkeep
from tierkeep.lightning import CheckpointCallback

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning"),
]
SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 24))]
BEST = {"keep_best": 1, "metric": "val", "mode": "min", "keep_last": 1}


class Killed(Exception):
    pass


class Counter(pl.LightningModule):
    """Its weight is the number of its steps. Other ranks than 0 log the opposite losses."""

    def __init__(self, losses, kill=None):
        super().__init__()
        self.losses, self.kill = losses, kill
        self.count = torch.nn.Parameter(torch.zeros(1))

    def training_step(self, batch):
        return -self.count.sum()

    def validation_step(self, batch):
        self.log("val", self.losses[self.global_step] * (-1.0 if self.global_rank else 1.0))
        if len(self.trainer.checkpoint_callbacks) > 1:
            self.log("other", float(self.global_step * 5 % 7))

    def test_step(self, batch):
        self.log("count", self.count)

    def on_validation_end(self):
        if self.global_step == self.kill:
            raise Killed

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


def fit(model, out, *callbacks, **options):
    trainer = pl.Trainer(
        accelerator="cpu", max_epochs=3, callbacks=list(callbacks), logger=CSVLogger(out),
        enable_progress_bar=False, enable_model_summary=False, **options,
    )  # fmt: skip
    with contextlib.suppress(Killed):
        trainer.fit(model, StatefulDataLoader(range(4)), StatefulDataLoader(range(1)))
    return trainer


def plan(seed):
    """Losses by step, the interval of validations, the best step, kills, and `every`."""
    pick, interval = random.Random(seed), [1.0, 2][seed % 2]
    steps = range(4, 13, 4) if interval == 1 else range(2, 13, 2)
    losses, best = [pick.choice([2, 3, math.nan]) for _ in range(13)], pick.choice(steps[:-1])
    losses[0], losses[best] = 0, 1  # The sanity check does not count.
    return losses, interval, best, (best, 12, None, None), [1, 100, 5, "auto", 3][seed % 5]


@pytest.mark.parametrize("seed", SEEDS)
def test_best_model_path_has_the_best_model_of_all_starts(run, tmp_path, caplog, seed):
    losses, interval, best, kills, every = plan(seed)
    for kill in kills:
        keeper, monitor = CheckpointCallback(run, every=every), ModelCheckpoint(monitor="val")
        model, out = Counter(losses, kill), tmp_path / "out"
        trainer = fit(model, out, keeper, monitor, val_check_interval=interval)
        if kill is None:
            assert model.count == 12
            assert Counter.load_from_checkpoint(monitor.best_model_path, losses=[]).count == best
            rows = StatefulDataLoader(range(1))
            assert trainer.test(model, rows, ckpt_path="best", verbose=False) == [{"count": best}]
        if seed % 3:
            shutil.rmtree(out)
    assert "keep_best" not in caplog.text and "cannot be put back" not in caplog.text


@pytest.mark.parametrize("seed", SEEDS)
def test_keep_best_keeps_the_weights_that_were_validated(run, tmp_path, seed):
    losses, interval, best, kills, every = plan(seed)
    for kill in kills[:3]:
        keeper = CheckpointCallback(run, every=every, **BEST)
        fit(Counter(losses, kill), tmp_path, keeper, val_check_interval=interval)
    assert [info.step for info in tierkeep.steps(run)] == [best, 12]
    assert tierkeep.load(run, best)["model"]["count"] == best


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", SEEDS)
def test_all_best_files_are_those_of_an_undisturbed_run(run, tmp_path, caplog, seed):
    pick = random.Random(seed)
    losses, top = [pick.randrange(5) for _ in range(13)], pick.choice([1, 2, 3])
    options = {"val_check_interval": 3, "accumulate_grad_batches": 1 + seed % 2}
    own = BEST | {"mode": "max"} if seed % 4 == 0 else {"keep_last": 1}

    def best_files(out, kill, *keeper):
        first = ModelCheckpoint(out / "a", monitor="val", save_top_k=top)
        second = ModelCheckpoint(out / "b", monitor="other", mode="max")
        fit(Counter(losses, kill), out, first, second, *keeper, **options)
        files = {it.relative_to(out): torch.load(it)["state_dict"] for it in out.rglob("*.ckpt")}
        shutil.rmtree(out)
        return files

    expected, every = best_files(tmp_path / "plain", None), pick.choice([1, 2, 100])
    for kill in (pick.choice([[7, 11], [3, 5]][seed % 2]), None, None):
        files = best_files(tmp_path / "out", kill, CheckpointCallback(run, every=every, **own))
        assert kill or files == expected
    assert len(tierkeep.steps(run)) <= top + 3 and "best" not in " ".join(
        it.message for it in caplog.records if it.name == "tierkeep" and it.levelname != "INFO"
    )


class Activated(Counter):
    def __init__(self, kind=torch.nn.ReLU):
        super().__init__([abs(step - 4) for step in range(13)])
        self.save_hyperparameters(logger=False)


def test_file_that_is_put_back_has_the_hyperparameters_that_are_code(run, tmp_path):
    for _ in range(2):
        shutil.rmtree(tmp_path / "out", ignore_errors=True)
        monitor = ModelCheckpoint(tmp_path / "out", monitor="val")
        fit(Activated(torch.nn.Tanh), tmp_path, CheckpointCallback(run, every=1), monitor)
    saved = torch.load(monitor.best_model_path, weights_only=False)
    assert saved["hyper_parameters"] == {"kind": torch.nn.Tanh}


def test_validations_that_keep_best_cannot_use_are_reported_once(run, tmp_path, caplog):
    keeper = CheckpointCallback(run, every=100, **BEST | {"metric": "vall"})
    fit(Counter(range(13)), tmp_path, keeper, val_check_interval=1, accumulate_grad_batches=2)
    assert caplog.text.count("the metric 'vall', and this save has only 'val'") == 1
    assert caplog.text.count("multiple of accumulate_grad_batches") == 1


def test_older_best_file_on_a_former_node_is_replaced(run, tmp_path):
    losses, file = [abs(step - 4) for step in range(13)], tmp_path / "best.ckpt"
    files = []
    for kill in (2, 8, None, None):
        monitor = ModelCheckpoint(tmp_path, "best", monitor="val", enable_version_counter=False)
        keeper = CheckpointCallback(run, every=1)
        fit(Counter(losses, kill), tmp_path, keeper, monitor, val_check_interval=2)
        files.append((file.read_bytes(), Counter.load_from_checkpoint(file, losses=[]).count))
        file.write_bytes(files[0][0] if kill else files[-1][0][:100])
    assert [count for _, count in files] == [2, 4, 4, 4]
    assert (tmp_path / "best.ckpt.replaced").exists()
    export = [COMMAND, "export", run, "--prefix", "model", "--to", tmp_path / "model.safetensors"]
    assert "--step 4" in subprocess.run(export, capture_output=True, text=True).stderr


@pytest.mark.sample(1)
@needs("lightning", "2.6", "WeightAveraging")
@pytest.mark.parametrize("is_stochastic", [False, True])
def test_export_names_the_averaged_weights(run, tmp_path, is_stochastic):
    model, file = Counter(range(13)), tmp_path / "averaged.safetensors"
    stochastic = pl.callbacks.StochasticWeightAveraging(1.0, 1, device="cpu")
    average = stochastic if is_stochastic else pl.callbacks.WeightAveraging()
    fit(model, tmp_path, CheckpointCallback(run, every=100), average)
    assert tierkeep.load(run)["model"]["count"] == model.count
    export = [COMMAND, "export", run, "--step=12", "--to"]
    advice = subprocess.run([*export, f"{tmp_path}/model/"], capture_output=True, text=True).stderr
    subprocess.run(
        [*export, file, *re.search(r"--weights lightning[^\s,]+", advice)[0].split()], check=True
    )
    assert load_file(file)["count"] == model.count != 12


@pytest.mark.long
def test_rank_0_decides_if_ranks_log_different_values(run):
    script = """
        import os, sys
        import lightning
        from repository import TESTS
        sys.path.append(str(TESTS / "adapters"))
        from test_lightning_best import BEST, CheckpointCallback, Counter, fit
        os.environ["LOCAL_RANK"] = os.environ["RANK"]
        keeper = CheckpointCallback(sys.argv[1], every=100, **BEST)
        fit(Counter([0, 0, 1, 0, 3, 0, 2]), sys.argv[1] + "-out", keeper, devices=2, strategy="ddp")
    """
    results = [ended(rank) for rank in start(2, script, run)]
    assert [code for code, *_ in results] == [0, 0], results
    assert [info.step for info in tierkeep.steps(run) if info.complete] == [2, 6]
