"""A job ends with an undisturbed one's weights, although the Trainer cannot load them all."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from same import fingerprint
from test_transformers import Kill, Killed
from transformers import Trainer
from versions import needs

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
