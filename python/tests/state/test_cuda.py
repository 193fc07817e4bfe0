"""Saves and restores of CUDA tensors: on a GPU if there is one, else on a simulated device."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import signal
import subprocess
import sys
import types
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent
from typing import Any, Literal

import numpy as np
import pytest
import torch
from agents import Agent
from fake_cuda import simulated
from repository import TESTS
from same import fingerprint, raw

import tierkeep
from tierkeep._device import sums
from tierkeep._device.cuda import driver, pinning

pytestmark = [pytest.mark.tmpfs, pytest.mark.usefixtures("two_slots")]

HAS_GPU = torch.cuda.is_available()
#: A real copy must be large to be still running after `save`. A simulated one is held back.
MEGA = 1 << (20 if HAS_GPU else 12)

Capture = Literal["now", "overlap"]
once = pytest.mark.parametrize("owner", ["embedded"], indirect=True)
needs_gpu = pytest.mark.skipif(not HAS_GPU, reason="needs a GPU: make test-gpu")
captures = pytest.mark.parametrize("capture", ["now", "overlap"])


@pytest.fixture(params=["gpu" if HAS_GPU else "simulated"], autouse=True)
def busy(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A context in which the simulated device delays its copies."""
    monkeypatch.setattr(pinning, "PIECE_BYTES", 16 * MEGA)
    if HAS_GPU:
        yield contextlib.nullcontext
    else:
        with simulated() as cuda:
            yield cuda.busy


def slot_views(ckpt: tierkeep.Checkpointer) -> list[torch.Tensor]:
    return [plan.slot[:1] for plan in ckpt._session.devices._plans.values()]


@pytest.fixture(params=["embedded", "agent"], autouse=True)
def owner(request: pytest.FixtureRequest) -> str:
    """Who has the slots: with an agent they are mapped, and pinned, from descriptors it passes."""
    if request.param == "agent":
        request.getfixturevalue("agent")
    return str(request.param)


def make(width: int = 128) -> dict[str, Any]:
    model = torch.nn.Sequential(
        torch.nn.Linear(width, width), torch.nn.BatchNorm1d(width), torch.nn.Linear(width, width)
    ).cuda()
    optimizer = torch.optim.AdamW(model.parameters())
    return {"model": model, "optim": optimizer, "rng": tierkeep.Rng(), "host": torch.zeros(4096)}


def train(state: dict[str, Any]) -> None:
    model, optimizer = state["model"], state["optim"]
    optimizer.zero_grad()
    width = model[0].in_features
    model(torch.randn(64, width, device="cuda")).square().mean().backward()
    optimizer.step()
    state["host"] += 1


@pytest.mark.slow
@pytest.mark.sample(1)
@captures
def test_cuda_tensors_are_saved_bit_for_bit(run: Path, capture: Capture) -> None:
    state = make()
    expected = None
    with tierkeep.Checkpointer(run, capture=capture) as ckpt:
        ckpt.restore(state)
        ckpt.guard(state["optim"])
        for step in range(4):
            train(state)
            torch.cuda.synchronize()
            expected = fingerprint(state)
            ckpt.save(step + 1, state)
            train(state)
    live = make()
    train(live)
    with tierkeep.Checkpointer(run) as ckpt:
        found = ckpt.restore(live)
        assert found is not None
        assert found.step == 4
        assert fingerprint(live) == expected


@pytest.mark.slow
@pytest.mark.sample(1)
@captures
@pytest.mark.parametrize("tier", ["ram", pytest.param("disk", marks=pytest.mark.long)])
def test_new_process_resumes_bit_for_bit(run: Path, capture: Capture, tier: str) -> None:
    state = make()
    # A run whose end is on disk gives its memory back.
    every = 1 if tier == "disk" else 100
    ckpt = tierkeep.Checkpointer(run, capture=capture, disk_every=every)
    with contextlib.suppress(InterruptedError), ckpt:
        ckpt.restore(state)
        ckpt.guard(state["optim"])
        for step in range(3):
            train(state)
            ckpt.save(step + 1, state)
        if tier == "ram":
            raise InterruptedError
    fresh = make()  # No moments yet.
    with tierkeep.Checkpointer(run) as ckpt:
        found = ckpt.restore(fresh)
        assert found is not None
        assert found.tier == tier
    moments = [v for s in fresh["optim"].state.values() for k, v in s.items() if k != "step"]
    assert len(moments) == 12
    assert all(m.is_cuda for m in moments)
    assert all(not s["step"].is_cuda for s in fresh["optim"].state.values())
    for one in (state, fresh):
        torch.manual_seed(5)
        for _ in range(3):
            train(one)
    assert fingerprint(fresh) == fingerprint(state)


