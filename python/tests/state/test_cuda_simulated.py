"""What only the simulated device can show: memory use, pinning, and copies that are held back."""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import threading
import time
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from fake_cuda import FREED, FakeCuda, Stream, simulated
from polling import until, until_idle
from same import fingerprint

import tierkeep
import tierkeep.torch
from tierkeep import _device
from tierkeep._device import upload, verify
from tierkeep._device.cuda import download, pinning
from tierkeep._job.parts import parts_of
from tierkeep._restore import _upload
from tierkeep._restore._builder import collector_paused

pytestmark = [pytest.mark.tmpfs, pytest.mark.usefixtures("two_slots")]

KIB = 1 << 10
owners = pytest.mark.parametrize("owner", ["embedded", "agent"], indirect=True)


@pytest.fixture
def owner(request: pytest.FixtureRequest) -> None:
    if request.param == "agent":
        request.getfixturevalue("agent")


@pytest.fixture(autouse=True)
def cuda(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeCuda]:
    monkeypatch.setattr(_upload, "_BUFFER_BYTES_MIN", 64 * KIB)
    monkeypatch.setattr(_upload, "_BUFFER_BYTES_MAX", 64 * KIB)
    monkeypatch.setattr(pinning, "TAIL_BYTES_MAX", 128 * KIB)
    with simulated() as device:
        yield device


