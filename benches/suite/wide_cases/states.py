"""Saves and restores of states without objects."""

from __future__ import annotations

import collections
import math
import pickle
import random
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from direct import RAM_ONLY, saver
from harness import THREADS, in_turns
from safetensors.torch import load_file, save_file
from workloads import State, bytes_of, copy_into

import tierkeep
from wide_cases.base import Input, Row, megabytes, timed


def _transition(dice: random.Random, width: int) -> tuple[Any, ...]:
    before, after = (np.full(width, dice.random(), np.float32) for _ in range(2))
    return before, dice.randrange(4), dice.random(), after, dice.random() < 0.01


#: By name: the number of items in a large input, and how they are made.
VALUES: dict[str, tuple[int, Callable[[random.Random, int], Any]]] = {
    "floats": (1_000_000, lambda dice, count: [dice.random() for _ in range(count)]),
    "strings": (200_000, lambda dice, count: {f"id-{n}": str(dice.random()) for n in range(count)}),
    "dicts": (50_000, lambda dice, n: [{"step": i, "loss": dice.random()} for i in range(n)]),
    "NumPy scalars": (20_000, lambda dice, n: [np.float32(dice.random()) for _ in range(n)]),
    "transitions of a replay buffer": (
        10_000,
        lambda dice, n: collections.deque((_transition(dice, 4 + n % 60) for _ in range(n)), n),
    ),
}


def values(name: str, given: Input) -> list[Row]:
    """A restore fills an empty container, as at a restart."""
    large, make = VALUES[name]
    count = given.count(large // 100, large)
    state, ckpt, file = {"items": make(given.dice, count)}, given.open(), given.folder / "pickle"
    save, dump = saver(ckpt, state), lambda: file.write_bytes(pickle.dumps(state))
    got = in_turns({"save": save, "dump": dump}, given.rounds)
    ckpt.save(RAM_ONLY["disk_every"], state).wait("disk")

    def empty() -> dict[str, Any]:
        return {"items": type(state["items"])()}

    ours = [timed(empty, ckpt.restore) for _ in range(given.rounds)]
    theirs = [timed(file.read_bytes, pickle.loads) for _ in range(given.rounds)]
    ckpt.restore(restored := empty())
    assert list(map(repr, restored["items"]))[-9:] == list(map(repr, state["items"]))[-9:]
    return [
        (f"stall, {count:,} {name}", got["save"], "pickle", got["dump"]),
        (f"restore, {count:,} {name}", ours, "pickle", theirs),
    ]


def _matrix(dice: random.Random, elements: int) -> torch.Tensor:
    rows = 8 * dice.randint(8, 300)
    return torch.randn(rows, max(elements // rows, 2))


def _channels_last(dice: random.Random, elements: int) -> torch.Tensor:
    channels, side = 32 * dice.randint(1, 16), dice.choice([3, 3, 5, 7])
    filters = torch.randn(max(elements // (channels * side * side), 2), channels, side, side)
    return filters.contiguous(memory_format=torch.channels_last)


LAYOUTS: dict[str, Callable[[random.Random, int], torch.Tensor]] = {
    "contiguous": _matrix,
    "transposed": lambda dice, elements: _matrix(dice, elements).T,
    "transposed bf16": lambda dice, elements: _matrix(dice, 2 * elements).bfloat16().T,
    "channels_last": _channels_last,
}


def layout(name: str, given: Input) -> list[Row]:
    torch.set_num_threads(THREADS)
    elements, count = given.count(100_000, 4_000_000), 64 if name == "contiguous" else 16
    state = {f"w{n}": LAYOUTS[name](given.dice, elements) for n in range(count)}
    other = {key: tensor.clone() for key, tensor in state.items()}  # It has the same strides.
    ckpt = given.open()
    save = saver(ckpt, state)
    got = in_turns({"save": save, "out": lambda: copy_into(other, state)}, given.rounds)
    ckpt.save(RAM_ONLY["disk_every"], state).wait("disk")
    back = {"restore": lambda: ckpt.restore(state), "in": lambda: copy_into(state, other)}
    got |= in_turns(back, given.rounds)
    state["w0"].zero_()
    ckpt.restore(state)
    assert state["w0"].equal(other["w0"])
    what = f"{megabytes(bytes_of(state))}, {name}"
    return [
        (f"stall, {what}", got["save"], "a copy", got["out"]),
        (f"restore, {what}", got["restore"], "a copy", got["in"]),
    ]


def many_tensors(given: Input) -> list[Row]:
    torch.set_num_threads(THREADS)
    count, file = given.count(300, 20_000), given.folder / "file"
    state: State = {
        f"layers.{n}.weight": torch.randn(given.dice.randint(16, 512)) for n in range(count)
    }
    ckpt = given.open()
    works = {"save": saver(ckpt, state), "theirs": lambda: save_file(state, file)}
    got = in_turns(works, given.rounds)
    ckpt.save(RAM_ONLY["disk_every"], state).wait("disk")
    back = {"back": lambda: ckpt.restore(state), "load": lambda: copy_into(state, load_file(file))}
    got |= in_turns(back, given.rounds)
    return [
        (f"stall, {count:,} tensors", got["save"], "safetensors", got["theirs"]),
        (f"restore, {count:,} tensors", got["back"], "safetensors", got["load"]),
    ]


def jax_arrays(given: Input) -> list[Row]:
    import jax.numpy as jnp  # Its devices do not survive a fork.

    side = math.isqrt(given.count(20_000, 3_000_000))
    sources = {f"w{n}": np.full((side, side), n, np.float32) for n in range(16)}
    state = {name: jnp.asarray(source) for name, source in sources.items()}
    targets = {name: source.copy() for name, source in sources.items()}

    def copy() -> None:
        for name, source in sources.items():
            np.copyto(targets[name], source)

    ckpt = tierkeep.Checkpointer(given.folder / "run", **RAM_ONLY)
    got = in_turns({"save": saver(ckpt, state), "copy": copy}, given.rounds)
    ckpt.save(RAM_ONLY["disk_every"], state).wait("disk")
    size = 64 * side * side
    ours = [timed(lambda: dict(state), ckpt.restore, size) for _ in range(given.rounds)]
    return [
        (f"stall, {megabytes(size)} of JAX", got["save"], "a copy", got["copy"]),
        (f"restore, {megabytes(size)} of JAX", ours, "a copy", got["copy"]),
    ]
