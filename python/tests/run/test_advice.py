"""A job that follows a message to the letter trains correctly, also after its next restart."""

from __future__ import annotations

import contextlib
import math
import re
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
from folder_jobs import tierkeep as command

import tierkeep

CALL = re.compile(
    r"(?P<name>restore|loop)\(state, (?:\.\.\., )?(?P<arguments>.*?)\)(?P<once> for one start)?"
)


class Script(NamedTuple):
    """Trains one weight, whose gradient is always 1."""

    lr: float = 0.1
    kind: str = "dict"
    dtype: torch.dtype = torch.float64
    nan_at: int | None = None
    #: A setting in the state, by which the gradient is multiplied.
    scale: float = 1.0

    def start(self, run: Path, way: str, total: int, **arguments: Any) -> tuple[int, float]:
        """Returns the step that it has resumed from, and the last weight."""
        model = torch.nn.ParameterDict({"w": torch.zeros(1, dtype=self.dtype)})
        optimizer: Any = torch.optim.SGD(model.parameters(), self.lr, momentum=0.5)
        if self.kind == "adam":
            optimizer = torch.optim.Adam(model.parameters(), self.lr)
        state = {"model": model, "optimizer": optimizer}
        if self.kind == "other key":
            state = {"model": model, "opt": optimizer}
        state["args"] = {"scale": self.scale}

        def train(step: int) -> None:
            gradient = math.nan if step == self.nan_at else state["args"]["scale"]
            model["w"].grad = torch.full_like(model["w"], gradient)
            optimizer.step()

        with tierkeep.Checkpointer(run, every=2, keep_every=2) as ckpt:
            if way == "loop":
                loop = ckpt.loop(state, total, **arguments)
                begin = loop.start
                for step in loop:
                    train(step)
                    ckpt.wait_all()
            else:
                found = ckpt.restore(state, **arguments)
                begin = found.step if found else 0
                for step in range(begin + 1, total + 1):
                    train(step)
                    ckpt.step(step, state)
                    ckpt.wait_all()
        return begin, model["w"].item()


def weight(rates: list[float], gradients: list[float] | None = None) -> float:
    """SGD with momentum, without torch or tierkeep."""
    result = 0.0
    momentum = 0.0
    for rate, gradient in zip(rates, gradients or [1.0] * len(rates), strict=True):
        momentum = 0.5 * momentum + gradient
        result -= rate * momentum
    return result


#: The script of steps 1 to 4, the edited script, and the weight after step 8.
EDITS = {
    "nan": (Script(nan_at=3), Script(), weight([0.1] * 8)),
    "setting": (Script(), Script(scale=2.0), weight([0.1] * 8, [1.0] * 4 + [2.0] * 4)),
    "key": (Script(kind="other key"), Script(), weight([0.1] * 8)),
    "optimizer": (Script(lr=0.0, kind="adam"), Script(), weight([0.1] * 4)),
    "dtype": (Script(dtype=torch.float32), Script(), weight([0.1] * 8)),
}


@pytest.mark.slow
@pytest.mark.parametrize("way", ["restore", "loop"])
@pytest.mark.parametrize("edit", EDITS)
def test_following_the_advice_is_right_after_a_restart(edit, way, run, caplog):
    before, after, expected = EDITS[edit]
    before.start(run, way, 4)
    arguments: dict[str, Any] = {}
    lasting: dict[str, Any] = {}
    for _ in range(3):  # One remedy may lead to the next.
        caplog.clear()
        try:
            after.start(run, way, 4, **arguments)
            message = caplog.text
        except tierkeep.MismatchError as error:
            message = str(error)
        advice = CALL.search(message)
        assert advice and advice["name"] == way, message
        given = eval(f"dict({advice['arguments']})", {"STEP": 4})
        arguments.update(given)
        lasting.update({} if advice["once"] else given)
        with contextlib.suppress(tierkeep.MismatchError):
            after.start(run, way, 6, **arguments)
            break
    assert after.start(run, way, 8, **lasting) == (6, pytest.approx(expected))


@pytest.mark.sample(1)
@pytest.mark.parametrize("mistake", ["nan", "no restore", "failed restore", "older step"])
def test_advice_to_go_back_acts_once(mistake, run, caplog):
    Script(nan_at=3).start(run, "restore", 4)
    message = caplog.text
    if mistake != "nan":
        with pytest.raises(tierkeep.InvalidError) as raised, tierkeep.Checkpointer(run) as ckpt:
            if mistake == "older step":
                ckpt.restore({}, step=2)
            if mistake == "failed restore":
                with pytest.raises(tierkeep.MismatchError):
                    ckpt.restore({"other": torch.zeros(1)})
            ckpt.save(6, {})
        message = str(raised.value)
    advice = CALL.search(message)
    assert advice and not advice["once"], message
    given = eval(f"dict({advice['arguments']})", {"STEP": 2})
    Script().start(run, "restore", 6, **given)
    assert Script().start(run, "restore", 8, **given) == (6, pytest.approx(weight([0.1] * 8)))


def test_advice_after_a_second_nan_is_a_new_request(run, caplog):
    Script(nan_at=3).start(run, "restore", 4)
    Script(nan_at=3).start(run, "restore", 4, rollback_to=2)
    assert "resumes from step 4" not in caplog.text
    caplog.clear()
    Script().start(run, "restore", 4, rollback_to=2)
    assert {advice["arguments"] for advice in CALL.finditer(caplog.text)} == {"rollback_to='2:2'"}
    assert Script().start(run, "restore", 6, rollback_to="2:2")[0] == 2


def test_advice_after_a_fresh_start_recovers_the_abandoned_step(run, tmp_path, caplog):
    Script().start(run, "restore", 4)
    Script(lr=0.5).start(run, "restore", 2, rollback_to=0)
    (words,) = re.findall(r"`tierkeep (restore .*?)`", caplog.text)
    places = {"RUN": run, "NEW": tmp_path / "new"}
    command(*(places.get(word, word) for word in words.split()))
    assert Script().start(places["NEW"], "restore", 6)[0] == 4
    assert Script().start(places["NEW"], "restore", 8) == (6, pytest.approx(weight([0.1] * 8)))


def test_extended_cosine_schedule_gives_the_new_rates(run):
    def cosine(step: int, length: int) -> float:
        return 0.05 * (1 + math.cos(math.pi * step / length))

    def start(length: int, total: int) -> float:
        model = torch.nn.ParameterDict({"w": torch.zeros(1)})
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, length)
        state = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
        with tierkeep.Checkpointer(run, every=2) as ckpt:
            for _ in ckpt.loop(state, total):
                model["w"].grad = torch.ones(1)
                optimizer.step()
                scheduler.step()
        return model["w"].item()

    start(4, 4)
    with pytest.raises(tierkeep.MismatchError, match="T_max 4 -> 8"):
        start(8, 4)
    start(8, 6)
    rates = [cosine(step, 4 if step < 4 else 8) for step in range(8)]
    assert start(8, 8) == pytest.approx(weight(rates))