@pytest.fixture
def unchecked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Turns off the checks and the wait before a save, because they hide other missing waits."""
    monkeypatch.setattr(_device, "CHECKED_SAVES", 0)
    monkeypatch.setattr(_device.Devices, "wait_for_training", lambda _: None)
    monkeypatch.setattr(verify.UploadCheck, "finish", lambda _: None)


def ramp(*shape: int) -> torch.Tensor:
    return torch.arange(float(torch.Size(shape).numel()), device="cuda").view(shape)


@contextlib.contextmanager
def overlapping(run: Path, weight: Any) -> Iterator[tuple[tierkeep.Checkpointer, Any]]:
    weight.grad = torch.ones_like(weight.requires_grad_())
    optimizer = torch.optim.SGD([weight], lr=1.0)
    with tierkeep.Checkpointer(run, capture="overlap") as ckpt:
        ckpt.guard(optimizer)
        yield ckpt, optimizer


def round_trip(run: Path, cuda: FakeCuda) -> bool:
    """Whether a state comes back that is written to just before and just after its save."""
    state = {"w": ramp(64 * KIB), "buffer": ramp(64 * KIB)}
    with overlapping(run, state["w"]) as (ckpt, optimizer), cuda.busy():
        ckpt.save(1, state)
        state["buffer"] += 1
        optimizer.step()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        ones = torch.ones(64 * KIB, device="cpu", pin_memory=True)
        uploaded = ramp(64 * KIB).copy_(ones, non_blocking=True)
        ckpt.save(2, {"x": uploaded})
    is_restored = all(torch.equal(tensor, ramp(64 * KIB)) for tensor in state.values())
    return is_restored and torch.equal(tierkeep.load(run)["x"], ones)


@pytest.mark.usefixtures("unchecked")
def test_stream_synchronization_gives_the_correct_bytes(run: Path, cuda: FakeCuda) -> None:
    assert round_trip(run, cuda)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("holder", "wait"),
    [
        (_device.Devices, "order"),
        (download, "_wait"),
        (Stream, "wait_stream"),
        (Stream, "wait_event"),
    ],
)
@pytest.mark.usefixtures("unchecked")
def test_cuda_simulation_detects_missing_synchronization(
    run: Path, cuda: FakeCuda, monkeypatch: pytest.MonkeyPatch, holder: Any, wait: str
) -> None:
    monkeypatch.setattr(holder, wait, lambda *_: None)
    # Copies that nobody waits for must not find their slot unmapped.
    monkeypatch.setattr(_device.Devices, "unpin", lambda *_: False)
    # A copy that nobody waits for ends before, during or after the checksums are computed.
    try:
        outcome = str(round_trip(run, cuda))
    except (tierkeep.InvalidError, tierkeep.CorruptError) as error:
        outcome = str(error)
    assert outcome == "False" or "w changed while" in outcome or "is damaged: chunk" in outcome


@pytest.mark.slow
@pytest.mark.parametrize("then_steps", [False, True])
@pytest.mark.parametrize("how", ["one element", "one element of data", "strided data"])
def test_modifying_a_gpu_tensor_during_its_background_copy_fails_the_save(
    run: Path, cuda: FakeCuda, how: str, then_steps: bool
) -> None:
    weight = ramp(200, 300).t().detach() if how == "strided data" else ramp(200, 300).detach()
    state = {"before": ramp(8), "w": weight}
    with overlapping(run, weight) as (ckpt, optimizer):
        with cuda.busy(), torch.no_grad():
            save = ckpt.save(1, state)
            (weight if how == "one element" else weight.data)[77, 123].fill_(-7)
            if then_steps:
                optimizer.step()
        with pytest.raises(tierkeep.InvalidError, match="w changed while"):
            save.wait("ram")
        ckpt.save(2, state)
        ckpt.fence()
        weight.detach().zero_()
    assert [info.step for info in ckpt.steps()] == [2]


class CustomAdam(torch.optim.AdamW):
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)


@pytest.mark.slow
@pytest.mark.parametrize("has_stepped", [False, True])
@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("kind", [torch.optim.AdamW, CustomAdam])
def test_a_restore_needs_no_more_device_memory_than_load_state_dict(
    run: Path, cuda: FakeCuda, kind: Any, is_named: bool, has_stepped: bool
) -> None:
    def make(steps: bool) -> Any:
        model = torch.nn.Linear(64, 64, bias=False).cuda()
        model.register_load_state_dict_pre_hook(lambda *_: None)
        optimizer = kind(model.parameters())
        model.weight.grad = torch.randn_like(model.weight)
        if steps:
            optimizer.step()
        plain = {"model": model, "optim": optimizer}
        return plain, tierkeep.torch.training_state(model, optimizer) if is_named else plain

    moments = 2 * 64 * 64 * 4
    with collector_paused(), tierkeep.Checkpointer(run) as ckpt:
        (saved, state), (restored, live) = make(True), make(has_stepped)
        ckpt.save(1, state).wait("disk")
        cuda.reset_peaks()
        before = cuda.used()
        ckpt.restore(live, read_only=True)
        torch.cuda.synchronize()  # A queued copy keeps its source.
        assert cuda.peak["device"] - before <= moments + KIB  # With the sums.
        assert cuda.used() - before == (0 if has_stepped else moments)
    assert fingerprint(restored) == fingerprint(saved)


def test_failed_restore_leaves_gpu_tensors_unchanged_and_on_the_gpu(run: Path) -> None:
    class Picky:
        tensor = ramp(8)

        def state_dict(self) -> dict[str, Any]:
            return {"tensor": self.tensor}

        def load_state_dict(self, state: dict[str, Any]) -> None:
            self.tensor = state["tensor"]
            if self.tensor[0] == 0:
                raise ValueError("zero")

    live = Picky()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"o": live}).wait("disk")
        live.tensor += 1
        with pytest.raises(tierkeep.MismatchError, match="unchanged"):
            ckpt.restore({"o": live}, read_only=True)
    assert live.tensor.is_cuda
    assert torch.equal(live.tensor, ramp(8) + 1)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("way", ["restore", "DCP", "without the driver"])
def test_large_tensors_are_restored_through_small_buffers(
    run: Path, cuda: FakeCuda, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    state = {"flat": ramp(70_001), "wide": ramp(1, 2, 40_000), "strided": ramp(300, 200).t()}
    live = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    if way == "without the driver":
        monkeypatch.setattr(upload, "can_fill", lambda _: False)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state).wait("disk")
        made, empty = [], torch.empty
        monkeypatch.setattr(torch, "empty", lambda *a, **k: made.append(empty(*a, **k)) or made[-1])
        if way == "DCP":
            dcp.load(live, storage_reader=tierkeep.torch.StorageReader(run))
        else:
            ckpt.restore(live, read_only=True)
    assert 0 < cuda.peak["pinned"] <= sum(tensor.nbytes for tensor in made) <= 128 * KIB
    assert fingerprint(live) == fingerprint(state)


def test_ram_buffers_are_pinned_in_pieces(
    run: Path, cuda: FakeCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pinning, "PIECE_BYTES", 64 * KIB)
    assert round_trip(run, cuda)
    assert cuda.register_calls >= 8


def test_memory_pinning_pauses_from_an_explicit_wait_for_copies_until_the_next_save(
    run: Path, cuda: FakeCuda
) -> None:
    state, fenced, tried = {"x": ramp(KIB)}, threading.Event(), threading.Semaphore(0)
    with tierkeep.Checkpointer(run) as ckpt:
        devices: Any = ckpt._session.devices
        pin = devices.pin
        devices.pin = lambda *args: (fenced.wait(60), pin(*args), tried.release())[1]
        ckpt.restore(state)
        ckpt.fence()
        fenced.set()
        assert all(tried.acquire(timeout=60) for _ in range(2))
        assert cuda.register_calls == 0
        for step in (1, 2):
            ckpt.save(step, state)
        assert len(cuda.registered) == 2


def test_capture_in_another_thread_disturbs_neither_pinning_nor_a_running_copy(
    run, cuda, monkeypatch
):
    register, modes = cuda.cudaHostRegister, set()
    monkeypatch.setattr(
        cuda, "cudaHostRegister", lambda *it: modes.add(cuda.driver.thread.mode) or register(*it)
    )
    with overlapping(run, weight := ramp(64 * KIB)) as (ckpt, _):
        with cuda.busy():
            save = ckpt.save(1, {"w": weight})
            cuda.is_capturing = True
        save.wait("disk")
    assert torch.equal(tierkeep.load(run)["w"], ramp(64 * KIB))
    assert (modes, cuda.driver.thread.mode) == ({2}, 0)


def test_pinning_leaves_time_to_training_unless_a_save_waits(cuda, monkeypatch):
    monkeypatch.setattr(pinning, "PIECE_BYTES", 64 * KIB)
    cuda.pin_seconds_per_gb = 100
    slots, rests, memory = pinning.PinnedSlots(), [], mmap.mmap(-1, 256 * KIB)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    wait = slots._is_urgent.wait
    monkeypatch.setattr(slots._is_urgent, "wait", lambda s: rests.append((s > 0.006, wait(s))))
    for is_urgent in (False, True):
        rests.clear()
        slots.pin("cuda:0", address, len(memory))
        assert rests == [(True, is_urgent)] * 3
        slots.unpin(address)
        slots.expedite()


def save_and_check(ckpt: tierkeep.Checkpointer, run: Path, step: int, kib: int) -> None:
    state = {"x": ramp(kib * KIB // 4) + step, "y": torch.full((9,), step, dtype=torch.uint8)}
    ckpt.save(step, state).wait("disk")
    assert fingerprint(tierkeep.load(run, step)) == fingerprint(state)


@pytest.mark.slow
@owners
def test_slightly_grown_state_reuses_its_ram_buffers(
    run: Path, cuda: FakeCuda, owner: None
) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        for step in range(1, 7):
            save_and_check(ckpt, run, step, 256 + 8 * step)
        slots = set(cuda.registered)
        assert cuda.register_calls == len(slots) == 2
        save_and_check(ckpt, run, 7, 600)
        assert (cuda.register_calls, set(cuda.registered)) == (3, slots)
        save_and_check(ckpt, run, 8, 6000)  # More than the map has reserved.


@pytest.mark.slow
@owners
def test_device_does_not_write_to_freed_buffer_pages(
    run: Path, cuda: FakeCuda, owner: None
) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        for step in (1, 2):
            save_and_check(ckpt, run, step, 512)
        for step in (3, 4):
            ckpt.save(step, {"x": torch.zeros(64 * KIB)}).wait("disk")
        cuda.intact = dict.fromkeys(cuda.registered, 264 * KIB)
        save_and_check(ckpt, run, 5, 300)
        save_and_check(ckpt, run, 6, 512)


def test_failed_memory_pinning_is_retried_later(run: Path, cuda: FakeCuda) -> None:
    cuda.refuses_to_pin = True
    with tierkeep.Checkpointer(run) as ckpt:
        for step in range(1, 7):
            save_and_check(ckpt, run, step, 256)
            cuda.refuses_to_pin = False
        assert len(cuda.registered) == 2


@pytest.mark.parametrize("platform", ["refused", "rocm", "xpu"])
def test_without_pinned_memory_the_copy_finishes_inside_save(
    run: Path, cuda: FakeCuda, monkeypatch: pytest.MonkeyPatch, platform: str
) -> None:
    cuda.refuses_to_pin = platform == "refused"
    if platform == "rocm":
        monkeypatch.setattr(torch.version, "hip", "7.0")
    if platform == "xpu":
        cuda.type = "xpu"
        monkeypatch.delattr(torch.cuda, "current_stream")
    weight = ramp(64 * KIB)
    with overlapping(run, weight) as (ckpt, _):
        with cuda.busy():
            save = ckpt.save(1, {"w": weight})
            weight.detach().zero_()
        save.wait("disk")
        ckpt.restore({"w": weight}, read_only=True)
        assert not cuda.registered
    assert torch.equal(weight, ramp(64 * KIB))


def test_memory_for_optimizer_moments_is_pinned_before_the_first_save(
    run: Path, cuda: FakeCuda
) -> None:
    model = torch.nn.Linear(1024, 1024, bias=False).cuda()
    model.weight.grad = torch.ones_like(model.weight)
    optimizer = torch.optim.AdamW(model.parameters())
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(tierkeep.torch.training_state(model, optimizer))
        optimizer.step()
        until_idle(ckpt)
        assert sum(cuda.registered.values()) >= 2 * 3 * model.weight.nbytes


def test_slot_that_the_agent_replaces_during_its_pinning_is_unpinned(run, cuda, agent, monkeypatch):
    register, has_begun, may_end = cuda.cudaHostRegister, threading.Event(), threading.Event()

    addresses = []

    def slow(address, *arguments):
        addresses.append(address)
        has_begun.set()
        assert may_end.wait(60)
        return register(address, *arguments)

    def is_replaced():
        maps = Path("/proc/self/maps").read_text().splitlines()
        return any(it.startswith(f"{addresses[0]:x}-") and "(deleted)" in it for it in maps)

    monkeypatch.setattr(cuda, "cudaHostRegister", slow)
    model = torch.nn.Linear(2048, 1024, bias=False, device="cuda")
    model.weight.grad = torch.ones_like(model.weight)
    optimizer = torch.optim.AdamW(model.parameters())
    with tierkeep.Checkpointer(run, every=2) as ckpt:
        loop = ckpt.loop({"model": model, "optimizer": optimizer}, 6)
        assert has_begun.wait(60)
        for step in loop:
            optimizer.step()  # The first one triples the state.
            if step == 2:
                until(is_replaced, "the agent has replaced the slot")
                may_end.set()
        ckpt.wait_all()
        assert min(cuda.registered.values()) >= 3 * model.weight.nbytes


# -- the simulation itself -------------------------------------------------------------------


@pytest.mark.parametrize("is_recorded", [False, True])
def test_simulated_allocator_reuses_memory_that_another_stream_still_reads(cuda, is_recorded):
    source, side = torch.ones(64, dtype=torch.uint8, device="cuda"), torch.cuda.Stream()
    target = torch.zeros(64, dtype=torch.uint8, device="cpu", pin_memory=True)
    with torch.cuda.stream(side):
        target.copy_(source, non_blocking=True)
    if is_recorded:
        source.record_stream(side)
    del source
    side.synchronize()
    assert set(target.tolist()) == {1 if is_recorded else FREED}


def test_simulated_device_writes_to_pinned_pages_that_have_left_their_file(cuda):
    page = mmap.PAGESIZE
    with open(os.memfd_create("slot"), "r+b") as file:
        file.truncate(2 * page)
        slot = torch.frombuffer(mmap.mmap(file.fileno(), 2 * page), dtype=torch.uint8)
        cuda.cudaHostRegister(slot.data_ptr(), 2 * page, 0)
        if not cuda.pages:
            pytest.skip("this kernel does not let io_uring pin pages")
        file.truncate(page)
        file.truncate(2 * page)
        slot.copy_(torch.ones(2 * page, dtype=torch.uint8, device="cuda"), non_blocking=True)
        torch.cuda.synchronize()
        cuda.cudaHostUnregister(slot.data_ptr())
        assert slot.tolist() == [1] * page + [0] * page


# -- restores from RAM -----------------------------------------------------------------------


def resume_from_ram(run: Path, state: Any, before: Any = lambda slot: None) -> tuple[bool, Any]:
    """Whether `state` comes back from a slot that is reused at once, and the restore's result."""
    live = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state).wait("disk")
        (slot,) = Path(ckpt._session.settings["ram_dir"]).rglob("*.safetensors")
        before(slot)
        found = ckpt.restore(live, step=1, rollback=True)
        with slot.open("r+b") as file:
            saved = file.read()
            os.pwrite(file.fileno(), bytes(len(saved)), 0)
            is_same = fingerprint(live) == fingerprint(state)
            os.pwrite(file.fileno(), saved, 0)
    return is_same, found


