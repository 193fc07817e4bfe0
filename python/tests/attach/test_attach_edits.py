"""Which edits of an attached job count, and the remedies that its messages name."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import pytest
import torch

import tierkeep
from tierkeep._attach import arguments, remedies


def described(world_size: int = 1, **values: Any) -> Any:
    kind = dataclasses.make_dataclass("Config", list(values))
    kind.world_size = world_size
    kind.device = torch.device("cpu")
    kind.load_best_model_at_end = False
    return arguments.of_trainer(kind(**values))


def test_unchanged_command_has_no_changes() -> None:
    pairs = {
        "output_dir": ("v0", "v1"),
        "run_name": ("brave-sun", "calm-sea"),
        "trial": ("sft-2030-01-02", "sft-2030-01-03"),
        "reward_model": (["/a/model"], ["/b/model"]),
        "galore_target_modules": (["q", "v"], ["v", "q"]),
        "reward": (object(), object()),
        "model_init_kwargs": ({"device_map": 0, "token": "a"}, {"device_map": 1, "token": "b"}),
        "num_train_epochs": (3, 3.0),
        **dict.fromkeys(("local_rank", "dataset_num_proc", "vllm_server_port"), (1, 2)),
        **dict.fromkeys(("save_steps", "logging_steps", "dataloader_num_workers"), (1, 2)),
    }
    before, now = ({name: pair[at] for name, pair in pairs.items()} for at in (0, 1))
    assert not arguments.changes(described(**before, removed=1), described(**now, added=1))
    assert not arguments.changes(None, described(**now))


def test_other_number_of_ranks_excuses_only_derived_arguments() -> None:
    names = ["gradient_accumulation_steps", "generation_batch_size", "max_steps", "galore_rank"]
    before = described(**dict.fromkeys(names, 1))
    assert list(arguments.changes(before, described(**dict.fromkeys(names, 2)))) == names
    assert list(arguments.changes(before, described(2, **dict.fromkeys(names, 2)))) == names[-1:]


def test_strings_are_neither_shown_nor_stored() -> None:
    before = arguments.of_values({"login": "hf_first", "loss": {"beta": 0.1}})
    now = arguments.of_values({"login": "hf_second", "loss": {"beta": 0.5}})
    assert list(arguments.changes(before, now).values()) == ["login", "loss.beta (0.1 -> 0.5)"]
    assert "hf_" not in str(now)


def test_messages_name_no_function_to_call(run: Path, caplog) -> None:
    def state(value: float) -> Any:
        return {"model": torch.nn.ParameterList([torch.full((4,), value)])}

    with tierkeep.Checkpointer(run, every=10) as ckpt:
        ckpt.save(1, state(1.0)).wait("disk")
        ckpt.save(2, state(float("nan")))
        ckpt.step(3, state(1.0))
    with tierkeep.Checkpointer(run) as ckpt:
        with pytest.raises(tierkeep.MismatchError) as raised, remedies.rewording_errors():
            ckpt.restore({"other": torch.zeros(1)})
        ckpt.restore(state(1.0), rollback_to=0)
    text = "\n".join([str(raised.value), *map(remedies.reworded, caplog.messages)])
    for remedy in ("--rollback-to 1", "--rollback-to 0", "--step 2 --attempt 1", "Ctrl-C"):
        assert remedy in text
    assert "restore(" not in text and "save(" not in text, text
