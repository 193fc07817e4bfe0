"""Mutable arrays, layouts and narrow dtypes of JAX, on any backend and any number of devices."""

from __future__ import annotations

import os
import warnings
from pathlib import Path
from typing import Any

os.environ.setdefault("XLA_FLAGS", "--xla_force_host_platform_device_count=4")

import jax
import jax.numpy as jnp
import numpy
import pytest
from jax.experimental import layout
from versions import has, needs

import tierkeep
from tierkeep._device import jax as transfers
from tierkeep._state import _jax

needs_refs = needs("jax", "0.8", "jax.new_ref")
SHAPE = (8 * jax.device_count(), 24 * jax.device_count())


@pytest.fixture(params=["native", "accelerator"])
def backend(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also sends arrays of the CPU backend along the path of those on a GPU."""
    if request.param == "accelerator" and jax.default_backend() == "cpu":
        monkeypatch.setattr(_jax, "has_accelerator", lambda: True)
        monkeypatch.setattr(transfers, "is_on_cpu", lambda array: False)


def sharded(*spec: str | None) -> Any:
    mesh = jax.sharding.Mesh(numpy.array(jax.devices()), ("x",))
    return jax.NamedSharding(mesh, jax.sharding.PartitionSpec(*spec))


def values(start: int, dtype: Any = "float32") -> Any:
    return (numpy.arange(SHAPE[0] * SHAPE[1]).reshape(SHAPE) + start).astype(dtype)


def array(start: int, where: Any = None, dtype: Any = "float32") -> Any:
    return jax.device_put(values(start, dtype), where)


def resumed(run: Path, saved: Any, live: Any) -> Any:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(saved)
        ckpt.save(1, saved)
    with tierkeep.Checkpointer(run) as ckpt:
        return ckpt.restore(live).state


class Holder:
    def __init__(self, w: Any, *, refuses: bool = False) -> None:
        self.w, self.refuses = w, refuses

    def state_dict(self) -> dict[str, Any]:
        return {"w": self.w}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        refuses, self.refuses = self.refuses, False
        if refuses:
            raise ValueError("not this state")
        self.w = state["w"]


def test_save_and_restore_call_nothing_deprecated(run: Path, backend: None) -> None:
    def state(start: int) -> list[Any]:
        return [array(start), array(start, sharded("x")), jax.random.key(start), jnp.asarray(1.0)]

    saved, live = state(1), state(0)
    with warnings.catch_warnings():
        warnings.simplefilter("error", DeprecationWarning)
        assert numpy.array_equal(resumed(run, saved, live)[1], values(1))


# -- layouts ---------------------------------------------------------------------------------


def by_columns(sharding: Any) -> Any:
    if has("jax", "0.6.2"):
        return layout.Format(layout.Layout((1, 0)), sharding)
    return layout.Layout(layout.DeviceLocalLayout((1, 0)), sharding)


@pytest.mark.parametrize("is_abstract", [False, True])
@pytest.mark.parametrize("is_sharded", [False, True])
def test_restored_array_has_the_layout_of_the_one_that_it_replaces(
    run: Path, backend: None, is_sharded: bool, is_abstract: bool
) -> None:
    where = by_columns(sharded("x") if is_sharded else array(0).sharding)
    saved, live = (jax.device_put(array(start, where.sharding), where) for start in (1, 0))
    step = jax.jit(lambda w: w + 1, in_shardings=where).lower(live).compile()
    if is_abstract:
        live = jax.ShapeDtypeStruct(SHAPE, live.dtype, sharding=where)
    assert numpy.array_equal(step(resumed(run, [saved], [live])[0]), values(2))
    assert numpy.array_equal(tierkeep.load(run)[0], values(1))


def test_array_with_the_default_layout_is_not_copied_again(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved, live = ([array(start), array(start, sharded("x"))] for start in (1, 0))
    put, sources = jax.device_put, set()
    monkeypatch.setattr(jax, "device_put", lambda x, *to: sources.add(type(x)) or put(x, *to))
    assert not resumed(run, saved, live)[0].committed
    assert sources == {numpy.ndarray}


# -- mutable arrays --------------------------------------------------------------------------


@needs_refs
@pytest.mark.parametrize("is_sharded", [False, True])
def test_ref_is_restored_in_place(run: Path, backend: None, is_sharded: bool) -> None:
    old, new = (sharded("x"), sharded(None, "x")) if is_sharded else (None, None)
    ref = jax.new_ref(array(0, new))
    read, sharding = jax.jit(lambda: ref[...]), ref.sharding
    assert numpy.array_equal(read(), values(0))
    assert resumed(run, {"w": jax.new_ref(array(1, old))}, {"w": ref})["w"] is ref
    assert numpy.array_equal(read(), values(1))
    assert ref.sharding == sharding


@needs_refs
def test_refs_and_plain_arrays_restore_into_each_other(run: Path) -> None:
    ref = jax.new_ref(array(0))
    state = resumed(run, [jax.new_ref(array(1)), array(2)], [array(0), ref])
    for plain in (state[0], tierkeep.load(run)[0]):
        assert isinstance(plain, jax.Array)
        assert numpy.array_equal(plain, values(1))
    assert numpy.array_equal(ref[...], values(2))


@needs_refs
@pytest.mark.parametrize("capture", ["now", "overlap"])
@pytest.mark.parametrize("is_sharded", [False, True])
def test_save_stores_what_a_ref_held_at_that_time(
    run: Path, backend: None, capture: Any, is_sharded: bool
) -> None:
    zeros = numpy.zeros(jax.device_count() << 19, "f4")
    ref = jax.new_ref(jax.device_put(zeros, sharded("x") if is_sharded else None))
    train = jax.jit(lambda: jax.ref.addupdate(ref, ..., jnp.ones(ref.shape)))
    with tierkeep.Checkpointer(run, capture=capture, keep_every=1) as ckpt:
        for step in (1, 2, 3):
            train()
            ckpt.save(step, {"w": ref})
        jax.block_until_ready(train())
    for step in (1, 2, 3):
        assert (numpy.asarray(tierkeep.load(run, step=step)["w"]) == step).all()


@needs_refs
@pytest.mark.parametrize("is_sharded", [False, True])
def test_repeated_step_is_refused_only_if_a_ref_has_changed(
    run: Path, backend: None, is_sharded: bool
) -> None:
    ref = jax.new_ref(array(1, sharded("x") if is_sharded else None))
    with tierkeep.Checkpointer(run, every=1) as ckpt:
        ckpt.restore(state := {"w": ref})
        ckpt.step(1, state)
        ckpt.step(1, state)
        ref[...] += 1
        with pytest.raises(tierkeep.InvalidError, match="has changed"):
            ckpt.step(1, state)


@needs_refs
def test_refs_need_no_second_copy_on_the_devices(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved, live = ([jax.new_ref(array(start + n)) for n in range(3)] for start in (1, 0))
    monkeypatch.setattr(jax.Ref, "__getitem__", None)
    write, counts = jax.Ref.__setitem__, []

    def counted(ref: Any, index: Any, value: Any) -> None:
        alive = [one for one in jax.live_arrays() if one.shape == SHAPE and one.devices()]
        counts.append(len({it.addressable_data(0).unsafe_buffer_pointer() for it in alive}))
        write(ref, index, value)

    monkeypatch.setattr(jax.Ref, "__setitem__", counted)
    resumed(run, saved, live)
    assert len(counts) == 3
    assert counts[-1] <= counts[0]


@needs_refs
def test_refs_of_keys_and_refs_in_objects_are_restored_in_place(run: Path) -> None:
    def state(start: int) -> list[Any]:
        keys = [jax.new_ref(jax.random.key(start)) for _ in range(2)]
        return [keys[0], Holder(keys[1]), Holder(jax.new_ref(array(start)))]

    live = state(0)
    refs = [live[0], live[1].w, live[2].w]
    resumed(run, state(1), live)
    assert [live[0], live[1].w, live[2].w] == refs
    assert refs[0][...] == refs[1][...] == jax.random.key(1)
    assert numpy.array_equal(refs[2][...], values(1))


@needs_refs
def test_refs_keep_their_values_if_an_object_refuses_its_state(run: Path, backend: None) -> None:
    def state(start: int) -> list[Any]:
        refs = [jax.new_ref(array(start)) for _ in range(2)]
        return [refs[0], Holder(refs[1], refuses=start == 0)]

    with pytest.raises(tierkeep.TierkeepError, match="not this state"):
        resumed(run, state(1), live := state(0))
    assert numpy.array_equal(live[0][...], values(0))
    assert numpy.array_equal(live[1].w[...], values(0))


@needs_refs
@pytest.mark.parametrize(
    ("saved", "why"), [(lambda: array(1)[:2], "saved as F32"), (lambda: 1.0, "saved as float")]
)
def test_ref_is_never_replaced_by_another_kind_of_value(run: Path, saved: Any, why: str) -> None:
    with pytest.raises(tierkeep.MismatchError, match=why):
        resumed(run, [saved()], [jax.new_ref(jnp.zeros(()))])


@needs_refs
def test_one_ref_at_two_paths_needs_equal_saved_values(run: Path, backend: None) -> None:
    ref = jax.new_ref(array(0))
    resumed(run, [jax.new_ref(array(1))] * 2, [ref] * 2)
    assert numpy.array_equal(ref[...], values(1))
    with pytest.raises(tierkeep.MismatchError, match="0 and 1: saved with different values"):
        resumed(run.with_name("other"), [array(1), array(2)], [ref] * 2)


@needs_refs
def test_init_from_fills_a_ref(run: Path) -> None:
    resumed(run, {"w": array(1)}, {})
    ref = jax.new_ref(array(0))
    with tierkeep.Checkpointer(run.with_name("other"), init_from=run) as ckpt:
        ckpt.restore({"w": ref})
    assert numpy.array_equal(ref[...], values(1))


@pytest.mark.slow
@needs_refs
def test_loop_resumes_a_ref_from_a_complete_step(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def train(fails_at: int | None) -> Any:
        ref = jax.new_ref(jnp.zeros(4))
        with tierkeep.Checkpointer(run, every=2) as ckpt:
            for step in ckpt.loop({"w": ref}, 6):
                ref[...] += 1
                if step == fails_at:
                    raise KeyError(step)
        return ref[...].tolist()

    with pytest.raises(KeyError):
        train(3)
    assert train(None) == train(None) == [6] * 4
    assert "before the loop" not in caplog.text


@pytest.mark.slow
@needs("flax", "0.12.8", "variables with ref= and hijax=")
@pytest.mark.parametrize("saved_as", ["plain", "same"])
@pytest.mark.parametrize("kind", ["ref", "hijax"])
def test_mutable_nnx_variables_are_restored_in_place(run: Path, kind: str, saved_as: str) -> None:
    from flax import nnx

    class Model(nnx.Module):
        def __init__(self, start: int, **options: bool) -> None:
            self.w = nnx.Param(array(start, sharded("x")), **options)

    live = Model(0, **{kind: True})
    variable, before = live.w, type(live.w.get_raw_value())
    resumed(run, {"model": Model(1, **{kind: saved_as == "same"})}, {"model": live})
    assert live.w is variable
    assert type(variable.get_raw_value()) is before
    assert numpy.array_equal(variable[...], values(1))
    assert numpy.array_equal(tierkeep.load(run)["model"]["w"]["value"], values(1))


# -- narrow dtypes ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "bits"),
    [
        *[("int4", 4), ("uint4", 4), ("int2", 2), ("uint2", 2), ("float4_e2m1fn", 4)],
        pytest.param("float6_e2m3fn", 6, marks=needs("jax", "0.12.2", "arrays of float6")),
        pytest.param("float6_e3m2fn", 6, marks=needs("jax", "0.12.2", "arrays of float6")),
    ],
)
def test_every_value_of_a_narrow_dtype_round_trips(run: Path, name: str, bits: int) -> None:
    every = numpy.arange(1 << bits, dtype="u1").view(getattr(jnp, name))
    (new,) = resumed(run, [jax.device_put(every)], [jax.device_put(numpy.zeros_like(every))])
    for one in (new, tierkeep.load(run)[0]):
        assert one.dtype == every.dtype
        assert numpy.asarray(one).astype("f4").tobytes() == every.astype("f4").tobytes()


@pytest.mark.parametrize(
    "kind", ["array", "abstract", "object", pytest.param("ref", marks=needs_refs)]
)
def test_int4_array_is_resharded(run: Path, backend: None, kind: str) -> None:
    saved, live = array(1, sharded("x"), jnp.int4), array(0, sharded(None, "x"), jnp.int4)
    if kind == "abstract":
        live = jax.ShapeDtypeStruct(SHAPE, jnp.int4, sharding=live.sharding)
    wrap = {"object": Holder, "ref": getattr(jax, "new_ref", None)}.get(kind, lambda one: one)
    (new,) = resumed(run, [wrap(saved)], [live := wrap(live)])
    assert (new is live) == (kind in ("object", "ref"))
    new = getattr(new, "w", new)
    assert (new.dtype, new.sharding) == (jnp.int4, sharded(None, "x"))
    assert numpy.asarray(new[...]).tolist() == values(1, jnp.int4).tolist()


@pytest.mark.parametrize(("old", "new"), [("int4", "int2"), ("int8", "int4"), ("int4", "int8")])
def test_narrow_dtype_must_match(run: Path, old: str, new: str) -> None:
    saved, live = ([array(0, None, getattr(jnp, name))] for name in (old, new))
    with pytest.raises(tierkeep.MismatchError, match=r"saved as (int4|I8).*in the state (int|I8)"):
        resumed(run, saved, live)


@pytest.mark.slow
def test_orbax_handler_restores_int4_without_a_target(run: Path) -> None:
    ocp = pytest.importorskip("orbax.checkpoint")
    from tierkeep.orbax import Restore, Save

    with ocp.CheckpointManager(run) as manager:
        manager.save(1, args=Save({"w": array(1, sharded("x"), jnp.int4)}))
        manager.wait_until_finished()
        new = manager.restore(1, args=Restore())["w"]
        assert manager.item_metadata(1)["w"].dtype == new.dtype == jnp.int4
    assert numpy.asarray(new).tolist() == values(1, jnp.int4).tolist()


def test_init_from_takes_an_int4_array_only_into_that_dtype(run: Path) -> None:
    def initialized(dtype: Any) -> Any:
        with tierkeep.Checkpointer(run.with_name(dtype.__name__), init_from=run) as ckpt:
            ckpt.restore(state := {"w": array(0, None, dtype), "b": array(0)})
        return state["w"]

    resumed(run, {"w": array(1, sharded("x"), jnp.int4), "b": array(1)}, {})
    assert numpy.asarray(initialized(jnp.int4)).tolist() == values(1, jnp.int4).tolist()
    with pytest.raises(tierkeep.MismatchError, match="saved as int4"):
        initialized(jnp.int2)
