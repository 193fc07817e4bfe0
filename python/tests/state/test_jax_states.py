"""States as users of JAX write them resume without a conversion by hand."""

import os
import sys

os.environ.setdefault("XLA_FLAGS", "--xla_force_host_platform_device_count=4")
os.environ.setdefault("JAX_PLATFORMS", "cpu")

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy
import optax
import pytest
from flax import nnx, struct
from versions import needs

import tierkeep


def resumed(run, saved, live):
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(saved)
        ckpt.save(1, saved)
    with tierkeep.Checkpointer(run) as ckpt:
        return ckpt.restore(live).state


def by_rows(**options):
    mesh = jax.sharding.Mesh(jax.devices(), ("x",))
    assert mesh.size == 4
    return jax.NamedSharding(mesh, jax.sharding.PartitionSpec("x"), **options)


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("impl", ["threefry2x32", "rbg"])
@pytest.mark.parametrize("is_abstract", [False, True])
def test_jax_random_keys_keep_their_algorithm_and_sharding_on_restore(run, impl, is_abstract):
    old, new = (
        jax.device_put(jax.random.split(jax.random.key(seed, impl=impl), 4), by_rows())
        for seed in (1, 2)
    )
    if is_abstract:
        new = jax.ShapeDtypeStruct(new.shape, new.dtype, sharding=new.sharding)
    keys = resumed(run, {"keys": old}, {"keys": new})["keys"]
    assert (keys == old).all()
    assert keys.sharding.is_equivalent_to(old.sharding, 1)
    assert (tierkeep.load(run)["keys"] == old).all()


def test_raw_random_key_data_restores_into_a_typed_jax_key(run):
    key = jax.random.key(1)
    assert resumed(run, [jax.random.key_data(key)], [jax.random.key(2)])[0] == key


@pytest.mark.slow
def test_restored_optax_step_counter_works_with_sharded_weights(run):
    adam, weights = optax.adam(0.1), jax.device_put(jnp.ones((4, 4)), by_rows())
    _, trained = jax.jit(adam.update)(weights, adam.init(weights))
    _, state = jax.jit(adam.update)(weights, resumed(run, trained, adam.init(weights)))
    assert state[0].count == 2


@needs("jax", "0.8", "pinned host memory on CPUs")
def test_offloaded_arrays_stay_in_pinned_host_memory(run):
    sharding = by_rows(memory_kind="pinned_host")
    (new,) = resumed(run, *([jax.device_put(jnp.full(4, n, "f4"), sharding)] for n in (7, 0)))
    assert (new.sharding, new.tolist()) == (sharding, [7] * 4)


def test_weakly_typed_jax_arrays_stay_weakly_typed_after_a_restore(run):
    saved = {"weak": jnp.asarray(0.5), "number": jnp.asarray(0.5), "strong": jnp.float32(0.5)}
    state = resumed(run, saved, {"weak": jnp.float32(0), "number": 0.0, "strong": jnp.asarray(0.0)})
    products = [(value * jnp.ones(1, jnp.bfloat16)).dtype for value in state.values()]
    assert products == [jnp.bfloat16, jnp.bfloat16, jnp.float32]


class Net(eqx.Module):
    layers: list
    dtype: type = jnp.float32

    def __init__(self, seed):
        self.layers = [eqx.nn.MLP(2, 2, 4, 1, key=jax.random.key(seed)), jax.nn.gelu, jnp.tanh]


@pytest.mark.slow
def test_equinox_module_with_function_fields_round_trips(run):
    assert eqx.tree_equal(resumed(run, {"model": Net(1)}, {"model": Net(2)})["model"], Net(1))


@pytest.mark.skipif(sys.version_info >= (3, 15), reason="Grain has no build for this Python")
def test_restored_grain_data_iterator_continues_at_the_saved_position(run):
    import grain

    old, new = (iter(grain.MapDataset.range(50).shuffle(seed=1)) for _ in range(2))
    next(old)
    resumed(run, {"data": old}, {"data": new})
    assert list(new) == list(old)


class Trainer:
    def __init__(self, seed):
        self.model = nnx.Linear(2, 2, rngs=nnx.Rngs(seed))
        self.average = jax.device_put(jnp.full(4, seed, "f4"), by_rows())

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def test_modules_and_sharded_arrays_inside_a_custom_object_are_restored(run):
    old, new = Trainer(1), Trainer(2)
    resumed(run, {"trainer": old}, {"trainer": new})
    assert (new.model(jnp.ones(2)) == old.model(jnp.ones(2))).all()
    assert (new.average.sharding, new.average.tolist()) == (by_rows(), [1] * 4)