@pytest.mark.sample(1)
@captures
def test_change_right_after_a_save_does_not_affect_the_checkpoint(
    run: Path, capture: Capture, busy: Any
) -> None:
    big = torch.nn.Parameter(torch.ones(64 * MEGA, device="cuda"))
    buffer = torch.zeros(8 * MEGA, device="cuda")
    optimizer = torch.optim.SGD([big], lr=1.0)
    state = {"big": big, "buffer": buffer, "optim": optimizer}
    big.grad = torch.ones_like(big)
    with tierkeep.Checkpointer(run, capture=capture, slots=3, keep_last=9) as ckpt:
        ckpt.restore(state)
        ckpt.guard(optimizer)
        for step in range(1, 7):
            with busy():
                ckpt.save(step, state)
                buffer += 1  # Not guarded: it is copied first, and this stream waits for that.
                optimizer.step()  # Its stream waits for the rest.
            ckpt.wait_all("disk")
    for step in range(1, 7):
        saved = tierkeep.load(run, step)
        assert bool((saved["big"] == 2 - step).all()), step
        assert bool((saved["buffer"] == step - 1).all()), step


@pytest.mark.slow
def test_copy_is_ordered_after_the_current_cuda_stream(run: Path) -> None:
    tensor = torch.zeros(32 * MEGA, device="cuda")
    side = torch.cuda.Stream()
    with tierkeep.Checkpointer(run) as ckpt, torch.cuda.stream(side):
        ckpt.restore({"x": tensor})
        for step in range(1, 4):
            for _ in range(200):
                tensor += 1
            ckpt.save(step, {"x": tensor})
    assert bool((tierkeep.load(run)["x"] == 600).all())


@pytest.mark.slow
@pytest.mark.parametrize("how", ["counted", "through data", "a swap"])
def test_tensor_modified_during_its_background_copy_never_corrupts_the_checkpoint(
    run: Path, busy: Any, how: str
) -> None:
    values = torch.rand(64 * MEGA)
    big = torch.nn.Parameter(values.cuda())
    optimizer = torch.optim.SGD([big])
    with tierkeep.Checkpointer(run, capture="overlap") as ckpt:
        ckpt.guard(optimizer)
        with busy():
            save = ckpt.save(1, {"big": big})
            if how == "a swap":  # It keeps any sum without weights.
                pair = big.data.view(torch.int64)[-5000::509][:2]
                pair.copy_(torch.cat([pair[1:], pair[:1]]))
            else:
                (big.detach() if how == "counted" else big.data).fill_(7)
        with contextlib.suppress(tierkeep.InvalidError):  # A GPU may finish before the write.
            save.wait("disk")
            assert tierkeep.load(run)["big"].equal(values)
        ckpt.save(2, {"big": big})


