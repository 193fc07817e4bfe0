"""A Llama that trains with float32 AdamW under bfloat16 autocast.

It uses only torch, because the import of Transformers would slow down each new process.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn import functional
from worker import IS_SIMULATED

DEVICE = os.getenv("GPU_REPORT_DEVICE", "cuda")
WIDTH, HIDDEN, HEADS, WORDS, LENGTH = (
    (16, 32, 2, 64, 8) if IS_SIMULATED else (1536, 4096, 12, 32000, 2048)
)
STEP_S = 0.5


def seconds(work: Callable[[], object]) -> float:
    """Includes what `work` has queued on the current stream, but no copy on another stream."""
    begun = time.perf_counter()
    work()
    if DEVICE == "cuda":
        torch.cuda.current_stream().synchronize()
    return time.perf_counter() - begun


def _linear(inputs: int, outputs: int) -> nn.Linear:
    return nn.Linear(inputs, outputs, bias=False, device=DEVICE)


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.norm_1, self.norm_2 = (nn.RMSNorm(WIDTH, 1e-5, device=DEVICE) for _ in range(2))
        self.query, self.key, self.value, self.out = (_linear(WIDTH, WIDTH) for _ in range(4))
        self.gate, self.up = _linear(WIDTH, HIDDEN), _linear(WIDTH, HIDDEN)
        self.down = _linear(HIDDEN, WIDTH)

    def forward(self, x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        def rotated(heads: Tensor) -> Tensor:
            a, b = heads.chunk(2, -1)
            return torch.cat([a * cos - b * sin, a * sin + b * cos], -1).to(heads.dtype)

        y = self.norm_1(x)
        query, key, value = (
            layer(y).unflatten(-1, (HEADS, -1)).transpose(1, 2)
            for layer in (self.query, self.key, self.value)
        )
        attend = functional.scaled_dot_product_attention
        y = attend(rotated(query), rotated(key), value, is_causal=True)
        x = x + self.out(y.transpose(1, 2).flatten(2))
        y = self.norm_2(x)
        return x + self.down(functional.silu(self.gate(y)) * self.up(y))


class Llama(nn.Module):
    def __init__(self, layers: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(WORDS, WIDTH, device=DEVICE)
        self.blocks = nn.ModuleList(Block() for _ in range(layers))
        self.norm, self.head = nn.RMSNorm(WIDTH, 1e-5, device=DEVICE), _linear(WIDTH, WORDS)
        rates = 10000 ** -torch.linspace(0, 1, WIDTH // HEADS // 2)
        angles = torch.arange(LENGTH)[:, None] * rates
        self.rotation = [one.bfloat16().to(DEVICE) for one in (angles.cos(), angles.sin())]

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens[:, :-1])
        for block in self.blocks:
            x = block(x, *self.rotation)
        logits = self.head(self.norm(x)).flatten(0, 1)
        return functional.cross_entropy(logits, tokens[:, 1:].flatten())


class Training:
    def __init__(self, gigabytes: float) -> None:
        for_blocks = gigabytes * 1e9 / 12 - 2 * WORDS * WIDTH  # A parameter has 12 bytes of state.
        self.model = Llama(max(1, round(for_blocks / (4 * WIDTH**2 + 3 * WIDTH * HIDDEN))))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 1e-4, fused=not IS_SIMULATED)
        self.state = {"model": self.model, "optimizer": self.optimizer}
        self.tokens = torch.randint(0, WORDS, (64, LENGTH + 1), pin_memory=not IS_SIMULATED)
        self.rows = 2
        self.before_update: Callable[[], object] = lambda: None
        seconds(lambda: None)

    def forward(self, rows: int) -> Tensor:
        with torch.autocast("cpu" if IS_SIMULATED else DEVICE, torch.bfloat16, not IS_SIMULATED):
            return self.model(self.tokens[:rows].to(DEVICE, non_blocking=True))

    def update(self, loss: Tensor) -> None:
        loss.backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.before_update()
        self.optimizer.step()
        self.optimizer.zero_grad()
        loss.item()

    def step(self) -> float:
        """Trains one step, and returns its duration."""
        return seconds(lambda: self.update(self.forward(self.rows)))

    def calibrate(self) -> None:
        """Chooses the batch size for steps of `STEP_S`, as far as the device's memory allows."""
        if not IS_SIMULATED:
            times, peaks = [], []
            for self.rows in (4, 8):
                self.step()
                times.append(min(self.step(), self.step()))
                peaks.append(torch.cuda.max_memory_allocated())
            room = 0.7 * torch.cuda.mem_get_info()[1] - peaks[1]
            by_time = (STEP_S - times[1]) / max(times[1] - times[0], 1e-3)
            more = 4 * min(by_time, room / max(peaks[1] - peaks[0], 1))
            self.rows = max(1, min(len(self.tokens), 8 + round(more)))
            torch.cuda.empty_cache()
        self.step()
        self.step()

    def tensors(self) -> list[Tensor]:
        parameters, state = list(self.model.parameters()), self.optimizer.state
        moments = [state[one][key] for one in parameters for key in ("exp_avg", "exp_avg_sq")]
        return [one.detach() for one in (*parameters, *moments)]

    def digest(self) -> str:
        """Depends on the value and the position of each word of the state."""
        sums = [int(self.optimizer.state[one]["step"]) for one in self.model.parameters()]
        for tensor in self.tensors():
            words = tensor.flatten().view(torch.int32).long()
            sums.append(int((words * torch.arange(1, 2 * len(words), 2, device=DEVICE)).sum()))
        return str(hash(tuple(sums)))
