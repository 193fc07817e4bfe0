"""The states that the tools save. Their bytes follow from a step, so a restore needs no copy to be
compared with.
"""

from __future__ import annotations

from collections.abc import Iterator

import torch

State = dict[str, torch.Tensor]
#: A key of `GPTS`, or another value for it.
Workload = str | tuple[int, int, int]

#: Maps a name to the width, layers and words of a GPT. A parameter takes 10 bytes.
GPTS = {
    "0.25 GB": (384, 3, 50_257),
    "0.5 GB": (512, 8, 50_257),
    "1 GB": (768, 9, 50_257),
    "tiny": (256, 4, 8192),
}

_NOISE_BYTES = 32 << 20
_noise = torch.empty(0)


def _shapes(width: int, layers: int, words: int) -> Iterator[tuple[str, tuple[int, ...]]]:
    yield "wte", (words, width)
    yield "wpe", (1024, width)
    matrices = {"attn": (3, 1), "proj": (1, 1), "up": (4, 1), "down": (1, 4)}
    for layer in range(layers):
        for name, (rows, columns) in matrices.items():
            yield f"h{layer}_{name}_weight", (rows * width, columns * width)
            yield f"h{layer}_{name}_bias", (rows * width,)
        for name in ("ln1_weight", "ln1_bias", "ln2_weight", "ln2_bias"):
            yield f"h{layer}_{name}", (width,)


def empty(workload: Workload) -> State:
    """Weights in bf16 with Adam's moments in fp32."""
    kinds = {"model": torch.bfloat16, "exp_avg": torch.float32, "exp_avg_sq": torch.float32}
    return {
        f"{kind}_{name}": torch.empty(shape, dtype=dtype)
        for kind, dtype in kinds.items()
        for name, shape in _shapes(*(GPTS[workload] if isinstance(workload, str) else workload))
    }


def _pieces(state: State, step: int) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Each piece of the state, and the words that it has at this step."""
    global _noise
    words = _NOISE_BYTES // 8
    if not len(_noise):
        noise = torch.randn(words * 4, generator=torch.Generator().manual_seed(0))
        # Every 16 bits are a finite bf16, and every 32 a finite fp32.
        _noise = (noise.view(torch.int32) & -0x4001).view(torch.int64)
    for index, tensor in enumerate(state.values()):
        for number, piece in enumerate(tensor.view(-1).view(torch.int64).split(words)):
            start = (step * 1_000_003 + index * 1009 + number) % words
            yield piece, _noise[start : start + len(piece)]


def train_to(state: State, step: int) -> None:
    for piece, words in _pieces(state, step):
        piece.copy_(words)


def is_at(state: State, step: int) -> bool:
    return all(torch.equal(piece, words) for piece, words in _pieces(state, step))


def at_step(workload: str, step: int) -> State:
    state = empty(workload)
    train_to(state, step)
    return state


def in_float32(workload: Workload) -> State:
    """As many bytes with weights in fp32, because torch's Adam keeps moments in their dtype."""
    shapes = {name: (len(t) * 5 // 12 * 2, *t.shape[1:]) for name, t in empty(workload).items()}
    state = {name: torch.empty(shape) for name, shape in shapes.items()}
    train_to(state, 1)
    return state


def is_same(one: State, other: State) -> bool:
    return all(one[name].view(torch.int64).equal(t.view(torch.int64)) for name, t in other.items())


def copy_into(state: State, source: State) -> None:
    for name, tensor in state.items():
        tensor.copy_(source[name])


def bytes_of(state: State) -> int:
    return sum(tensor.nbytes for tensor in state.values())
