"""A restore calls each object's `load_state_dict` once, after the state that the object reads."""

from __future__ import annotations

import collections
import dataclasses
from pathlib import Path
from typing import Any

import pytest
import torch
from same import fingerprint
from test_restore import restore, save
from torch import nn

import tierkeep
from tierkeep._restore import _loads
from tierkeep.torch import training_state


class Warmup:
    """Advances by the saved number of steps when it loads, as Megatron's scheduler does."""

    def __init__(self, held: Any, steps: int = 0) -> None:
        self.held, self.steps = held, steps

    def state_dict(self) -> dict[str, int]:
        return {"steps": self.steps}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.steps += state["steps"]


@pytest.mark.sample(2)
@pytest.mark.parametrize("held", ["optimizer", "module", "tensor", "nothing"])
@pytest.mark.parametrize("layout", ["dict", "training_state", "two paths"])
def test_restore_calls_load_state_dict_once_per_object(run: Path, held: str, layout: str) -> None:
    def make(steps: int) -> dict[str, Any]:
        model = nn.Linear(2, 2)
        optimizer = torch.optim.AdamW(model.parameters())
        parts = {"optimizer": optimizer, "module": model, "tensor": [model.weight]}
        warmup = Warmup(parts.get(held), steps)
        if layout == "training_state":
            return training_state(model, optimizer, scheduler=warmup)
        state = {"model": model, "optim": optimizer, "scheduler": warmup}
        return {**state, "all": [warmup]} if layout == "two paths" else state

    save(run, make(40))
    assert restore(run, make(0))["scheduler"].steps == 40


@pytest.mark.parametrize("named", [False, True])
def test_objects_load_once_and_after_their_dependencies(run: Path, named: bool) -> None:
    calls = []

    def make(value: float) -> dict[str, Any]:
        model, progress = nn.Linear(1, 1), {"epoch": value}
        nn.init.constant_(model.weight, value)
        optimizer = torch.optim.SGD(model.parameters(), lr=value)

        class Reader(Warmup):
            def load_state_dict(self, state: dict[str, int]) -> None:
                calls.append(("reader", optimizer.param_groups[0]["lr"], progress["epoch"]))

        model.register_load_state_dict_post_hook(lambda *_: calls.append(("model",)))
        optimizer.register_load_state_dict_post_hook(
            lambda _: calls.append(("optimizer", model.weight.item()))
        )
        optim = tierkeep.torch.OptimizerState(model, optimizer) if named else optimizer
        return {"reader": Reader(optimizer), "optim": optim, "model": model, "progress": progress}

    save(run, make(3.0))
    restore(run, make(1.0))
    assert calls == [("model",), ("optimizer", 3.0), ("reader", 3.0, 3.0)]


def test_initial_weights_are_loaded_into_each_module_only_once(run: Path, tmp_path: Path) -> None:
    save(tmp_path / "base", {"model": nn.Linear(1, 1)})
    model, calls = nn.Linear(1, 1), []
    model.register_load_state_dict_post_hook(lambda *_: calls.append("model"))
    with tierkeep.Checkpointer(run, init_from=tmp_path / "base") as ckpt:
        ckpt.restore({"model": model})
    assert calls == ["model"]


class Picky(Warmup):
    def load_state_dict(self, state: dict[str, int]) -> None:
        if state["steps"] != self.steps:
            raise ValueError("another schedule")


@dataclasses.dataclass
class Progress:
    epoch: int


def refusing(seed: int) -> dict[str, Any]:
    torch.manual_seed(seed)
    model = nn.Linear(2, 2)
    optimizer = torch.optim.AdamW(model.parameters(), lr=seed / 10)
    model(torch.randn(2)).sum().backward()
    optimizer.step()
    return {
        "model": model,
        "optim": optimizer,
        "values": [Progress(seed), {seed}, collections.deque([seed]), {seed: seed}],
        "history": torch.ones(2 - seed),
        "expanded": torch.randn(1).expand(3),
        "picky": Picky(optimizer, seed),
    }


def test_restore_is_undone_if_an_object_fails_after_the_weights_loaded(run: Path) -> None:
    save(run, refusing(1))
    live = refusing(2)
    before = fingerprint(live)
    with pytest.raises(tierkeep.MismatchError, match="The state is unchanged"):
        restore(run, live)
    assert fingerprint(live) == before


def test_failed_restore_without_memory_for_a_backup_reports_changed_state(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(run, refusing(1))
    monkeypatch.setattr(_loads, "_OLD_BYTES_MAX", 8)
    with pytest.raises(tierkeep.InvalidError, match="could not undo the changes to the state's"):
        restore(run, refusing(2))


def test_failed_restore_names_the_object_whose_changes_it_could_not_undo(run: Path) -> None:
    save(run, {"warmup": Warmup(None, 40), **refusing(1)})
    with pytest.raises(tierkeep.InvalidError, match="could not undo the changes to warmup:"):
        restore(run, {"warmup": Warmup(None), **refusing(2)})