@struct.dataclass
class Train:
    total: jax.Array
    weights: jax.Array
    phase: int = struct.field(pytree_node=False, default=0)


def test_saved_dtypes_are_restored_unless_the_script_changed_them(run):
    start = Train(jnp.array(0), numpy.ones(2))
    trained = jax.jit(lambda state: state.replace(total=state.total + 0.5))(start)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(start)
        ckpt.save(1, trained)
    with tierkeep.Checkpointer(run) as ckpt:
        assert eqx.tree_equal(ckpt.restore(start).state, trained, typematch=True)
        with pytest.raises(tierkeep.MismatchError, match="weights: saved as"):
            ckpt.restore(start.replace(weights=numpy.ones(3)))


def test_64_bit_values_are_not_truncated(run):
    (count,) = resumed(run, [numpy.array(3 << 30)], [jax.ShapeDtypeStruct((), "int64")])
    assert int(count) == 3 << 30


def test_abstract_mesh_is_replaced_by_the_current_one(run):
    rows = by_rows()
    abstract = jax.NamedSharding(rows.mesh.abstract_mesh, rows.spec)
    state, like = [jnp.ones(4)], [jax.ShapeDtypeStruct((4,), "float32", sharding=abstract)]
    with (getattr(jax, "set_mesh", None) or jax.sharding.use_mesh)(rows.mesh):
        assert resumed(run, state, like)[0].sharding == rows


@needs("jax", "0.8", "out_sharding=")
def test_restore_into_shape_only_jax_arrays_shards_them_on_the_current_mesh(run):
    def create():
        return {"w": jnp.ones(4, out_sharding=jax.P("x")), "step": 7}

    with jax.set_mesh(jax.make_mesh((4,), ("x",), (jax.sharding.AxisType.Explicit,))):
        state = resumed(run, create(), jax.eval_shape(create))
        assert (state["w"].sharding, state["step"]) == (create()["w"].sharding, 7)


def test_state_in_static_pytree_fields_triggers_a_warning(run, caplog):
    model, train = nnx.Linear(2, 2, rngs=nnx.Rngs(0)), Train(0, 0)
    model.noise = numpy.random.default_rng()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"model": model, "train": train})
        ckpt.save(1, {"model": model, "train": train.replace(phase=1)})
    assert [message.split(",")[0] for message in caplog.messages] == [
        "model/noise has a state",
        "train/phase has changed during training",
    ]


def test_nnx_rngs_are_saved_and_restored_without_consuming_random_numbers(run):
    old, new = nnx.Rngs(1), nnx.Rngs(2)
    resumed(run, {"rngs": old}, {"rngs": new})
    assert old() == new() == nnx.Rngs(1)()


def test_restore_refuses_different_ema_weights_if_the_ema_aliases_the_model(run):
    model = nnx.Linear(2, 2, rngs=nnx.Rngs(0))
    shared = {"model": model, "ema": nnx.state(model)}
    resumed(run.with_name("equal"), shared, shared)
    with pytest.raises(tierkeep.MismatchError, match="one variable in the state"):
        resumed(run, {**shared, "ema": jax.tree.map(lambda x: x + 1, shared["ema"])}, shared)


def test_restore_warns_of_saved_objects_that_the_script_has_not_created_yet(run, caplog):
    resumed(run, {"ema": Net(1), "pool": [Net(1)]}, {"ema": None, "pool": []})
    assert "the state lacks the saved objects ema, " in caplog.text


def test_restoring_a_frozen_dataclass_does_not_modify_the_dict_it_was_built_from(run):
    reference = {"layer": {"w": jnp.zeros(())}}
    live = Train(0, reference)
    state = resumed(run, Train(0, {"layer": {"w": jnp.ones(())}}), live)
    assert [one["layer"]["w"] for one in (state.weights, live.weights, reference)] == [1, 1, 0]


@pytest.mark.parametrize(
    "create", [list, lambda: nnx.Param(jnp.ones(2)), lambda: {"w": jnp.ones(2)}]
)
def test_two_separate_values_that_were_one_object_when_saved_are_joined(run, create):
    state = {"a": create(), "b": Train(0, create())}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        state["b"] = Train(0, state["a"])
        ckpt.save(1, state)
        state = ckpt.restore({"a": create(), "b": Train(0, create())}).state
    assert state["a"] is state["b"].weights
