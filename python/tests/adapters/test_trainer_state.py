"""State beyond the Trainer's model and optimizer, and resuming a job that has changed."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from inner_optimizer import Wrapper
from processes import ended, start
from test_transformers import RANKS, parse_report
from torch.nn.utils import prune
from transformers import Trainer, TrainerCallback, TrainingArguments

import tierkeep
from tierkeep._state.torch import _base_hash, _trained
from tierkeep.transformers import CheckpointCallback

pytestmark = pytest.mark.usefixtures("run")


class Penalised(Trainer):
    """Its loss has a coefficient that grows, and a parameter."""

    penalty = 0.0

    def create_optimizer(self, *_: Any) -> Any:
        self.target = torch.nn.Parameter(torch.ones(()))
        self.optimizer = torch.optim.Adam([*self.model.parameters(), self.target], 0.1)
        return self.optimizer

    def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
        self.penalty += 0.1
        self.target.grad = None
        return (
            (model(inputs["input"].to(next(model.parameters()))) - self.target * self.penalty)
            .square()
            .mean()
        )

    def write(self, folder: str) -> None:
        torch.rand(1)
        Path(folder, "penalty").write_text(repr(self.penalty))

    def read(self, folder: str | None) -> None:
        self.penalty = float(Path(folder, "penalty").read_text()) if folder else 0.0


class WithCheckpoint(Penalised):
    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        super()._save_checkpoint(model, trial)
        self.write(f"{self.args.output_dir}/checkpoint-{self.state.global_step}")

    def _load_optimizer_and_scheduler(self, folder: str) -> None:
        super()._load_optimizer_and_scheduler(folder)
        self.read(folder)


class WithOptimizer(Penalised):
    def _save_optimizer_and_scheduler(self, folder: str) -> None:
        super()._save_optimizer_and_scheduler(folder)
        self.write(folder)

    def _load_rng_state(self, folder: str) -> None:
        self.read(folder)


class WithModel(Penalised):
    def _save(self, folder: str, state_dict: Any = None) -> None:
        super()._save(folder, state_dict)
        self.write(folder)

    def _load_from_checkpoint(self, folder: str) -> None:
        super()._load_from_checkpoint(folder)
        self.read(folder)


class NeedsWeights(WithCheckpoint):
    def write(self, folder: str) -> None:
        Path(folder, "model.safetensors").read_bytes()
        super().write(folder)


class OwnFormat(Penalised):
    """Calls neither method that it overrides."""

    def _save(self, folder: str, state_dict: Any = None) -> None:
        Path(folder).mkdir(exist_ok=True)
        torch.save([self.model.state_dict(), self.penalty], Path(folder, "pytorch_model.bin"))

    def _load_from_checkpoint(self, folder: str) -> None:
        weights, self.penalty = torch.load(Path(folder, "pytorch_model.bin"))
        self.model.load_state_dict(weights)


def net(seed: int = 0) -> Any:
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(), torch.nn.Linear(4, 1))


def train(
    folder: Path, model: Any, stop: int, cls: Any = Penalised, keeps: bool = True, **how: Any
) -> Any:
    class Stop(TrainerCallback):
        tierkeep_finished = False

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop |= state.global_step == stop

    options = {"save_strategy": "no", "report_to": "none", "use_cpu": True, "disable_tqdm": True}
    args = TrainingArguments(str(folder / "out"), max_steps=9, **options)
    rows = [{"input": row} for row in torch.eye(4)] * 6
    trainer = cls(model, args, train_dataset=rows, callbacks=[Stop()])
    keeper = CheckpointCallback(
        folder / "run", every=2, trainable_only=hasattr(model, "peft_config")
    )
    try:
        trainer.train(keeper.newest(trainer, **how) if keeps else None)
    finally:
        if keeper.ckpt:
            keeper.ckpt.close()
    return trainer


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("cls", [WithCheckpoint, WithOptimizer, WithModel, NeedsWeights, OwnFormat])
def test_files_of_a_subclass_and_parameters_of_a_loss_come_back(tmp_path, caplog, cls):
    expected = train(tmp_path, net(), 7, cls, keeps=False).model.state_dict()
    train(tmp_path, net(), 4, cls)
    found = train(tmp_path, net(1), 7, cls).model.state_dict()
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert not [
        one.message for one in caplog.records if one.name == "tierkeep" and one.levelno > 20
    ]
    assert not list((tmp_path / "out").iterdir())


def test_loader_of_a_subclass_does_not_load_excluded_weights(tmp_path):
    penalty = train(tmp_path, net(), 9, WithModel).penalty
    trainer = train(tmp_path, net(1), 9, WithModel, exclude=["model/2.*"])
    assert trainer.penalty == penalty
    assert trainer.model[2].weight.equal(net(1)[2].weight)


def with_backup(root: Path, crash: int = 0, keeps: bool = True, fails: bool = False) -> Any:
    """Returns the files of a job, with the content of those that are reproducible."""

    class WithBackup(WithCheckpoint):
        def _save_checkpoint(self, model: Any, trial: Any) -> None:
            step = self.state.global_step
            if fails and step % 3:
                raise KeyError("eval_loss")
            super()._save_checkpoint(model, trial)
            shutil.rmtree(root / "backup", ignore_errors=True)
            shutil.copytree(root / f"out/checkpoint-{step}", root / "backup")

        def training_step(self, *args: Any) -> Any:
            if crash and self.state.global_step == crash:
                raise InterruptedError
            return super().training_step(*args)

    args = TrainingArguments(
        str(root / "out"), max_steps=9, save_steps=3, save_total_limit=2, report_to="none",
        use_cpu=True, disable_tqdm=True,
    )  # fmt: skip
    trainer = WithBackup(net(), args, train_dataset=[{"input": row} for row in torch.eye(4)] * 6)
    keeper = CheckpointCallback(f"{root}-run", every=2)
    try:
        trainer.train(keeper.newest(trainer) if keeps else None)
    except InterruptedError:
        keeper.ckpt.close()
    files = {}
    for path in root.rglob("*"):
        is_reproducible = path.name in ("model.safetensors", "penalty")
        if path.name not in (".tierkeep-run", ".tierkeep-omitted"):
            files[str(path.relative_to(root))] = is_reproducible and path.read_bytes()
    return files


@pytest.mark.slow
def test_subclass_writes_the_same_files_as_without_tierkeep(tmp_path):
    expected = with_backup(tmp_path / "plain", keeps=False)
    foreign = tmp_path / "ours/out/checkpoint-2/penalty"
    foreign.parent.mkdir(parents=True)
    foreign.write_text("of another job")
    assert "backup/optimizer.pt" in with_backup(tmp_path / "ours", crash=4)
    assert foreign.read_text() == "of another job"
    assert [name for name, _ in tierkeep.load(tmp_path / "ours-run")["trainer"]["files"]] == [
        "penalty"
    ]
    assert with_backup(tmp_path / "ours") == expected


def test_saver_that_works_only_at_its_own_steps_gets_those_saved(tmp_path, caplog):
    with_backup(tmp_path / "job", crash=5, fails=True)
    assert caplog.text.count("is NOT saved") == 1
    assert tierkeep.load(tmp_path / "job-run")["trainer"]["state"]["global_step"] == 3


#: Precedes the jobs of `test_transformers.RANKS`.
SHRINKING = """
    class Trainer(Trainer):
        scale = 1.0

        def compute_loss(self, *args, **more):
            self.scale *= 0.9 - self.args.process_index / 10
            return super().compute_loss(*args, **more) * self.scale

        def _save_rng_state(self, folder):
            super()._save_rng_state(folder)
            torch.save(self.scale, f"{folder}/scale-{self.args.process_index}")

        def _load_from_checkpoint(self, folder, *rest):
            super()._load_from_checkpoint(folder, *rest)
            self.scale = torch.load(f"{folder}/scale-{self.args.process_index}")

