"""A training loop with Flax NNX. The lines that tierkeep needs end with `# +`."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import optax
import torch
from flax import nnx
from small import BATCH, CLASSES, STEPS, WIDTH, arguments, data, kill_if_due, report

import tierkeep  # +


def loss_of(net: nnx.Module, rows: jax.Array, classes: jax.Array) -> jax.Array:
    """Cross entropy."""
    return optax.softmax_cross_entropy_with_integer_labels(net(rows), classes).mean()


@nnx.jit
def train(
    net: nnx.Module, optimizer: nnx.Optimizer, rows: jax.Array, classes: jax.Array
) -> jax.Array:
    """One step."""
    value, grads = nnx.value_and_grad(loss_of)(net, rows, classes)
    optimizer.update(net, grads)
    return value


def main() -> None:
    args = arguments()
    rows, classes = (jnp.asarray(tensor.numpy()) for tensor in data().tensors)
    rngs = nnx.Rngs(1)
    net = nnx.Sequential(
        nnx.Linear(WIDTH, 64, rngs=rngs),
        nnx.relu,
        nnx.Dropout(0.1, rngs=rngs),
        nnx.Linear(64, CLASSES, rngs=rngs),
    )
    adamw = optax.adamw(optax.cosine_decay_schedule(1e-2, STEPS))
    optimizer = nnx.Optimizer(net, adamw, wrt=nnx.Param)
    state = {"model": net, "optimizer": optimizer}  # +
    with tierkeep.Checkpointer(args.run, every=3, capture="overlap") as ckpt:  # +
        loop = ckpt.loop(state, STEPS)  # +
        print("starts at step", loop.start)
        for step in loop:
            batch = slice((step - 1) * BATCH, step * BATCH)
            loss = train(net, optimizer, rows[batch], classes[batch])
            kill_if_due(step, args.kill_at)
    print(f"loss {loss:.4f}")
    leaves = jax.tree.leaves(nnx.state(net, nnx.Param))
    report(torch.from_numpy(np.array(leaf)) for leaf in leaves)


if __name__ == "__main__":
    main()
