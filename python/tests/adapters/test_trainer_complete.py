"""A job ends with an undisturbed one's weights, although the Trainer cannot load them all."""

from __future__ import annotations

import contextlib
import copy
import shutil
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import transformers
from same import fingerprint
from test_transformers import Kill, Killed
from transformers import Trainer
from versions import needs

import tierkeep
from tierkeep.transformers import CheckpointCallback

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("run")]


def mixture() -> Any:
    """Its files have a tensor for each expert, and other names for the router."""
    sizes = {"vocab_size": 16, "hidden_size": 4, "intermediate_size": 4, "num_local_experts": 2}
    heads = {"num_attention_heads": 1, "num_key_value_heads": 1}
    config = transformers.MixtralConfig(
        **sizes, **heads, num_hidden_layers=1, tie_word_embeddings=True
    )
    return transformers.MixtralForCausalLM(config)


def make(out: Path, kind: type = Trainer, **options: Any) -> Any:
    """The Trainer saves steps 3 and 6."""
    torch.manual_seed(0)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(16, (16, 4))]
    common = {"learning_rate": 0.05, "per_device_train_batch_size": 2, "report_to": "none"}
    args = transformers.TrainingArguments(
        str(out), max_steps=6, save_steps=3, use_cpu=True, disable_tqdm=True, **common, **options
    )
    return kind(mixture(), args, train_dataset=rows, eval_dataset=rows[:2])


def job(trainer: Any, root: Path, kill: int = 0, every: int = 2, **options: Any) -> int:
    """Returns the step that the job has resumed from."""
    trainer.add_callback(Kill(kill))
    keeper = CheckpointCallback(root / "run", every=every, **options)
    path = keeper.newest(trainer)
    with contextlib.suppress(Killed):
        trainer.train(path)
    if keeper.ckpt:
        keeper.ckpt.close()
    return int(path.rpartition("-")[2]) if path else 0


class SmallFiles(Trainer):  # type: ignore[misc]
    def _save(self, output_dir: str, state_dict: Any = None) -> None:
        self.model.save_pretrained(output_dir, max_shard_size=100)


class WithoutExperts(Trainer):  # type: ignore[misc]
    def _save(self, output_dir: str, state_dict: Any = None) -> None:
        state = {k: v for k, v in self.model.state_dict().items() if "experts" not in k}
        self.model.save_pretrained(output_dir, state_dict=state)


@pytest.mark.parametrize(("kind", "step"), [(Trainer, 3), (SmallFiles, 3), (WithoutExperts, 2)])
def test_own_checkpoint_is_converted_or_skipped(tmp_path: Path, kind: type, step: int) -> None:
    (plain := make(tmp_path / "plain")).train()
    job(make(tmp_path / "out", kind), tmp_path, kill=4)
    assert job(resumed := make(tmp_path / "out", kind), tmp_path) == step
    assert fingerprint(resumed.model) == fingerprint(plain.model)


def test_truncated_own_checkpoint_is_skipped(tmp_path: Path) -> None:
    job(make(tmp_path / "out"), tmp_path, kill=4)
    file = tmp_path / "out/checkpoint-3/model.safetensors"
    file.write_bytes(file.read_bytes()[:-8])
    assert job(make(tmp_path / "out"), tmp_path) == 2


class Halving(Trainer):  # type: ignore[misc]
    def _load_best_model(self) -> None:
        super()._load_best_model()
        for param in self.model.parameters():
            param.data /= 2


@needs("transformers", "5", "weight conversions")
def test_best_model_is_complete_before_a_subclass_changes_it(tmp_path: Path) -> None:
    worst_loss = {"metric_for_best_model": "loss", "greater_is_better": True}
    evaluation = {"eval_strategy": "steps", "eval_steps": 3, **worst_loss}
    trainer = make(tmp_path / "out", Halving, load_best_model_at_end=True, **evaluation)
    job(trainer, tmp_path)
    best = type(trainer.model).from_pretrained(tmp_path / "out/checkpoint-3")
    halved = {name: tensor / 2 for name, tensor in best.state_dict().items()}
    torch.testing.assert_close(trainer.model.state_dict(), halved, rtol=0, atol=0)


def with_omitted_part(out: Path, part: str) -> Any:
    trainer, lora = make(out), peft.LoraConfig(r=1, target_modules=["q_proj"])
    model = trainer.model
    if part == "base":
        trainer.model = trainer.model_wrapped = peft.get_peft_model(model, lora)
        model.model.norm.requires_grad_(True)
    elif part == "injected adapter":
        model.add_adapter(lora)
    elif part == "loose":
        scale = torch.nn.Parameter(torch.ones(()))
        model.model.norm.register_forward_hook(lambda _, __, output: output * scale)
        trainer.optimizer = torch.optim.AdamW([*model.parameters(), scale], 0.05)
        trainer.optimizer.register_step_post_hook(lambda optimizer, *_: optimizer.zero_grad())
    return trainer


@pytest.mark.sample(2)
@pytest.mark.parametrize("part", ["base", "injected adapter", "loose"])
@pytest.mark.parametrize(
    ("every", "kill", "step"),
    [(100, 4, 3), (2, "in the save", 2), (100, "in the save", 0)],
    ids=["same step", "older step", "no step"],
)
def test_own_checkpoint_that_omits_a_part_is_skipped(
    tmp_path: Path, part: str, every: int, kill: Any, step: int
) -> None:
    (plain := with_omitted_part(tmp_path / "plain", part)).train()
    first, resumed = (with_omitted_part(tmp_path / "out", part) for _ in range(2))
    if kill == "in the save":
        first.callback_handler.on_save = Kill(3).on_step_end
    job(first, tmp_path, kill, every)
    assert job(resumed, tmp_path) == step
    assert fingerprint(resumed.model) == fingerprint(plain.model)


@pytest.mark.parametrize("is_copy", [True, False])
def test_only_a_copy_of_the_model_follows_init_from_and_needs_no_source_to_resume(
    tmp_path: Path, is_copy: bool, caplog: pytest.LogCaptureFixture
) -> None:
    source = make(tmp_path / "source", logging_steps=4)
    job(source, tmp_path / "source")
    for kill in (4, 0):
        trainer = make(tmp_path / "out", logging_steps=1)
        trainer.ref_model = copy.deepcopy(trainer.model) if is_copy else mixture()
        expected = fingerprint(source.model if is_copy else trainer.ref_model)
        job(trainer, tmp_path, kill, init_from=tmp_path / "source/run")
        assert fingerprint(trainer.ref_model) == expected
        shutil.rmtree(tmp_path / "source", ignore_errors=True)
    assert ("ref_model" in tierkeep.load(tmp_path / "run")) == is_copy
    # The source has two losses that it has not logged.
    assert trainer.state.log_history[0]["loss"] < 3
    assert "keep their initial values" not in caplog.text