"""


@pytest.mark.long
@pytest.mark.parametrize("kind", ["DDP", "FSDP2"])
def test_files_of_each_rank_come_back(run, kind):
    script = RANKS.replace("    class Kill(", SHRINKING + "    class Kill(")
    first, second = ([ended(one) for one in start(2, script, run, at, kind)] for at in (7, 0))
    assert [code for code, _, _ in first + second] == [-9, -9, 0, 0], (first[0][2], second[0][2])
    for (_, undisturbed, _), (_, resumed, _) in zip(first, second, strict=True):
        assert parse_report(resumed)["net"] == parse_report(undisturbed)["net"]
    assert not list(Path(f"{run}-out").iterdir())


@pytest.mark.slow
def test_newest_takes_the_arguments_that_errors_name(tmp_path):
    for stop in (2, 4):  # A slow disk may skip any step but the last.
        train(tmp_path, net(), stop)
    larger = net()
    larger.register_buffer("count", torch.zeros(1))
    changes = [
        (net(), {"step": 2}, {"step": None, "rollback_to": 2}),
        (net().double(), {}, {"cast": True}),
        (larger, {}, {"strict": False}),
    ]
    for stop, (model, how, remedy) in enumerate(changes, 3):
        advice = rf"keeper\.newest\(trainer, {[*remedy][-1]}="
        with pytest.raises(tierkeep.TierkeepError, match=advice):
            train(tmp_path, model, stop, **how)
        trainer = train(tmp_path, model, stop, **how | remedy)
        assert (trainer.state.global_step, trainer.penalty) == (stop, 0.1)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self) -> Any:
        return ({"input": row} for row in torch.arange(24.0).view(6, 4))


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(("stop", "crashes"), [(3, False), (4, True), (5, False), (8, True)])
def test_stream_resumes_in_its_epoch_with_the_same_evaluations(tmp_path, stop, crashes):
    def job(name: str | None, stop: int = 0) -> Any:
        def on_step_end(args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == stop:
                if crashes:
                    raise InterruptedError
                keeper._stop.has_happened = control.should_training_stop = True

        args = TrainingArguments(
            str(tmp_path), max_steps=10, per_device_train_batch_size=2, eval_strategy="epoch",
            eval_on_start=True, save_strategy="no", report_to="none", use_cpu=True,
        )  # fmt: skip
        trainer = WithCheckpoint(net(), args, train_dataset=Stream(), eval_dataset=Stream())
        trainer.add_callback(interrupt := TrainerCallback())
        interrupt.on_step_end = on_step_end
        keeper = CheckpointCallback(tmp_path / "run", every=1)
        try:
            trainer.train(name and keeper.newest(trainer))
        except InterruptedError:
            keeper.ckpt.close()
        except SystemExit:
            assert not crashes
        assert keeper.stopped == bool(stop and not crashes)
        rows = [(row["step"], row["epoch"]) for row in trainer.state.log_history]
        return rows, [param.tolist() for param in trainer.model.parameters()]

    job("ours", stop)
    assert job("ours") == job(None)


def with_new_head(base: int, head: int) -> Any:
    model = net(base)
    model[2] = net(head)[2]
    return peft.get_peft_model(model, peft.LoraConfig(target_modules=["0"], modules_to_save=["2"]))


@pytest.mark.slow
def test_unused_original_of_a_trained_head_is_not_part_of_the_base(tmp_path):
    train(tmp_path, with_new_head(0, 1), 2)
    assert train(tmp_path, with_new_head(0, 2), 3).penalty == 0.1
    with pytest.raises(tierkeep.MismatchError, match="same base model"):
        train(tmp_path, with_new_head(1, 1), 4)


def test_hash_of_earlier_releases_with_that_original_is_accepted(run):
    state = _trained.split("model", model := with_new_head(0, 1))
    frozen = {name: param for name, param in model.named_parameters() if not param.requires_grad}
    state["model_base"].identity = state["model_base"].first = _base_hash.identify(
        frozen, _base_hash.Method.BYTES, {}
    )
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state)
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore(_trained.split("model", model)).step == 1


class Unfreezing(Penalised):
    """Trains through an inner optimizer, and unfreezes and prunes the first layer at step 2."""

    def create_optimizer(self, *_: Any) -> Any:
        self.model[0].requires_grad_(False)
        self.optimizer = Wrapper(self.model.parameters())
        return self.optimizer

    def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
        if self.state.global_step == 2:
            prune.l1_unstructured(model[0].requires_grad_(), "weight", 0.5)
        return model(inputs["input"]).square().mean()


@pytest.mark.slow
def test_inner_optimizer_unfrozen_layer_and_mask_resume(tmp_path):
    plain = train(tmp_path / "plain", net(), 7, Unfreezing, keeps=False).model
    train(tmp_path, net(), 4, Unfreezing)
    resumed = train(tmp_path, net(1), 7, Unfreezing).model
    torch.testing.assert_close(resumed.state_dict(), plain.state_dict(), rtol=0, atol=0)
