"""The path of JAX arrays on GPUs and TPUs, taken by arrays of the CPU backend."""

from __future__ import annotations

import os
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

os.environ.setdefault("XLA_FLAGS", "--xla_force_host_platform_device_count=4")

import jax
import numpy
import pytest
from versions import needs

import tierkeep
from tierkeep._device import jax as transfers
from tierkeep._restore import _upload
from tierkeep._state import _jax
from tierkeep._tierkeep import Handle

SHARD_BYTES = 16 << 10


@pytest.fixture(autouse=True)
def accelerator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_jax, "has_accelerator", lambda: True)
    monkeypatch.setattr(transfers, "is_on_cpu", lambda array: False)
    if jax.devices()[0].default_memory().kind != "device":  # The CPUs of older releases.
        monkeypatch.setattr(
            transfers, "is_in_device_memory", lambda one: isinstance(one, jax.Array)
        )


def arrays(start: int) -> dict[str, Any]:
    mesh = jax.sharding.Mesh(numpy.array(jax.devices()), ("x",))
    values = numpy.arange(SHARD_BYTES // 4 * mesh.size, dtype="f4") + start
    sharding = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec("x"))
    return {f"w{n}": jax.device_put(values + n, sharding) for n in range(12)}


@pytest.mark.parametrize("capture", ["now", "overlap"])
def test_arrays_round_trip_and_only_the_save_copies_to_the_host(
    run: Path, monkeypatch: pytest.MonkeyPatch, capture: Any
) -> None:
    def state_at(start: int) -> dict[str, Any]:
        state = arrays(start)
        half = jax.device_put(numpy.full((3, 5), start, jax.numpy.bfloat16))
        count, empty = jax.device_put(start), jax.device_put(numpy.zeros((0, 2), "f4"))
        return {"tied": state["w0"], **state, "half": half, "count": count, "empty": empty}

    with tierkeep.Checkpointer(run, capture=capture) as ckpt:
        ckpt.save(1, state := state_at(1))
        state["w11"].delete()  # As a donation does.
    monkeypatch.delattr(transfers, "download")
    monkeypatch.setattr(transfers, "to_host", None)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(live := state_at(50))
    for name, array in state_at(1).items():
        assert numpy.array_equal(live[name], array)
        assert live[name].sharding == array.sharding


def test_device_transfers_overlap_up_to_a_limit(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    start, host = transfers._start_transfer, transfers.to_host
    started, ended, in_flight = [], [], []
    is_full = threading.Event()

    def counted_start(data: Any) -> Any:
        started.append(weakref.ref(alias := start(data)))
        in_flight.append(len(started) - len(ended))
        if len(started) == 8:
            is_full.set()
        return alias

    def slow_host(data: Any) -> Any:
        assert is_full.wait(60)
        ended.append(None)
        return host(data)

    monkeypatch.setattr(transfers, "_WINDOW_BYTES", 8 * SHARD_BYTES)
    monkeypatch.setattr(transfers, "_start_transfer", counted_start)
    monkeypatch.setattr(transfers, "to_host", slow_host)
    state = arrays(0)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state)
        assert max(in_flight) == 8
        assert all(alias() is None for alias in started)


def test_copying_a_jax_array_from_the_device_leaves_no_cached_host_copy() -> None:
    # The CPU backend has to unpack 4-bit integers, so it makes a copy, as accelerators always do.
    data = jax.device_put(numpy.ones(64, jax.numpy.int4))
    copy = weakref.ref(transfers.to_host(transfers._start_transfer(data)))
    assert copy() is not transfers.to_host(data)
    assert transfers.to_host(data) is transfers.to_host(data)


def test_a_restore_releases_host_memory_as_it_goes(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    live, put = arrays(50), jax.device_put
    sent, alive = [], []

    def copying_put(memory: Any, where: Any) -> Any:
        sent.append(weakref.ref(memory))
        alive.append(sum(one() is not None for one in sent))
        return put(memory.copy(), where)

    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, arrays(0)).wait("disk")
        monkeypatch.setattr(_upload, "_BUFFER_BYTES_MAX", SHARD_BYTES)
        monkeypatch.setattr(jax, "device_put", copying_put)
        ckpt.restore(live, read_only=True)
    assert max(alive) <= len(sent) // 6


def test_a_save_works_while_the_interpreter_exits(run, monkeypatch):
    with tierkeep.Checkpointer(run) as ckpt, monkeypatch.context() as patch:
        patch.setattr("concurrent.futures.thread._shutdown", True)
        ckpt.save(1, arrays(1)).wait("disk")
    assert numpy.array_equal(tierkeep.load(run)["w3"], arrays(1)["w3"])


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 6])  # With one array, a rank has nothing to fetch.
@pytest.mark.parametrize("capture", ["now", "overlap"])
def test_replicas_together_fetch_one_copy_from_their_devices(run, monkeypatch, capture, count):
    host = transfers.to_host
    fetched = []

    def counted_host(data):
        fetched.append(float(host(data)[0]))
        return host(data)

    def state_at(start):
        return [jax.device_put(numpy.full(64, start + n, "f4")) for n in range(count)]

    def replica(rank):
        with tierkeep.Checkpointer(run, rank=rank, world_size=2, capture=capture) as ckpt:
            ckpt.restore(state_at(50))
            ckpt.save(1, state_at(0)).wait("disk", 60)
            return ckpt.restore(state_at(50), read_only=True).state

    monkeypatch.setattr(_jax, "_layout", lambda *_: (True, (0, 1), {(0,): (0, 1)}))
    monkeypatch.setattr(transfers, "to_host", counted_host)
    with ThreadPoolExecutor(2) as pool:
        restored = list(pool.map(replica, range(2)))
    assert sorted(fetched) == list(range(count))
    assert _jax.are_equal(restored, [state_at(0)] * 2)


