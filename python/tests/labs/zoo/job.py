"""A tiny training job, and a fingerprint of its state that does not rely on tierkeep."""

from __future__ import annotations

import hashlib
import inspect
import random
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

import numpy as np
import torch
from torch import nn

INPUTS = 32
SAVED_STEP = 7
LAST_STEP = 13


def seed(number: int) -> None:
    random.seed(number)
    np.random.seed(number)
    torch.default_generator.manual_seed(number)


def network(width: int = 8, bias: bool = True) -> nn.Sequential:
    return nn.Sequential(nn.Linear(INPUTS, width, bias), nn.Tanh(), nn.Linear(width, 4, bias))


@dataclass
class Job:
    model: nn.Module
    optimizer: Any
    #: Other objects of the state, by their keyword in `training_state`.
    more: dict[str, Any] = field(default_factory=dict)
    after_step: Callable[[int], object] = lambda _: None
    #: Replaces the backward pass and the optimizer's step. It gets the loss.
    update: Callable[[torch.Tensor], object] | None = None
    needs_closure: bool = False
    needs_graph: bool = False
    allow_pickle: tuple[str, ...] = ()
    #: False if `torch.load` is no reference, because `state_dict()` omits a part of the job.
    fits_torch: bool = True
    #: Runs after tierkeep's restore only, to imitate a bug in it.
    fault: Callable[[], object] = lambda: None

    def parts(self) -> dict[str, Any]:
        return {"model": self.model, "optim": self.optimizer, **self.more}

    def train(self, first: int, last: int) -> list[float]:
        if hasattr(self.optimizer, "train"):
            self.optimizer.train()
        return [self._step(step) for step in range(first + 1, last + 1)]

    def _step(self, step: int) -> float:
        seed(step)  # Only `training_state` saves the global generators.
        batch = torch.randn(8, INPUTS)

        def forward() -> torch.Tensor:
            return (self.model(batch) - batch[:, :4]).square().mean()

        @torch.enable_grad()
        def closure() -> torch.Tensor:
            self.model.zero_grad()
            loss = forward()
            loss.backward(create_graph=self.needs_graph)
            return loss

        if self.update:
            self.model.zero_grad()
            loss = forward()
            self.update(loss)
        else:
            loss = closure()
            self.optimizer.step(*([closure] if self.needs_closure else []))
        self.after_step(step)
        return loss.item()

    def fingerprint(self, **more: Any) -> dict[str, str]:
        states = {key: part.state_dict() for key, part in self.parts().items()}
        return dict(_leaves(states | more, "state", ()))


def _leaves(value: Any, path: str, parents: tuple[int, ...]) -> Iterator[tuple[str, str]]:
    if id(value) in parents:
        return
    description, children = _describe(value)
    yield path, description
    for index, (key, child) in enumerate(children.items()):
        name = f"tensor {index}" if isinstance(key, torch.Tensor) else repr(key)
        yield from _leaves(child, f"{path}[{name}]", (*parents, id(value)))


def _describe(value: Any) -> tuple[str, Mapping[Any, Any]]:
    kind = type(value).__name__
    if isinstance(value, torch.Tensor):
        return _describe_tensor(value)
    if isinstance(value, np.ndarray):
        return f"{value.dtype}{value.shape} {_digest(value)}", {}
    if isinstance(value, Mapping):
        return "mapping", value
    if isinstance(value, list | tuple):
        return kind, dict(enumerate(value))
    if isinstance(value, deque):
        return f"deque of at most {value.maxlen}", dict(enumerate(value))
    if isinstance(value, torch.Generator):
        return kind, {"state": value.get_state()}
    if inspect.isroutine(value) or inspect.isclass(value):
        return value.__qualname__, {}
    if isinstance(value, torch.optim.Optimizer | nn.Module):
        return kind, value.state_dict()
    if hasattr(value, "__dict__") and not isinstance(value, Enum):
        return kind, vars(value)
    return repr(value), {}


def _describe_tensor(value: Any) -> tuple[str, Mapping[str, Any]]:
    form = f"{value.dtype}{list(value.shape)}"
    if hasattr(value, "__tensor_flatten__"):
        names, context = value.__tensor_flatten__()
        inner = {name: getattr(value, name) for name in names}
        return f"{type(value).__name__} {form}", inner | {"context": context}
    if value.is_quantized:
        return form, {"integers": value.int_repr(), "values": value.dequantize()}
    if value.layout != torch.strided:
        return f"{value.layout} {form}", {"dense": value.to_dense()}
    flat = torch.empty(value.numel(), dtype=value.dtype).copy_(value.detach().flatten())
    return f"{form} {_digest(flat.view(torch.uint8).numpy())}", {}


def _digest(array: np.ndarray) -> str:
    return hashlib.sha256(array.tobytes()).hexdigest()[:12]
