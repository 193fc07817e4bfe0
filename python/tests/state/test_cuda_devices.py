"""Several simulated devices with queued kernels: contexts, NCCL, stall, and wrong copies."""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import random
import subprocess
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from fake_cuda import simulated
from processes import ended, start
from same import fingerprint

import tierkeep
import tierkeep.torch
from tierkeep import _device, _tierkeep
from tierkeep._device import verify
from tierkeep._device.cuda import driver, pinning
from tierkeep._restore import _upload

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
    monkeypatch.setattr(pinning, "PIECE_BYTES", 16 << 10)
    monkeypatch.setattr(_upload, "_BUFFER_BYTES_MIN", 16 << 10)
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
                overlaps = capture == "overlap" and not fault and step > _device.CHECKED_SAVES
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


@pytest.mark.parametrize("is_strided", [False, True])
@pytest.mark.parametrize("direction", ["from", "to"])
def test_one_wrong_bit_is_found(run, monkeypatch, direction, is_strided):
    def flip(tensor):
        tensor[77, 123:124].view(torch.int32).bitwise_xor_(1)

    with simulated() as cuda, tierkeep.Checkpointer(run) as ckpt:
        values = torch.randn(300, 200, device="cuda")
        state = [values.t() if is_strided else values]
        ckpt.save(1, state).wait("disk")
        with pytest.raises(tierkeep.BugError, match=f"wrong copy {direction} cuda:0"):
            if direction == "from":
                cuda.fault = "flipped bit"
                ckpt.save(2, state)
            else:
                finish = verify.UploadCheck.finish
                monkeypatch.setattr(
                    verify.UploadCheck, "finish", lambda check: (flip(values), finish(check))
                )
                ckpt.restore(state, read_only=True)
        cuda.fault = None
        ckpt.save(3, state)


def test_failed_upload_is_no_damage_of_the_checkpoint(run):
    with simulated() as cuda, tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state := [torch.ones(1 << 16, device="cuda")]).wait("disk")
        state[0].zero_()
        cuda.fault = "failing upload"
        with pytest.raises(tierkeep.UnavailableError, match=r"to their GPU.*error 700"):
            ckpt.restore(state, step=1, rollback=True)
        cuda.fault = None
        assert ckpt.restore(state).damaged == ()
        assert state[0].sum().item() == 1 << 16
        assert not cuda.driver._pinned


@pytest.mark.parametrize("fault", ["old driver", "wrong kernel"])
def test_kernels_that_fail_their_proof_are_replaced_by_those_of_torch(run, caplog, fault):
    with simulated(1, fault) as cuda, tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state := [torch.ones(9999, device="cuda")]).wait("disk")
        ckpt.restore([state[0].zero_()], read_only=True)
        assert state[0].sum().item() == 9999
        cuda.fault = "short upload"
        with pytest.raises(tierkeep.BugError, match="wrong copy to"):
            ckpt.restore([state[0].zero_()], read_only=True)
    assert caplog.text.count("cannot use its own kernels on cuda:0") == 1


def test_small_tensors_share_launches(run):
    with simulated() as cuda, tierkeep.Checkpointer(run) as ckpt:
        state = [torch.full((9,), float(index), device="cuda") for index in range(300)]
        ckpt.save(1, state).wait("disk")
        live, cuda.driver.launches = [torch.zeros_like(one) for one in state], 0
        ckpt.restore(live, read_only=True)
        assert fingerprint(live) == fingerprint(state)
        assert cuda.driver.launches == 2 + 2  # The copies, and the sums.


def test_shipped_kernels_are_those_of_their_source_and_compile_for_gpus(tmp_path):
    ptx = Path(driver.__file__).with_name("kernels.ptx")
    digest = hashlib.sha256(ptx.with_suffix(".cu").read_bytes()).hexdigest()
    assert ptx.read_text().splitlines()[0].endswith(digest), "run `make kernels`"
    if (triton := importlib.util.find_spec("triton")) is None:
        pytest.skip("needs the ptxas of Triton")
    ptxas = Path(triton.origin).with_name("backends") / "nvidia/bin/ptxas"
    subprocess.run([ptxas, "--gpu-name=sm_90", ptx, "-o", tmp_path / "cubin"], check=True)


def test_ignored_wait_is_not_blamed_only_on_the_script(run):
    with simulated() as cuda, tierkeep.Checkpointer(run, capture="overlap") as ckpt:
        state = [torch.ones(1 << 16, device="cuda").requires_grad_()]
        state[0].grad = torch.ones_like(state[0])
        ckpt.guard(optimizer := torch.optim.SGD(state))
        for step in range(_device.CHECKED_SAVES):
            ckpt.save(step, state).wait("ram")
        cuda.fault = "ignored wait"
        with pytest.raises(tierkeep.InvalidError, match=r"(?s)fence\(\).*doctor --devices"):
            with cuda.busy():
                save = ckpt.save(9, state)
                optimizer.step()
            save.wait("ram")
        cuda.fault = None
        ckpt.save(10, state)


def test_host_sums_only_the_first_saves(run, monkeypatch):
    with simulated(), tierkeep.Checkpointer(run) as ckpt:
        for step in range(1, 6):
            ckpt.save(step, [torch.ones(step, device="cuda")]).wait("ram")
            if step == _device.CHECKED_SAVES:
                monkeypatch.delattr(verify.SaveSums, "differing")


@captures
def test_write_by_another_stream_is_no_wrong_copy(run, capture):
    with simulated() as cuda, tierkeep.Checkpointer(run, capture=capture) as ckpt:
        ckpt.save(1, state := [torch.ones(99, device="cuda")]).wait("ram")
        cuda.streams[-1].launch(state[0].data.add_, 1)  # Between the sums and the copy.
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


@captures
def test_full_device_saves_and_restores_without_sums(run, caplog, capture):
    with simulated() as cuda, tierkeep.Checkpointer(run, capture=capture) as ckpt:
        state = [torch.ones(9999, device="cuda")]
        ckpt.guard(torch.optim.SGD(state))
        cuda.fault = "full"
        with cuda.busy():
            save = ckpt.save(1, state)
            state[0].zero_()  # No sum could show this write.
        save.wait("disk")
        ckpt.restore(state, read_only=True)
        assert state[0].tolist() == [1] * 9999
    assert "could not check its copies on cuda:0: CUDA out of memory" in caplog.text


def test_checkpoint_from_a_gpu_resumes_on_a_machine_without_one(run):
    def job(device):
        model = torch.nn.Linear(64, 64, device=device)
        optimizer = torch.optim.AdamW(model.parameters())
        return {"model": model, "optimizer": optimizer, "rng": tierkeep.Rng(), "made": None}

    with simulated(), tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state := job("cuda"))
        state["model"](torch.ones(64, device="cuda")).sum().backward()
        state["optimizer"].step()
        state["made"] = torch.ones(3, device="cuda")
        ckpt.save(1, state)
        expected = fingerprint([state[key] for key in ("model", "optimizer", "made")])
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state := job("cpu"))
    assert fingerprint([state[key] for key in ("model", "optimizer", "made")]) == expected
