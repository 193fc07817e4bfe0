"""Flax NNX objects are restored in place, so the script's own references have the saved values."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import optax
import pytest
from flax import nnx, struct

import tierkeep


class Net(nnx.Module):
    def __init__(self, seed: int) -> None:
        rngs = nnx.Rngs(seed)
        self.layers = getattr(nnx, "List", list)(
            [nnx.Linear(2, 8, rngs=rngs), nnx.Dropout(0.5, rngs=rngs)]
        )
        self.scale = jnp.full((), seed + 1.0)  # An array without a variable.

    def __call__(self, x: jax.Array) -> jax.Array:
        return self.layers[1](self.layers[0](x)) * self.scale


@struct.dataclass
class Frozen:
    model: Any


def save(run: Path, state: Any) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state)


def restore(run: Path, state: Any, **how: Any) -> Any:
    with tierkeep.Checkpointer(run) as ckpt:
        return ckpt.restore(state, **how).state


@pytest.mark.slow
def test_resumed_training_equals_an_uninterrupted_one(run: Path) -> None:
    @nnx.jit
    def update(model: Net, optimizer: nnx.Optimizer) -> jax.Array:
        loss, grads = nnx.value_and_grad(lambda net: (net(jnp.ones(2)) ** 2).sum())(model)
        optimizer.update(model, grads)
        return loss

    adam = optax.adam(0.1)

    def train(path: Path, steps: int, seed: int) -> list[float]:
        model, losses = Net(seed), []
        optimizer = nnx.Optimizer(model, adam, wrt=nnx.Param)
        state = {"model": model, "optimizer": optimizer}
        with tierkeep.Checkpointer(path) as ckpt:
            found = ckpt.restore(state)
            for step in range(found.step if found else 0, steps):
                losses.append(float(update(model, optimizer)))
                ckpt.step(step + 1, state)
        return losses

    resumed = [*train(run, 2, seed=0), *train(run, 4, seed=1), *train(run, 6, seed=2)]
    assert resumed == train(run.with_name("straight"), 6, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "wrap",
    [
        lambda model: model,
        lambda model: {"all": [(model,)]},
        lambda model: {"train": Frozen(model)},
        lambda model: {"model": nnx.state(model)},
        lambda model: {"kernel": model.kernel},
        lambda model: {"model": model, "again": model},
    ],
    ids=["root", "tuple", "frozen node", "nnx.State", "variable", "two paths"],
)
def test_nnx_model_is_restored_anywhere_in_the_state(run: Path, wrap: Any) -> None:
    saved, model = (nnx.Linear(2, 2, rngs=nnx.Rngs(seed)) for seed in (0, 1))
    save(run, wrap(saved))
    kernel, state = model.kernel, wrap(model)
    assert restore(run, state) is state
    assert model.kernel is kernel
    assert (kernel[...] == saved.kernel[...]).all()


@pytest.mark.slow
def test_abstract_nnx_model_gets_weights_and_rng_keys(run: Path) -> None:
    saved, model = Net(0).layers, nnx.eval_shape(lambda: Net(1).layers)
    save(run, {"model": saved})
    restore(run, {"model": model})
    assert (model[1](model[0](jnp.ones(2))) == saved[1](saved[0](jnp.ones(2)))).all()


def test_restoring_an_nnx_model_that_the_checkpoint_lacks_is_an_error(run: Path) -> None:
    save(run, {"model": Net(0), "other": 3})
    for name, message in (("ema", "ema: not in the checkpoint"), ("other", "an NNX object")):
        with pytest.raises(tierkeep.MismatchError, match=message):
            restore(run, {"model": Net(1), name: Net(1)})
