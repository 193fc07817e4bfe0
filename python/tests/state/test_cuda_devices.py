"""Several simulated devices with queued kernels: contexts, NCCL, stall, and wrong copies."""

from __future__ import annotations

import contextlib
import random

import pytest
import torch
import torch.distributed.checkpoint as dcp
from fake_cuda import simulated
from processes import ended, start
from same import fingerprint

import tierkeep
import tierkeep.torch
from tierkeep import _tierkeep
from tierkeep._restore import _upload
from tierkeep._state import _copy_check
from tierkeep._state.device import _cuda, _pinning

pytestmark = pytest.mark.tmpfs

captures = pytest.mark.parametrize("capture", ["now", "overlap"])
DTYPES = "float32 float64 float16 bfloat16 float8_e5m2 complex64 complex128 uint16 int64 int8"


def any_tensor(device):
    """Random bits, which include NaNs, in a random layout."""
    dtype = getattr(torch, random.choice(DTYPES.split()))
    shape = [random.choice([1, 2, 5, 33, 70]) for _ in range(random.randrange(3))]
    size = (2 * torch.Size(shape).numel() + 1) * dtype.itemsize
    flat = torch.randint(256, (size,), dtype=torch.uint8, device=device).view(dtype)
    tensor = random.choice([flat[1::2], flat[len(flat) // 2 + 1 :]]).view(shape)
    return random.choice([tensor, tensor.t()])


def change(tensor):
    storage = tensor.as_strided((tensor.untyped_storage().nbytes() // tensor.itemsize,), (1,), 0)
    storage.view(torch.uint8).add_(1)


@pytest.mark.slow
@pytest.mark.sample(1)
@captures
@pytest.mark.parametrize("fault", [None, "no pinning"])
def test_generated_state_resumes_and_touches_only_its_own_devices(
    run, monkeypatch, caplog, capture, fault
):
    monkeypatch.setattr(_pinning, "PIECE_BYTES", 16 << 10)
    monkeypatch.setattr(_upload, "_BUFFER_BYTES_MIN", 16 << 10)
    monkeypatch.setattr(_copy_check, "_FIRST_COPIES", 10**6)
    with simulated(4, fault) as cuda, tierkeep.Checkpointer(run, capture=capture) as ckpt:
        weights = [torch.randn(9000, device=n).requires_grad_() for n in (1, 3, 1)]
        for weight in weights:
            weight.grad = torch.ones_like(weight)
        others = [any_tensor(random.choice([1, 3])) for _ in range(24)]
        ckpt.restore(state := [*weights, *others])
        ckpt.guard(optimizer := torch.optim.SGD(weights))

        def train():
            for tensor in others:
                change(tensor)
            optimizer.step()

        for step in range(1, 6):
            train()
            expected = [tensor.clone() for tensor in state]
            with cuda.busy(), torch.autocast("cpu"):
                save = ckpt.save(step, state)
                train()
            save.wait("ram")
        for path in ({"read_only": True}, {"rollback": True}):
            train()
            ckpt.restore(state, step=5, **path)
            assert fingerprint(state) == fingerprint(expected)
    assert cuda.contexts == {1, 3}
    assert "could not check" not in caplog.text


def test_state_on_the_host_does_not_initialise_cuda(run):
    with simulated(2):
        for step in (1, 2):
            with tierkeep.Checkpointer(run) as ckpt:
                ckpt.restore(state := {"model": torch.nn.Linear(2, 2), "rng": tierkeep.Rng()})
                ckpt.save(step, state)
        assert not torch.cuda.is_initialized()


@pytest.mark.slow
def test_ranks_under_nccl_resume_without_set_device(run):
    script = """
        import sys, pytest, torch, torch.distributed as dist, tierkeep, tierkeep.torch
        from repository import TESTS
        sys.path.append(str(TESTS))
        from fake_cuda import simulated
        with simulated(2) as cuda:
            dist.init_process_group("nccl")
            rank, sums = dist.get_rank(), []
            for step in (1, 2):
                model = torch.nn.Linear(4, 4).to(f"cuda:{rank}")
                state = tierkeep.torch.training_state(model, torch.optim.SGD(model.parameters()))
                with tierkeep.Checkpointer(sys.argv[1]) as ckpt:
                    ckpt.restore(state)
                    ckpt.step(step, state)
                dist.all_reduce(total := model.weight.detach().sum())
                sums.append(total.item())
            assert sums[0] == sums[1] and cuda.contexts == {rank}
            if rank == 1:
                with pytest.raises(RuntimeError, match="Duplicate GPU"):
                    dist.broadcast_object_list([None])
    """
    for code, _, err in [ended(process) for process in start(2, script, run)]:
        assert code == 0, err


@pytest.mark.slow
@captures
@pytest.mark.parametrize("fault", [None, "no pinning"])
def test_stall_begins_after_the_kernels_that_a_save_waits_for(run, monkeypatch, capture, fault):
    order = []
    monkeypatch.setattr(_tierkeep.Handle, "will_save", lambda _: order.append("stall"))
    with simulated(2, fault) as cuda, tierkeep.Checkpointer(run, capture=capture) as ckpt:
        weight = torch.ones(1 << 16, device="cuda:1").requires_grad_()
        ckpt.guard(optimizer := torch.optim.SGD([weight]))
        for step in range(1, 6):
            order.clear()
            with cuda.busy():
                cuda.current_stream(1).launch(order.append, "kernel")
                save = ckpt.save(step, {"w": weight, "optim": optimizer})
                overlaps = capture == "overlap" and not fault and step > _cuda.CHECKED_SAVES
                assert order == (["stall"] if overlaps else ["kernel", "stall"])
            save.wait("ram")


@pytest.mark.slow
@captures
@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize("first_wrong", [1, 3])
def test_wrong_download_raises_and_is_no_checkpoint(run, capture, late, first_wrong):
    with simulated(2) as cuda, tierkeep.Checkpointer(run, capture=capture) as ckpt:
        state = [torch.ones(1 << 16, device=index) for index in (0, 1)]
        ckpt.guard(optimizer := torch.optim.SGD(state if late else state[:1]))
        for step in range(1, first_wrong):
            ckpt.save(step, state).wait("disk")
        cuda.fault = "lost download"
        state[1].add_(1)
        with pytest.raises(tierkeep.BugError, match=r"wrong copy from cuda:1.*doctor --devices"):
            for step in range(first_wrong, first_wrong + 3):
                with contextlib.suppress(tierkeep.UnavailableError, tierkeep.InvalidError):
                    ckpt.save(step, state).wait("ram")
        optimizer.step()
        ckpt.fence()
        assert all(info.step < first_wrong for info in ckpt.steps())
        cuda.fault = None
        ckpt.save(9, state)


@pytest.mark.parametrize("path", ["read_only", "rollback"])
def test_wrong_upload_raises(run, path):
    with simulated(2, "short upload"), tierkeep.Checkpointer(run) as ckpt:
        state = [torch.ones(999, device=index) for index in [0] * 20 + [1]]
        ckpt.save(1, state).wait("disk")
        state[-1].zero_()
        with pytest.raises(tierkeep.BugError, match="wrong copy to cuda:1"):
            ckpt.restore(state, step=1, **{path: True})


def test_restore_samples_few_small_copies_and_each_large_one(monkeypatch):
    monkeypatch.setattr(_copy_check, "_LARGE_BYTES", 4000)
    with simulated():
        small, large = torch.ones(1), torch.ones(1000)
        check, target = _copy_check.RestoreCheck([]), small.to("cuda")
        for _ in range(2000):
            check.add(target, small)
        assert _copy_check._FIRST_COPIES < len(check._targets) <= 16
        check.add(torch.zeros(1000, device="cuda"), large)
        with pytest.raises(tierkeep.BugError, match="wrong copy to cuda:0"):
            check.finish()


def test_ignored_wait_is_not_blamed_only_on_the_script(run):
    with simulated() as cuda, tierkeep.Checkpointer(run, capture="overlap") as ckpt:
        state = [torch.ones(1 << 16, device="cuda").requires_grad_()]
        state[0].grad = torch.ones_like(state[0])
        ckpt.guard(optimizer := torch.optim.SGD(state))
        for step in range(_cuda.CHECKED_SAVES):
            ckpt.save(step, state).wait("ram")
        cuda.fault = "ignored wait"
        with pytest.raises(tierkeep.InvalidError, match=r"(?s)fence\(\).*doctor --devices"):
            with cuda.busy():
                save = ckpt.save(9, state)
                optimizer.step()
            save.wait("ram")
        cuda.fault = None
        ckpt.save(10, state)


def test_later_saves_take_no_samples(run, monkeypatch):
    with simulated(), tierkeep.Checkpointer(run) as ckpt:
        for step in range(1, 6):
            ckpt.save(step, [torch.ones(step, device="cuda")]).wait("ram")
            if step == _cuda.CHECKED_SAVES:
                monkeypatch.delattr(_copy_check, "_from_devices")


@captures
def test_write_by_another_stream_is_no_wrong_copy(run, capture):
    with simulated() as cuda, tierkeep.Checkpointer(run, capture=capture) as ckpt:
        ckpt.save(1, state := [torch.ones(99, device="cuda")]).wait("ram")
        cuda.streams[-1].launch(state[0].data.add_, 1)  # Between the samples and the copy.
        ckpt.save(2, state)
    assert tierkeep.load(run)[0].tolist() == [2] * 99


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_tensors_tied_only_in_the_script_are_no_wrong_copy(run):
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"a": torch.full((99,), 1.0), "b": torch.full((99,), 2.0)})
    with simulated():
        tied = torch.zeros(99, device="cuda")
        dcp.load({"a": tied, "b": tied}, storage_reader=tierkeep.torch.StorageReader(run))
        assert tied.tolist() == [2] * 99


def test_full_device_saves_and_restores_without_samples(run, caplog):
    with simulated() as cuda, tierkeep.Checkpointer(run) as ckpt:
        state = [torch.ones(99, device="cuda")]
        cuda.fault = "full"
        ckpt.save(1, state).wait("disk")
        ckpt.restore([state[0].zero_()], read_only=True)
        assert state[0].tolist() == [1] * 99
    assert "could not check its copies on cuda:0: CUDA out of memory" in caplog.text