@owners
def test_restart_does_not_wait_until_its_slot_is_pinned(run, cuda, monkeypatch, owner):
    state = {"a": torch.randn(9), "b": torch.randn(300, 301), "c": torch.tensor(3).half()}
    with contextlib.suppress(InterruptedError), tierkeep.Checkpointer(run, disk_every=100) as ckpt:
        ckpt.step(1, state)
        raise InterruptedError  # A normal end would move the step to disk.
    register, has_restored, waits = cuda.cudaHostRegister, threading.Event(), []

    def slow(*arguments):
        waits.append(has_restored.wait(20))
        return register(*arguments)

    monkeypatch.setattr(cuda, "cudaHostRegister", slow)
    live = {name: torch.zeros_like(tensor).cuda() for name, tensor in state.items()}
    with tierkeep.Checkpointer(run) as ckpt:
        found = ckpt.restore(live)
        has_restored.set()
        assert (found.tier, fingerprint(live)) == ("ram", fingerprint(state))
        for step in (2, 3):
            ckpt.save(step, live).wait("disk")
        assert waits == [True, True]


@pytest.mark.slow
@owners
def test_damaged_chunk_in_ram_is_read_from_disk(run: Path, owner: None) -> None:
    def damage(slot: Path) -> None:
        with slot.open("r+b") as file:
            os.pwrite(file.fileno(), b"damage", slot.stat().st_size - 8 * KIB)

    state = {"a": ramp(900 * KIB), "b": ramp(200 * KIB), "c": ramp(8 * KIB)}
    is_same, found = resume_from_ram(run, state, damage)
    assert (is_same, found.tier) == (True, "ram")
    assert ["chunk 1 of 2" in message for message in found.damaged] == [True]


