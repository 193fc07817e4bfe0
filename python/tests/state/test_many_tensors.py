"""What saving, restoring and loading cost grows with the number of tensors, not with its square."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import torch
from torch import nn

import tierkeep

pytestmark = pytest.mark.slow


def work(call: Callable[[], Any]) -> int:
    """How many instructions of Python's `call` takes: the same on every machine."""
    count = 0

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        nonlocal count
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        count += event == "opcode"
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(before)
    return count


def dicts(count: int) -> dict[str, Any]:
    return {f"t{i}": torch.ones(1) for i in range(count)}


def training(count: int) -> dict[str, Any]:
    model = nn.ParameterList(nn.Parameter(torch.ones(1)) for _ in range(count))
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    for param in model.parameters():
        param.grad = torch.ones(1)
    optimizer.step()
    return {"model": model, "optim": optimizer}


def other_order(count: int) -> dict[str, Any]:
    state = training(count)
    optimizer = torch.optim.SGD(reversed([*state["model"].parameters()]), momentum=0.9)
    return {**state, "optim": optimizer}


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("make", "fresh", "how"),
    [
        (dicts, dicts, {}),
        (training, training, {}),
        (training, other_order, {}),
        (dicts, dicts, {"include": ["t*"], "exclude": ["t1"]}),
        (dicts, dicts, {"rename": lambda path: f"t{path}".replace("tt", "t")}),
    ],
    ids=["dict", "model and optimizer", "another order", "patterns", "renamed"],
)
def test_work_grows_linearly_with_the_number_of_tensors(
    run: Path, make: Any, fresh: Any, how: dict[str, Any]
) -> None:
    def counts(size: int) -> tuple[int, int, int]:
        state, live, path = make(size), fresh(size), run.with_name(f"run{size}")
        with tierkeep.Checkpointer(path) as ckpt:
            ckpt.restore(state)
            saving = work(lambda: ckpt.save(1, state))
            restoring = work(lambda: ckpt.restore(live, read_only=True, **how))
            return saving, restoring, work(lambda: tierkeep.load(path))

    for small, large in zip(counts(150), counts(600), strict=True):
        assert large < 4.5 * small + 5_000
