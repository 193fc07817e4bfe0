"""A restore changes everything or nothing, also where foreign code refuses what was saved."""

from __future__ import annotations

import logging
import pickle
from pathlib import Path
from typing import Any

import pytest
import torch
from same import fingerprint
from test_restore import restore, save
from torch import nn

import tierkeep


class Sampler:
    """Loads in place, and refuses a state of another size after it has changed something."""

    def __init__(self, size: int, at: int = 0) -> None:
        self.size, self.at, self.seen = size, at, torch.full((3,), float(at))

    def state_dict(self) -> dict[str, Any]:
        return {"size": self.size, "at": self.at, "seen": self.seen}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.at = state["at"]
        self.seen.copy_(state["seen"])
        if state["size"] != self.size:
            raise RuntimeError(f"{state['size']} rows, not {self.size}")


class Own(nn.Linear):
    """Loads by itself."""

    def get_extra_state(self) -> Any:
        return {"scale": 1}

    def set_extra_state(self, state: Any) -> None:
        self.scale = state["scale"]


def job(size: int, at: int) -> dict[str, Any]:
    torch.manual_seed(at)
    model = nn.Linear(3, 3)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1 * (at + 1))
    model(torch.ones(3)).sum().backward()
    optimizer.step()
    return {
        "model": model,
        "own": Own(2, 2),
        "optim": optimizer,
        "sched": torch.optim.lr_scheduler.StepLR(optimizer, 3 + at),
        "first": Sampler(5, at),
        "list": [at, torch.full((2,), float(at))],
        "sampler": Sampler(size, at),
        "rng": tierkeep.Rng(),
        "step": at,
    }


def test_failed_load_state_dict_leaves_the_state_unchanged(run: Path) -> None:
    save(run, job(8, 1))
    live = job(9, 2)
    before = fingerprint(live)
    with pytest.raises(tierkeep.MismatchError) as caught:
        restore(run, live)
    assert fingerprint(live) == before
    assert str(caught.value).startswith(
        "sampler: Sampler.load_state_dict refuses the saved state (RuntimeError: 8 rows, not 9)"
    )
    assert caught.value.differences == [str(caught.value).partition(". The state")[0]]
    # Scripts that wait for the exception of their own object still catch it.
    assert isinstance(caught.value, RuntimeError)
    again = pickle.loads(pickle.dumps(caught.value))
    assert (type(again), str(again)) == (tierkeep.MismatchError, str(caught.value))


def test_failing_third_party_optimizer_load_leaves_the_weights_unchanged(run: Path) -> None:
    class Careful(torch.optim.SGD):
        def __setstate__(self, state: Any) -> None:
            super().__setstate__(state)
            if self.param_groups[0].get("lr") == 0.5:
                raise ValueError("a rate of 0.5")

    def make(lr: float) -> dict[str, Any]:
        model = nn.Linear(2, 2)
        optimizer = Careful(model.parameters(), lr=lr, momentum=0.9)
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        return {"model": model, "optim": optimizer}

    saved = make(0.25)
    saved["optim"].param_groups[0]["lr"] = 0.5
    save(run, saved)
    live = make(0.25)
    before = fingerprint(live)
    with pytest.raises(tierkeep.MismatchError, match=r"optim: Careful.load_state_dict refuses"):
        restore(run, live)
    assert fingerprint(live) == before


def test_object_that_shared_a_tensor_when_saved_gets_its_values_in_load_state_dict(
    run: Path,
) -> None:
    class Average:
        def __init__(self, of: torch.Tensor) -> None:
            self.of = of

        def state_dict(self) -> dict[str, Any]:
            return {"of": self.of}

        def load_state_dict(self, state: dict[str, Any]) -> None:
            self.loaded = state["of"].clone()

    weight = torch.arange(4.0)
    save(run, {"weight": weight, "average": Average(weight)})
    live = {"weight": torch.zeros(4), "average": Average(torch.zeros(4))}
    restore(run, live)
    assert torch.equal(live["average"].loaded, weight)  # type: ignore[union-attr]
    assert torch.equal(live["weight"], weight)  # type: ignore[arg-type]


def test_load_state_dict_of_a_custom_object_sees_the_already_restored_weights(run: Path) -> None:
    class Master:
        """Keeps a copy of the weights in a larger dtype, as optimizers for half precision do."""

        def __init__(self, weight: torch.Tensor) -> None:
            self.weight, self.copy, self.step = weight, weight.double(), 0

        def state_dict(self) -> dict[str, Any]:
            return {"step": self.step}

        def load_state_dict(self, state: dict[str, Any]) -> None:
            self.step = state.pop("step")
            self.copy = self.weight.double()

    def make(fill: float) -> dict[str, Any]:
        weight = torch.full((2,), fill)
        return {"master": Master(weight), "weight": weight}

    save(run, make(3))
    live = make(0)
    restore(run, live)
    assert live["master"].copy.tolist() == [3, 3]


def scaler(enabled: bool) -> torch.amp.GradScaler:
    return torch.amp.GradScaler("cpu", init_scale=8.0, enabled=enabled)


@pytest.mark.parametrize("enabled", [True, False])
def test_grad_scaler_can_be_enabled_or_disabled_between_restarts(
    run: Path, enabled: bool, caplog: pytest.LogCaptureFixture
) -> None:
    saved = {"model": nn.Linear(2, 2), "scaler": scaler(not enabled)}
    save(run, saved)
    live = {"model": nn.Linear(2, 2), "scaler": scaler(enabled)}
    with caplog.at_level(logging.INFO, logger="tierkeep"):
        restore(run, live)
    assert fingerprint(live["model"]) == fingerprint(saved["model"])
    assert live["scaler"].get_scale() == (8.0 if enabled else 1.0)
    assert any("was off when it was saved" in line for line in caplog.messages) is enabled


class Stream:
    """Skips the rows that were read, as a data set without an index does."""

    def __init__(self) -> None:
        self.rows = 0

    def state_dict(self) -> dict[str, int]:
        return {"rows": self.rows}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.rows += state["rows"]


def test_restore_calls_load_state_dict_once_on_an_object_without_weights(run: Path) -> None:
    stream = Stream()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"stream": stream})
        stream.rows = 10
        ckpt.save(1, {"stream": stream})
    stream = Stream()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"stream": stream})
    assert stream.rows == 10