def test_the_local_part_of_a_sharded_tensor_is_restored_on_the_gpu(run: Path) -> None:
    class Halves(torch.Tensor):
        rows: Any

        def __create_chunk_list__(self) -> list[Any]:
            return [types.SimpleNamespace(offsets=(row, 0), sizes=(2, 8)) for row in (0, 2)]

        def __get_tensor_shard__(self, index: Any) -> Any:
            return self.rows.chunk(2)[index.index]

    def sharded(rows: Any) -> Any:
        tensor = torch.Tensor._make_subclass(Halves, torch.zeros(4, 8))
        tensor.rows = rows
        return {"w": tensor}

    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, sharded(ramp(4, 8))).wait("disk")
        ckpt.restore(sharded(live := ramp(4, 8) * 0), step=1, rollback=True)
    assert torch.equal(live, ramp(4, 8))


def test_tensor_wrapper_subclass_on_the_gpu_round_trips(run: Path) -> None:
    from torch.testing._internal.two_tensor import TwoTensor

    def wrapped(factor: int) -> Any:
        tensor = TwoTensor(torch.zeros(8), torch.zeros(8))
        tensor.a, tensor.b = ramp(8) * factor, ramp(8) * -factor
        return tensor

    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"w": wrapped(1)}).wait("disk")
        ckpt.restore(live := {"w": wrapped(0)}, step=1, rollback=True)
    assert live["w"].b.is_cuda
    assert fingerprint([live["w"].a, live["w"].b]) == fingerprint([ramp(8), ramp(8) * -1])