@pytest.mark.parametrize("second", ["same", "equal", "changed"])
def test_saving_a_step_again_replaces_it_only_if_the_arrays_have_changed(run, monkeypatch, second):
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state := arrays(1)).wait("disk")
        if second == "same":
            monkeypatch.setattr(transfers, "to_host", None)
        else:
            state = arrays(1 if second == "equal" else 2)
        ckpt.save(1, state, metrics={"loss": 0.5})
    metrics = [info.metrics for info in ckpt.steps()]
    assert metrics == [{}] * (second == "changed") + [{"loss": 0.5}]


def test_new_jax_array_never_reuses_the_identity_of_a_freed_one():
    values = numpy.ones(3, "f4")
    assert len({transfers.Shard(jax.device_put(values), "jax").serial() for _ in range(20)}) == 20


@pytest.mark.slow
@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "kind", ["dict", "tuple", pytest.param("nnx", marks=needs("flax", "0.12", "nnx.Dict"))]
)
@pytest.mark.parametrize("has_room", [True, False])
def test_a_restore_frees_old_arrays_only_if_the_devices_are_full(run, monkeypatch, has_room, kind):
    def state_of(values):
        if kind == "nnx":
            from flax import nnx

            return {"model": nnx.Dict({name: nnx.Param(one) for name, one in values.items()})}
        return dict(values) if kind == "dict" else tuple(values.values())

    saved, old, alive = state_of(arrays(1)), arrays(50), []
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, saved)
    join = jax.make_array_from_single_device_arrays

    def counted_join(*args):
        alive.append(len(alive) + 1 + sum(not one.is_deleted() for one in old.values()))
        return join(*args)

    monkeypatch.setattr(_jax, "_free_bytes", lambda _: 12 * SHARD_BYTES - (not has_room))
    with tierkeep.Checkpointer(run) as ckpt:
        with monkeypatch.context() as patch:
            patch.setattr(jax, "make_array_from_single_device_arrays", counted_join)
            patch.setattr(transfers, "_alias", lambda data: data)  # An alias takes no memory.
            found = ckpt.restore(state_of(old))
        ckpt.save(2, found.state)
    assert _jax.are_equal(found.state, saved)
    assert max(alive) == (24 if has_room else 12)


@pytest.mark.parametrize("kind", ["same", "alias", "object", "init_from"])
def test_full_devices_keep_an_array_that_is_also_at_an_excluded_path(run, monkeypatch, kind):
    class Holder:
        def state_dict(self):
            return {"w": kept}

        def load_state_dict(self, _):
            raise AssertionError

    new, old = arrays(1), arrays(50)
    saved = {"params": new["w0"], "a": new["w1"], "b": new["w2"]}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {**saved, "ref": new["w3"]})
    kept = jax.device_put(old["w0"], old["w0"].sharding) if kind == "alias" else old["w0"]
    state = {"params": old["w0"], "a": old["w1"], "b": old["w1"]}
    state["ref"] = Holder() if kind == "object" else kept
    monkeypatch.setattr(_jax, "_free_bytes", lambda _: 0)
    source = {"init_from": run} if kind == "init_from" else {}
    with tierkeep.Checkpointer(run.with_name("other") if source else run, **source) as ckpt:
        ckpt.restore(state, exclude=["ref"])
    assert _jax.are_equal({name: state[name] for name in saved}, saved)
    assert _jax.are_equal(kept, arrays(50)["w0"])
    assert old["w1"].is_deleted()


def test_wrong_download_raises_and_is_no_checkpoint(run, monkeypatch):
    with tierkeep.Checkpointer(run) as ckpt:
        with monkeypatch.context() as patch:
            patch.setattr(transfers, "_store", lambda *_: None)
            with pytest.raises(tierkeep.BugError, match="wrong copy from"):
                ckpt.save(1, arrays(1))
        assert not ckpt.steps()
        for step in range(2, 6):
            ckpt.save(step, arrays(step)).wait("ram")
            if step == 4:
                monkeypatch.delattr(transfers, "wrong_download")


def test_wrong_upload_raises(run, monkeypatch):
    live, put = arrays(50), jax.device_put
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, arrays(1)).wait("disk")
        monkeypatch.setattr(jax, "device_put", lambda memory, where: put(memory[::-1], where))
        with pytest.raises(tierkeep.BugError, match="wrong copy to"):
            ckpt.restore(live, read_only=True)


def test_stall_begins_when_the_arrays_are_computed(run, monkeypatch):
    array, order = jax.device_put(numpy.ones(3, "f4")), []
    monkeypatch.setattr(type(array), "is_ready", lambda _: "computed" in order)
    monkeypatch.setattr(type(array), "block_until_ready", lambda _: order.append("computed"))
    monkeypatch.setattr(Handle, "will_save", lambda _: order.append("stall"))
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, [array])
    assert order[-2:] == ["computed", "stall"]
