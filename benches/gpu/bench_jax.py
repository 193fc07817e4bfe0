"""Measures tierkeep or Orbax on JAX arrays: `python bench_jax.py TOOL GB RAM_FOLDER save|resume`.

Orbax writes to shared memory, as tierkeep does.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from typing import Any

import jax
import jax.numpy as jnp
from worker import IS_PROFILED, IS_SIMULATED, emit, end, profile, require_jax_gpu, wait_for_turn

import tierkeep

WIDTH = 16 if IS_SIMULATED else 4096


class Tierkeep:
    warm, rounds = 3, 5

    def __init__(self, ram: str) -> None:
        self.ckpt = tierkeep.Checkpointer(os.path.abspath("run"), capture="now", disk_every=10**9)

    def save(self, step: int, state: Any) -> None:
        self.ckpt.save(step, state)

    def wait(self) -> None:
        self.ckpt.wait_all("ram")

    def make_room(self) -> None:
        """tierkeep reuses its slots."""

    def restore(self, state: Any) -> Any:
        found = self.ckpt.restore(state)
        assert found is not None and found.tier == "ram", "not resumed from RAM"
        return found.state


class Orbax:
    warm, rounds = 1, 3

    def __init__(self, ram: str) -> None:
        import orbax.checkpoint

        self.path, self.ckpt = f"{ram}/orbax", orbax.checkpoint.StandardCheckpointer()

    def save(self, step: int, state: Any) -> None:
        self.ckpt.save(self.path, state)

    def wait(self) -> None:
        self.ckpt.wait_until_finished()

    def make_room(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)

    def restore(self, state: Any) -> Any:
        return self.ckpt.restore(self.path, state)


@jax.jit
def _weighted_sum(array: Any) -> Any:
    words = array.ravel().view(jnp.uint32)
    return (words * (2 * jnp.arange(words.size, dtype=jnp.uint32) + 1)).sum()


def digest(state: Any) -> str:
    return str(hash(tuple(int(_weighted_sum(one)) for one in jax.tree.leaves(state))))


def save(tool: Tierkeep | Orbax, state: Any) -> None:
    update = jax.jit(lambda array: array * 0.999 + 0.001, donate_argnums=0)
    emit(state_gb=sum(one.nbytes for one in jax.tree.leaves(state)) / 1e9)
    calls, complete = [], []
    for step in range(1, tool.warm + (1 if IS_SIMULATED else tool.rounds) + 1):
        state = jax.block_until_ready(jax.tree.map(update, state))
        tool.make_room()
        begun = time.perf_counter()
        tool.save(step, state)
        calls.append(time.perf_counter() - begun)
        tool.wait()
        complete.append(time.perf_counter() - begun)
    emit(first_save_s=calls[0], save_s=calls[tool.warm :], complete_s=complete[tool.warm :])
    if IS_PROFILED:
        state = jax.block_until_ready(jax.tree.map(update, state))
        profile("a save of JAX arrays", lambda: (tool.save(step + 1, state), tool.wait()))
    emit(digest=digest(state))
    end()


def main(name: str, gigabytes: str, ram: str, action: str) -> None:
    require_jax_gpu()
    kind = Orbax if name == "orbax" else Tierkeep
    if kind is Orbax:
        import orbax.checkpoint  # noqa: F401  (The import is no part of a resume.)
    count, first = max(2, round(float(gigabytes) * 1e9 / (4 * WIDTH**2))), 1000 * (action == "save")
    keys = {f"layer{at}": jax.random.key(first + at) for at in range(count)}
    state = {name: jax.random.normal(key, (WIDTH, WIDTH)) for name, key in keys.items()}
    jax.block_until_ready(state)
    if action == "save":
        save(kind(ram), state)
    kept: list[Any] = []  # Closing the tool is no part of a resume.

    def resume() -> None:
        kept.append(tool := kind(ram))
        kept.append(jax.block_until_ready(tool.restore(state)))

    wait_for_turn()
    if IS_PROFILED:
        profile("a resume of JAX arrays", resume)
    else:
        begun = time.perf_counter()
        resume()
        emit(resume_s=time.perf_counter() - begun)
    emit(digest=digest(kept[-1]))
    end()


if __name__ == "__main__":
    main(*sys.argv[1:])