def plain_sum(data: bytes) -> int:
    """The checksum of `sums`, by its definition."""
    rows, columns = (
        np.frombuffer(sums.factor_bytes(dim, 0, count), np.int64) | 1
        for dim, count in enumerate([max(8192, len(data) // 8192), 2048])
    )
    end = len(data) // 8192 * 8192
    words = np.frombuffer(data[:end], np.int32).reshape(-1, 2048)
    rest = np.frombuffer(data[end:], np.uint8)
    return int((words @ columns) @ rows[: len(words)]) + int(rest @ rows[: len(rest)])


@once
@pytest.mark.parametrize("kernels", ["own", "torch's"])
def test_device_and_host_compute_the_checksum_of_its_definition(monkeypatch, kernels):
    monkeypatch.setattr(sums, "_BLOCK_ROWS", 64)
    monkeypatch.setattr(sums, "_BATCH_BYTES", 1 << 20)
    assert sums.has_kernels(driver.gpu_of(torch.zeros(1, device="cuda").device))
    if kernels == "torch's":
        monkeypatch.setattr(sums, "has_kernels", lambda _: False)
    sizes = [0, 1, 8191, 8192, 64 * 8192, 64 * 8192 + 1, 128 * 8192 - 1, 300 * MEGA]
    sizes += [random.randrange(1 << random.randrange(22)) for _ in range(40)]
    sizes += [random.randrange(9000) for _ in range(130 * (kernels == "own"))]
    tensors = {"cpu": [], "cuda": []}
    for size in sizes:
        data = torch.randint(256, (2 * size + 5,), dtype=torch.uint8)
        first, step = random.choice([0, 0, 1, 2, 4]), random.choice([1, 1, 2])
        for device, found in tensors.items():
            found.append(data.to(device)[first::step][:size])
    expected = [plain_sum(one.numpy().tobytes()) for one in tensors["cpu"]]
    assert sums.of(tensors["cpu"]) == expected
    assert sums.of(tensors["cuda"]) == expected


@pytest.mark.sample(1)
@captures
def test_every_kind_of_cuda_tensor_round_trips(run: Path, capture: Capture) -> None:
    base = torch.randn(640, 48, device="cuda")
    owner = torch.nn.Parameter(torch.randn(1000, device="cuda").half())
    state: dict[str, Any] = {
        "transposed": base.t(),
        "strided": base[::3, 1::2],
        "tied": base.t(),
        "scalar": torch.tensor(3.5, device="cuda"),
        "empty": torch.empty(0, 4, device="cuda"),
        "bf16": base.bfloat16(),
        "fp8": base.to(torch.float8_e4m3fn),
        "bool": base > 0,
        "complex": torch.view_as_complex(base.reshape(-1, 24, 2)),
        "int64": torch.arange(7, device="cuda"),
        "host": torch.randn(5000),
        "owner": owner,
    }
    optimizer = torch.optim.SGD([owner], lr=0.1)
    with tierkeep.Checkpointer(run, capture=capture) as ckpt:
        ckpt.restore(state)
        ckpt.guard(optimizer)
        ckpt.save(1, state)
        expected = fingerprint(state)
    live = {k: torch.zeros_like(v, memory_format=torch.preserve_format) for k, v in state.items()}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(live)
    assert fingerprint(live) == expected
    assert all(live[name].device == state[name].device for name in state)


@pytest.mark.slow
def test_ram_buffers_are_pinned_for_any_state_size(run: Path) -> None:
    with tierkeep.Checkpointer(run, keep_last=9) as ckpt:
        ckpt.restore({"x": torch.zeros(MEGA, device="cuda")})
        for step, size in enumerate([MEGA, MEGA, 4 * MEGA, 4 * MEGA, 10, 10], 1):
            tensor = torch.full((size,), float(step), device="cuda")
            ckpt.save(step, {"x": tensor}).wait("disk")
            views = slot_views(ckpt)
            assert views
            assert all(view.is_pinned() for view in views)
    for step, size in enumerate([MEGA, MEGA, 4 * MEGA, 4 * MEGA, 10, 10], 1):
        saved = tierkeep.load(run, step)["x"]
        assert saved.shape == (size,)
        assert bool((saved == step).all())


def test_failure_to_pin_memory_is_logged_and_saves_still_work(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ckpt = tierkeep.Checkpointer(run)
    # No memory is there: what the driver says in a container that forbids to pin.
    devices = ckpt._session.devices
    pin = devices.pin
    devices.pin = lambda device, address, nbytes: pin(device, 4096, nbytes)  # type: ignore[method-assign]
    tensor = torch.randn(MEGA, device="cuda")
    with ckpt:
        ckpt.restore({"x": tensor})
        ckpt.save(1, {"x": tensor}).wait("disk")
        torch.cuda.synchronize()
        tensor + 1  # The refusal is not a later call's error.
    assert "could not be pinned" in caplog.text
    assert torch.equal(tierkeep.load(run)["x"], tensor.cpu())


@pytest.mark.slow
def test_restore_fills_a_tensor_on_another_device(run: Path) -> None:
    state = make(64)
    train(state)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        ckpt.save(1, state)
    model = torch.nn.Sequential(
        torch.nn.Linear(64, 64), torch.nn.BatchNorm1d(64), torch.nn.Linear(64, 64)
    )
    with tierkeep.Checkpointer(run) as ckpt:
        found = ckpt.restore({"model": model}, include=["model"], read_only=True, strict=False)
    assert found is not None
    assert fingerprint(model) == fingerprint(state["model"])


class Boxes(torch.Tensor):
    """A sharded tensor of which this rank has all boxes."""

    @staticmethod
    def of(values, device):
        """Cuts `values` at random rows and columns."""
        tensor = torch.Tensor._make_subclass(Boxes, torch.zeros_like(values))
        rows, columns = (
            list(itertools.pairwise(sorted({0, size, *random.choices(range(size), k=2)})))
            for size in values.shape
        )
        tensor.boxes = {
            (top, left): values[top:bottom, left:right].contiguous().to(device)
            for top, bottom in rows
            for left, right in columns
        }
        return tensor

    def __create_chunk_list__(self):
        boxes = self.boxes.items()
        return [types.SimpleNamespace(offsets=at, sizes=box.shape) for at, box in boxes]

    def __get_tensor_shard__(self, index):
        return self.boxes[tuple(index.offset)]


@pytest.mark.slow
@pytest.mark.parametrize("tier", ["ram", "disk"])
def test_generated_state_is_restored_into_any_sharding_and_alignment(run, tier):
    def any_values():
        dtype = random.choice([torch.uint8, torch.bfloat16, torch.float32, torch.int64])
        rows, columns = (random.choice([1, 3, 50, 333, 1025]) for _ in range(2))
        return torch.randint(256, (rows, columns * dtype.itemsize), dtype=torch.uint8).view(dtype)

    plain, cut = [any_values() for _ in range(30)], [any_values() for _ in range(8)]
    plain += [torch.randn(random.randrange(1, 9)) for _ in range(300)]
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"plain": plain, "cut": [Boxes.of(one, "cpu") for one in cut]}).wait("disk")
        if tier == "disk":
            ckpt.close()
        # Each tensor has neighbours in its storage, which must stay as they are.
        padded = [
            torch.zeros(
                one.numel() + 4, dtype=one.dtype, device=random.choice(["cuda"] * 9 + ["cpu"])
            )
            for one in plain
        ]
        starts = [random.randrange(1, 4) for _ in plain]
        live = {
            "plain": [
                memory[start : start + one.numel()].view(one.shape)
                for memory, start, one in zip(padded, starts, plain, strict=True)
            ],
            "cut": [Boxes.of(torch.zeros_like(one), "cuda") for one in cut],
        }
        reader = ckpt if tier == "ram" else tierkeep.Checkpointer(run)
        assert reader.restore(live, read_only=True).tier == tier
        reader.close()
    for memory, start, one in zip(padded, starts, plain, strict=True):
        expected = torch.zeros_like(memory, device="cpu")
        expected[start : start + one.numel()] = one.flatten()
        assert raw(memory.cpu()) == raw(expected)
    for sharded, values in zip(live["cut"], cut, strict=True):
        for (top, left), box in sharded.boxes.items():
            assert raw(box.cpu()) == raw(values[top:, left:][: len(box), : box.shape[1]])


@once
def test_restore_waits_for_queued_kernels_and_counts_as_a_write(run):
    weight = torch.ones(MEGA, device="cuda")
    with tierkeep.Checkpointer(run) as ckpt, torch.cuda.stream(torch.cuda.Stream()):
        torch.cuda.synchronize()
        ckpt.save(1, [weight]).wait("disk")
        torch.cuda._sleep(200_000_000)
        version = weight.fill_(7)._version
        ckpt.restore([weight], read_only=True)
        assert (weight.unique().tolist(), weight._version > version) == ([1], True)


@once
@needs_gpu
def test_capture_beside_a_running_copy_disturbs_neither(run):
    big = torch.nn.Parameter(torch.rand(1024 * MEGA, device="cuda"))
    counter, graph = torch.zeros(1, device="cuda"), torch.cuda.CUDAGraph()
    counter.add_(1)
    with tierkeep.Checkpointer(run, capture="overlap", disk_every=100) as ckpt:
        ckpt.guard(optimizer := torch.optim.SGD([big]))
        save = ckpt.save(1, {"big": big, "optim": optimizer})
        # `torch.cuda.graph` would first wait for the queued copies.
        with torch.cuda.stream(torch.cuda.Stream()):
            graph.capture_begin()
            counter.add_(1)
            was_running = ckpt._session.devices._last.running.is_running
            save.wait("ram")
            graph.capture_end()
        graph.replay()
        assert (was_running, counter.item()) == (True, 2)
        assert tierkeep.load(run)["big"].equal(big.cpu())


@once
@needs_gpu
@captures
def test_full_gpu_saves_and_restores(run, capture):
    weight = torch.nn.Parameter(torch.rand(16 * MEGA, device="cuda"))
    weight.grad, expected = torch.ones_like(weight), weight.detach().cpu()
    optimizer = torch.optim.SGD([weight], foreach=False)
    torch.cuda.empty_cache()
    torch.cuda.set_per_process_memory_fraction(0.0)
    rest = []
    try:
        with contextlib.suppress(torch.OutOfMemoryError):
            while True:
                rest.append(torch.empty(512, dtype=torch.uint8, device="cuda"))
        with tierkeep.Checkpointer(run, capture=capture) as ckpt:
            ckpt.guard(optimizer)
            save = ckpt.save(1, [weight])
            optimizer.step()
            save.wait("disk")
            ckpt.restore([weight], read_only=True)
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)
    assert weight.cpu().equal(expected)


KILLED = """
    import sys, torch, tierkeep
    path, capture, tests = sys.argv[1:]
    if not torch.cuda.is_available():
        sys.path.append(tests)
        from fake_cuda import simulated
        (device := simulated()).__enter__()
    big = torch.nn.Parameter(torch.zeros(16 << 20, device="cuda"))
    optimizer = torch.optim.SGD([big], lr=1.0, maximize=True)
    big.grad = torch.ones_like(big)
    state = {"big": big, "optim": optimizer}
    ckpt = tierkeep.Checkpointer(path, capture=capture)
    found = ckpt.restore(state)
    ckpt.guard(optimizer)
    step = found.step if found else 0
    values = torch.unique(big).tolist()
    assert values == [step], (values, step)
    start = step
    while True:
        optimizer.step()
        step += 1
        save = ckpt.save(step, state)
        if step == start + 1:
            save.wait("ram")
            print(start, flush=True)
"""


@pytest.mark.long
@captures
def test_newest_complete_checkpoint_is_restored_after_a_kill_at_any_moment(
    run: Path, capture: Capture
) -> None:
    reached = []
    for delay in (0.05, 0.11, 0.23, 0.0):
        process = subprocess.Popen(
            [sys.executable, "-c", dedent(KILLED), str(run), capture, str(TESTS)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=os.environ,
        )
        assert process.stdout is not None
        assert process.stderr is not None
        line = process.stdout.readline()
        assert line.strip().isdigit(), process.stderr.read()
        reached.append(int(line))
        try:
            process.wait(delay)
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGKILL)
        process.communicate()
    assert reached[0] == 0
    assert reached == sorted(reached)
    assert reached[-1] > 0


@pytest.mark.slow
@pytest.mark.sample(1)
@captures
@pytest.mark.parametrize("owner", ["agent"], indirect=True)
def test_agent_upgrade_keeps_checkpoints_and_pinned_buffers(
    run: Path, agent: Agent, capture: Capture
) -> None:
    big = torch.nn.Parameter(torch.zeros(16 * MEGA, device="cuda"))
    optimizer = torch.optim.SGD([big], lr=1.0, maximize=True)
    big.grad = torch.ones_like(big)
    with tierkeep.Checkpointer(run, capture=capture, keep_last=9) as ckpt:
        ckpt.restore({"big": big, "optim": optimizer})
        ckpt.guard(optimizer)
        pinned = None
        for step in range(1, 7):
            optimizer.step()
            ckpt.save(step, {"big": big, "optim": optimizer})
            if step in (2, 4):
                agent.stop(signal.SIGTERM if step == 2 else signal.SIGKILL)
                agent.start()
            views = slot_views(ckpt)
            assert views
            assert all(view.is_pinned() for view in views)
            if step == 3:
                pinned = {view.data_ptr() for view in views}
        assert pinned == {view.data_ptr() for view in views}
        ckpt.wait_all("disk")
        # A step that a newer one overtook is only in RAM, which the close frees.
        steps = [info.step for info in ckpt.steps() if info.sealed]
    assert steps[-1] == 6
    for step in steps:
        assert bool((tierkeep.load(run, step)["big"] == step).all()), step
