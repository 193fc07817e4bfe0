"""Which edits of an attached job count, and the remedies that its messages name."""

from __future__ import annotations

import argparse
import dataclasses
from pathlib import Path
from typing import Any

import pytest
import torch

import tierkeep
from tierkeep._base._advice import WayIn
from tierkeep._job import arguments, edits
from tierkeep._job.parts import parts_of


def described(world_size: int = 1, module: str = "trl.trainer", **values: Any) -> Any:
    kind = dataclasses.make_dataclass("Config", list(values))
    kind.__module__ = module
    kind.world_size = world_size
    kind.device = torch.device("cpu")
    kind.load_best_model_at_end = False
    return arguments.of_trainer(kind(**values))


@pytest.fixture
def logged(run, caplog, capsys) -> Any:
    """Returns what a resume with the arguments `now` logs or prints."""

    def resume(before: Any, now: Any, is_finished: bool = True, check_state: bool = True) -> str:
        caplog.clear()
        ckpt = checking if check_state else lenient
        changed = arguments.changes(arguments.stored(before), now)
        edits.report(ckpt, 8, changed.values(), is_finished=is_finished)
        return "".join(caplog.messages) + capsys.readouterr().err

    with (
        tierkeep.Checkpointer(run) as checking,
        tierkeep.Checkpointer(run.with_name("lenient"), check_state=False) as lenient,
    ):
        yield resume


def test_unchanged_command_has_no_changes(logged) -> None:
    pairs = {
        "output_dir": ("v0", "v1"),
        "run_name": ("brave-sun", "calm-sea"),
        "galore_target_modules": (["q", "v"], ["v", "q"]),
        "reward": (object(), object()),
        "model_init_kwargs": ({"device_map": 0, "token": "a"}, {"device_map": 0, "token": "b"}),
        "num_train_epochs": (3, 3.0),
        **dict.fromkeys(("local_rank", "dataset_num_proc", "vllm_server_port"), (1, 2)),
        **dict.fromkeys(("save_steps", "logging_steps", "dataloader_num_workers"), (1, 2)),
    }
    before, now = ({name: pair[at] for name, pair in pairs.items()} for at in (0, 1))
    assert not logged(described(**before, removed=1), described(**now, added=1))
    assert not arguments.changes(None, described(**now))


def test_every_argument_is_refused_except_a_seed_that_may_be_drawn(logged) -> None:
    for module, name, values in [
        ("trl", "beta", (1, 2)),
        ("trl", "loss_type", "ab"),
        ("trl", "new", (1, 2)),
        ("job", "log_std_init", (1, 2)),
        ("job", "project", "ab"),
    ]:
        with pytest.raises(tierkeep.MismatchError, match=name):
            logged(*(described(1, module, **{name: value}) for value in values))
    before, now = (described(seed=value) for value in (71, 72))
    assert "No step is left" in logged(before, now)
    assert "seed" in logged(before, now, is_finished=False)


def test_change_that_may_be_no_edit_is_named_only_if_no_step_is_left(logged) -> None:
    common = {"max_steps": 1, "reward_model": ["/a/model"], "trial": "2030-01-02", "beta": 1}
    for same, other in [
        ({}, {"world_size": 2, "max_steps": 2}),
        ({"sample_packing": True}, {"max_steps": 2}),
        ({}, {"reward_model": ["/b/model"]}),
        ({}, {"trial": "2030-01-03"}),
    ]:
        before, now = described(**common | same), described(**common | same | other)
        assert not logged(before, now, is_finished=False)
        assert list(other)[-1] in logged(before, now)
    with pytest.raises(tierkeep.MismatchError, match="beta"):
        logged(described(beta=1), described(2, beta=2))


def test_every_hyperparameter_is_named(logged) -> None:
    pairs = {
        **dict.fromkeys(("log_std_init", "val_split", "rank", "secret_length"), (1, 2)),
        "teacher": ("org/small", "org/large"),
        "data_dir": (Path("a"), Path("b")),
        "activation": (torch.nn.ReLU(), torch.nn.GELU()),
        "options": (argparse.Namespace(noise=1), argparse.Namespace(noise=2)),
        "loss": ({}, {"added": 1}),
    }
    for name, pair in pairs.items():
        before, now = (arguments.of_unknown("model", {name: value}) for value in pair)
        assert f"model.{name}" in logged(before, now, check_state=False)


def test_strings_are_neither_shown_nor_stored(logged) -> None:
    before = arguments.of_unknown("m", {"login": "hf_first", "loss": {"beta": 0.1}})
    now = arguments.of_unknown("m", {"login": "hf_second", "loss": {"beta": 0.5}})
    assert ": m.login, m.loss.beta (0.1 -> 0.5). " in logged(before, now, check_state=False)
    assert "hf_" not in str(now)


def test_record_does_not_depend_on_credentials() -> None:
    def record(secret: str) -> Any:
        values = {"db_password": secret, "db": f"sql://me:{secret}@db", "hubs": [{"token": secret}]}
        return arguments.stored(arguments.of_unknown("model", values) | described(**values))

    assert record("first") == record("second")


def test_messages_name_no_function_to_call(run: Path, caplog) -> None:
    def state(value: float) -> Any:
        return {"model": torch.nn.ParameterList([torch.full((4,), value)])}

    with tierkeep.Checkpointer(run, every=10) as ckpt:
        parts_of(ckpt).session.advisor.way_in = WayIn.ATTACHED
        ckpt.save(1, state(1.0)).wait("disk")
        ckpt.save(2, state(float("nan")))
        parts_of(ckpt).schedule.note_step(3)
    with tierkeep.Checkpointer(run) as ckpt:
        parts_of(ckpt).session.advisor.way_in = WayIn.ATTACHED
        with pytest.raises(tierkeep.MismatchError) as raised:
            ckpt.restore({"other": torch.zeros(1)})
        ckpt.restore(state(1.0), rollback_to=0)
    notes = getattr(raised.value, "__notes__", [])
    text = "\n".join([str(raised.value), *notes, *caplog.messages])
    for remedy in ("--rollback-to 1", "--rollback-to 0", "--step 2 --attempt 1", "Ctrl-C"):
        assert remedy in text
    assert "restore(" not in text and "save(" not in text, text