# -- feeding the copies of an overlapped save ------------------------------------------------


@pytest.mark.parametrize("clips", [False, True])
@pytest.mark.usefixtures("unchecked")
def test_loop_overlaps_without_a_guard_and_publishes_no_changed_tensor(run, cuda, clips):
    model = torch.nn.Linear(256, 256, bias=False, device="cuda")
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    weights, is_copying = {}, []
    with tierkeep.Checkpointer(run, capture="overlap", keep_last=9) as ckpt:
        loop = iter(ckpt.loop({"model": model, "optimizer": optimizer}, 5))
        for _ in range(5):
            with cuda.busy():
                step = next(loop)  # It saves the step before.
                queued = [work.func.__name__ for one in cuda.streams for work in [*one.queue]]
                is_copying.append("_transfer" in queued)
                if clips:
                    model.weight.data[77, 123] += 1
                model.weight.grad = torch.ones_like(model.weight)
                optimizer.step()
            weights[step] = model.weight.detach().cpu()
            with contextlib.suppress(tierkeep.InvalidError):
                ckpt.wait_all()
        assert next(loop, None) is None
    assert is_copying == [False, True, *[not clips] * 3]
    assert [info.step for info in tierkeep.steps(run)] == [*range(1 + clips, 6)]
    for info in tierkeep.steps(run):
        assert torch.equal(tierkeep.load(run, info.step)["model"]["weight"], weights[info.step])


