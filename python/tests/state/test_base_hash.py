"""`trainable_only` recognises its base on any hardware, and leaves it on the device."""

import hashlib
import json

import fake_cuda
import pytest
import torch
from torch import nn

import tierkeep
from tierkeep._device import sums
from tierkeep.torch import training_state


def state_of(model):
    return training_state(model, trainable_only=True)


def save(run, state):
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        ckpt.save(1, state)


def resumes(run, state):
    with tierkeep.Checkpointer(run) as ckpt:
        try:
            return ckpt.restore(state).step == 1
        except tierkeep.MismatchError as error:
            assert "load the same base model" in str(error)
            return False


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "dtype"), [((2048, 1024), torch.bfloat16), ((1 << 22, 1), torch.uint8)]
)
def test_start_does_not_copy_the_base_to_the_host(run, shape, dtype):
    with fake_cuda.simulated() as cuda:
        sums.of([torch.ones(1, device="cuda")])  # The kernels prove themselves once.
        cuda.copied = dict.fromkeys(cuda.copied, 0)
        base = nn.Parameter(torch.ones(shape, dtype=dtype, device="cuda"), requires_grad=False)
        model = nn.ParameterDict({"base": base, "lora": torch.ones(4, device="cuda")})
        save(run, state_of(model))
        assert resumes(run, state_of(model))
        assert 0 < cuda.copied["to host"] < base.nbytes / 20
        assert 0 < cuda.copied["to device"] < base.nbytes / 20
        base.data[-1] += 1
        assert not resumes(run, state_of(model))


class Linear4bit(nn.Module):
    """Has the entries of bitsandbytes with double quantization. `error` is that of the mean."""

    def __init__(self, seed=0, factor=1, error=0):
        super().__init__()
        blocks = factor * torch.randn(512, 64, generator=torch.Generator().manual_seed(seed))
        scales = blocks.abs().amax(1, keepdim=True)
        self.weight = nn.Parameter((blocks / scales * 7 + 8).byte(), requires_grad=False)
        mean = scales.mean() * (1 + error)
        rest = (scales - mean).view(2, 256)
        spreads = rest.abs().amax(1)
        settings = json.dumps({"nested_offset": mean.item()}).encode()
        self.entries = {
            "absmax": (rest / spreads[:, None] * 127 + 128).byte(),
            "nested_absmax": spreads,
            "quant_state.bitsandbytes__nf4": torch.tensor(list(settings), dtype=torch.uint8),
        }

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination.update({f"{prefix}weight.{key}": one for key, one in self.entries.items()})


def of_torchao(seed=0, factor=1, error=0):
    try:
        from torchao.quantization import to_nf4
    except ImportError:  # Older releases.
        from torchao.dtypes import to_nf4

    torch.manual_seed(seed)
    weight = to_nf4(factor * torch.randn(512, 64))
    weight.scaler_mean *= 1 + error
    return nn.ParameterDict({"weight": nn.Parameter(weight, requires_grad=False)})


@pytest.mark.slow
@pytest.mark.parametrize("build", [Linear4bit, of_torchao])
def test_quantized_base_may_differ_only_in_the_rounding_of_its_mean(run, build):
    save(run, state_of(build()))
    assert resumes(run, state_of(build(error=1e-6)))
    assert not resumes(run, state_of(build(seed=1)))
    assert not resumes(run, state_of(build(factor=2))), "its 4-bit values are the same"


def linear(seed=0):
    torch.manual_seed(seed)
    return nn.Linear(8, 8).requires_grad_(False)


def save_as_earlier_releases(run, model):
    digest = hashlib.sha256()
    for name, tensor in sorted(model.state_dict().items()):
        digest.update(f"{name} {tensor.dtype} {list(tensor.shape)}\n".encode())
        digest.update(tensor.numpy().tobytes())
    state = state_of(model)
    state["model_base"].state_dict = lambda: {"sha256": digest.hexdigest()}
    save(run, state)


@pytest.mark.parametrize("build", [linear, Linear4bit])
def test_hash_of_earlier_releases_is_still_checked(run, build, caplog):
    save_as_earlier_releases(run, build())
    assert resumes(run, state_of(build()))
    assert not resumes(run, state_of(build(seed=1)))
    assert "cannot check" not in caplog.text


def test_checkpoint_of_earlier_releases_resumes_after_a_cast(run, caplog):
    save_as_earlier_releases(run, linear())
    state = state_of(model := linear())
    model.bfloat16()
    assert resumes(run, state)
    assert "cannot check" in caplog.text
