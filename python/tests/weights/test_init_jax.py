"""`init_from` and `resume_from` with JAX, Flax and Orbax."""

from __future__ import annotations

import flax.serialization
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from flax.training.train_state import TrainState
from safetensors.numpy import save_file
from test_init import begin, save

import tierkeep
from tierkeep._state._jax import are_equal

pytestmark = pytest.mark.slow

ADAM = optax.adamw(0.1)


def created(value, dtype=jnp.float32, tx=ADAM):
    params = {"dense": {"kernel": jnp.arange(2, dtype=dtype) + value}}
    return TrainState.create(apply_fn=None, params=flax.core.freeze(params), tx=tx)


@jax.jit
def trained(state):
    return state.apply_gradients(grads=state.params)


def orbax_save(folder, step, args):
    with ocp.CheckpointManager(folder) as manager:
        manager.save(step, args=args)


@pytest.mark.parametrize("kind", ["run", "safetensors", "msgpack", "a.npz", "orbax"])
def test_initial_weights_load_into_a_flax_train_state_without_changing_its_optimizer(
    run, tmp_path, kind
):
    old, source = trained(created(5)), tmp_path / "old" / kind
    kernel = np.asarray(old.params["dense"]["kernel"])
    source.parent.mkdir()
    {
        "run": lambda: save(source, old),
        "safetensors": lambda: save_file({"dense.kernel": kernel}, source),
        "msgpack": lambda: source.write_bytes(flax.serialization.to_bytes(old)),
        "a.npz": lambda: np.savez(source, **{"params/dense/kernel": kernel}),
        "orbax": lambda: orbax_save(source, 1, ocp.args.StandardSave(old)),
    }[kind]()
    new = created(0).replace(step=jnp.array(0))
    with tierkeep.Checkpointer(run, init_from=source) as ckpt:
        found = ckpt.restore(new)
    assert found.step == 0
    assert are_equal(found.state, new.replace(params=old.params))


def test_initial_jax_weights_that_lack_an_array_load_only_in_non_strict_mode(run, tmp_path):
    save(tmp_path / "base", {"train": created(5, jnp.bfloat16)})
    state = {"train": created(0), "head": jnp.zeros(2), "key": jax.random.key(0)}
    with pytest.raises(tierkeep.MismatchError) as caught:
        begin(run, state, tmp_path / "base", {"cast": True})
    assert caught.value.differences == ["head: not in the source"]
    begin(run, state, tmp_path / "base", {"strict": False})
    kernel = state["train"].params["dense"]["kernel"]
    assert (kernel.tolist(), kernel.dtype) == ([5, 6], jnp.float32)


def test_dict_used_under_two_keys_gets_separate_initial_weights_for_each(run, tmp_path):
    save(
        tmp_path / "base", {"params": {"a": {"w": jnp.ones(1)}}, "ema": {"a": {"w": jnp.zeros(1)}}}
    )
    state = dict.fromkeys(["params", "ema"], {"a": {"w": jnp.full(1, 9.0)}})  # noqa: RUF024
    begin(run, state, tmp_path / "base")
    assert [tree["a"]["w"].item() for tree in state.values()] == [1, 0]


def test_initial_weights_are_refused_if_the_optimizer_would_keep_a_stale_copy(run, tmp_path):
    save(tmp_path / "base", {"train": created(5)})
    state = {"train": created(0, tx=optax.contrib.schedule_free_sgd(0.1))}
    with pytest.raises(tierkeep.MismatchError, match="opt_state would keep the initial weights"):
        begin(run, state, tmp_path / "base")


def nnx_state(seed, steps=0, tx=ADAM):
    rngs = nnx.Rngs(seed)
    model = nnx.Sequential(nnx.Linear(2, 2, rngs=rngs), nnx.Dropout(0.5, rngs=rngs))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    for _ in range(steps):
        optimizer.update(model, nnx.state(model, nnx.Param))
    return {"model": model, "optimizer": optimizer}


@pytest.mark.parametrize("form", [lambda one: one, nnx.state])
def test_initial_weights_load_into_an_nnx_model_without_changing_its_optimizer(run, tmp_path, form):
    old, new = ({k: form(v) for k, v in nnx_state(n, n).items()} for n in (1, 0))
    save(tmp_path / "base", old)
    model = new["model"]
    begin(run, new, tmp_path / "base")
    assert are_equal(nnx.state(model, nnx.Param), nnx.state(old["model"], nnx.Param))
    assert are_equal(new["optimizer"], nnx_state(0)["optimizer"])


@pytest.mark.parametrize("in_dict", [False, True])
def test_training_resumed_from_an_orbax_checkpoint_matches_uninterrupted_training(run, in_dict):
    old = trained(trained(created(5)))
    orbax_save(run, 1, ocp.args.StandardSave(trained(created(5))))
    orbax_save(run, 2, ocp.args.StandardSave(old))
    for step in (2, 3):
        with tierkeep.Checkpointer(run, resume_from=run) as ckpt:
            found = ckpt.restore({"train": created(0)} if in_dict else created(0))
            new, old = trained(found.state["train"] if in_dict else found.state), trained(old)
            assert found.step == step
            assert are_equal(new, old)
            ckpt.save(step + 1, {"train": new} if in_dict else new)


def test_composite_orbax_checkpoint_restores_into_nnx_objects(run, tmp_path):
    old, new = nnx_state(1, 1), nnx_state(0)
    items = {key: ocp.args.StandardSave(nnx.state(value)) for key, value in old.items()}
    orbax_save(tmp_path / "old", 1, ocp.args.Composite(**items, data=ocp.args.JsonSave({"row": 8})))
    with tierkeep.Checkpointer(run, resume_from=tmp_path / "old") as ckpt:
        found = ckpt.restore({**new, "data": {"row": 0}})
    assert (found.step, found.state["data"]) == (1, {"row": 8})
    assert are_equal(new, old)


@pytest.mark.sample(1)
@pytest.mark.parametrize("chain", ["ca", "cac", "ccaca"])
def test_orbax_checkpoint_of_an_nnx_optimizer_with_stateless_steps_resumes(run, tmp_path, chain):
    tx = optax.chain(*({"a": ADAM, "c": optax.clip_by_global_norm(1.0)}[one] for one in chain))
    old, new = nnx_state(1, 1, tx), nnx_state(0, 0, tx)
    items = {key: ocp.args.StandardSave(nnx.state(value)) for key, value in old.items()}
    orbax_save(tmp_path / "old", 1, ocp.args.Composite(**items))
    with tierkeep.Checkpointer(run, resume_from=tmp_path / "old") as ckpt:
        ckpt.restore(new)
    for state in (old, new):
        state["optimizer"].update(state["model"], nnx.state(state["model"], nnx.Param))
    assert are_equal(new, old)


def test_new_jax_model_beside_a_complete_one_is_accepted_unless_it_is_a_copy(run, tmp_path):
    save(tmp_path / "base", {"train": created(5)})
    with pytest.raises(tierkeep.MismatchError, match="ema/params"):
        begin(run, {"train": created(0), "ema": created(0)}, tmp_path / "base")
    state = {"train": created(0), "critic": created(1), "best": jnp.array(9.0)}
    begin(run, state, tmp_path / "base")
    assert are_equal(state, {"train": created(5), "critic": created(1), "best": jnp.array(9.0)})