@pytest.mark.usefixtures("unchecked")
def test_loop_does_not_risk_a_kept_step_on_an_overlap(run, cuda):
    model = torch.nn.Linear(256, 256, bias=False, device="cuda")
    state = {"model": model, "optimizer": torch.optim.SGD(model.parameters())}
    with tierkeep.Checkpointer(run, capture="overlap", every=2, keep_every=2) as ckpt:
        loop = iter(ckpt.loop(state, 5))
        for _ in range(5):
            with cuda.busy():
                next(loop)
                model.weight.data[77, 123] += 1  # As an Embedding with `max_norm` does.
        assert next(loop, None) is None
    assert [info.step for info in tierkeep.steps(run)] == [2, 4, 5]


@pytest.mark.parametrize("then", ["nothing", "step", "new data"])
@pytest.mark.usefixtures("unchecked")
def test_background_save_queues_only_a_few_gpu_copies_at_a_time(
    run: Path, cuda: FakeCuda, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    monkeypatch.setattr(download, "_LATE_STAGE_BYTES", 8 * KIB)
    monkeypatch.setattr(download, "_QUEUED_STAGES", 4)
    queued, wait = [], download._wait
    monkeypatch.setattr(
        download, "_wait", lambda *args: (queued.append(len(args[1].stream.queue)), wait(*args))
    )
    with overlapping(run, weight := ramp(64 * KIB)) as (ckpt, optimizer), cuda.busy():
        ckpt.save(1, {"w": weight})
        if then == "step":
            optimizer.step()
        if then == "new data":
            weight.data = torch.zeros_like(weight)
    assert torch.equal(tierkeep.load(run)["w"], ramp(64 * KIB))
    assert len(queued) == 32 + 1  # The last wait is for the sums.
    assert then == "step" or max(queued) == 2 + 3 * 4  # Each copy has an event and a kernel.


def test_optimizer_may_be_captured_unless_a_copy_is_running(run, cuda, monkeypatch):
    with overlapping(run, weight := ramp(64 * KIB)) as (ckpt, optimizer):
        with cuda.busy():
            save = ckpt.save(1, {"w": weight})
            optimizer.step()  # Only its stream waits.
            assert any(work.func.__name__ == "_transfer" for work in cuda.streams[-1].queue)
            monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
            with pytest.raises(tierkeep.InvalidError, match="before the capture"):
                optimizer.step()
        save.wait("ram")
        optimizer.step()
        monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: False)


def test_a_storage_that_is_freed_before_its_copy_fails_the_save(
    run: Path, cuda: FakeCuda, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(download, "_LATE_STAGE_BYTES", 8 * KIB)
    monkeypatch.setattr(download, "_QUEUED_STAGES", 4)
    with overlapping(run, weight := ramp(64 * KIB)) as (ckpt, _):
        with cuda.busy():
            save = ckpt.save(1, {"w": weight})
            torch.cuda.synchronize()
            weight.untyped_storage().resize_(0)
        with pytest.raises(tierkeep.TierkeepError, match="before you free or offload"):
            save.wait("ram")
        ckpt.save(2, {"w": ramp(8)})


@pytest.mark.parametrize("change", ["nothing", "undone", "fused step", "through data"])
def test_second_save_stores_changes_that_torch_does_not_count(run, change):
    model = torch.nn.Linear(8, 8, bias=False, device="cuda")
    model.weight.grad = torch.ones_like(model.weight)
    state = {"bytes": ramp(3).byte(), "empty": ramp(0), "model": model, "strided": ramp(3, 5).t()}
    with tierkeep.Checkpointer(run, check_state=False) as ckpt:
        ckpt.save(1, state)
        if change == "fused step":
            torch.optim.AdamW(model.parameters(), fused=True).step()
        elif change == "through data":
            model.weight.data.add_(1)
        elif change == "undone":
            model.weight.detach().neg_().neg_()
        ckpt.save(1, state, metrics={"loss": 0.1})
    assert len(tierkeep.steps(run)) == 1 + (change not in ("nothing", "undone"))


def test_preparations_for_a_save_begin_after_the_queued_training(run: Path, cuda: FakeCuda) -> None:
    state = {"w": ramp(8)}
    done = []
    with tierkeep.Checkpointer(run, every="auto") as ckpt:
        ckpt.restore(state)
        cuda.current_stream().launch(lambda: done.append(time.sleep(0.1)))
        parts_of(ckpt).saver.begin_stall()
        assert done


def test_host_waits_for_its_device_only_where_the_ranks_plan(run: Path, cuda: FakeCuda) -> None:
    state = {"w": ramp(8)}
    with tierkeep.Checkpointer(run, every="auto") as ckpt:
        ckpt.restore(state)
        ckpt.save(1, state)
    done = []
    with tierkeep.Checkpointer(run, every="auto") as ckpt:
        ckpt.restore(state)
        cuda.current_stream().launch(lambda: done.append(time.sleep(0.1)))
        assert ckpt.step(2, state) is None and done
        step = 3
        while ckpt._session.handle.plans_at(step):
            ckpt.step(step, state)
            step += 1
        is_released = threading.Event()
        cuda.current_stream().launch(is_released.wait)
        assert ckpt.step(step, state) is None
        is_released.set()
