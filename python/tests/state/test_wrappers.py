"""Weights of a compiled, wrapped or smaller model go into the plain one, and the other way."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from same import fingerprint
from test_restore import restore, save
from torch import nn

import tierkeep
from tierkeep._state.torch import _wrappers


def layers() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4))


def plain(model: nn.Module) -> nn.Module:
    return model


def compiled(model: nn.Module) -> nn.Module:
    return torch.compile(model, backend="eager")  # type: ignore[return-value]


def compiled_inside(model: nn.Module) -> nn.Module:
    model[0] = compiled(model[0])  # type: ignore[operator,index]
    return model


class Parallel(nn.Module):
    """Names its parameters as DistributedDataParallel does."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.module = model


WRAPPERS = [plain, compiled, compiled_inside, Parallel, lambda m: Parallel(compiled(m))]


@pytest.mark.slow
@pytest.mark.sample(4)
@pytest.mark.parametrize("after", WRAPPERS)
@pytest.mark.parametrize("before", WRAPPERS)
def test_model_wrappers_may_differ_between_save_and_restore(
    run: Path, before: Callable[[nn.Module], nn.Module], after: Callable[[nn.Module], nn.Module]
) -> None:
    saved, live = layers(), layers()
    state = before(saved)
    save(run, {"model": state, "dict": state.state_dict()})
    model = after(live)
    restore(run, {"model": model, "dict": after(layers()).state_dict()})
    assert fingerprint([*live.parameters()]) == fingerprint([*saved.parameters()])


def test_wrapper_prefixes_are_kept_if_stripping_them_would_collide() -> None:
    rows = [("a._orig_mod.w", 1), ("a.w", 2)]
    assert _wrappers.aligned(rows, ["a.w", "b"]) == rows


def test_floats_are_cast_on_request(run: Path, caplog: pytest.LogCaptureFixture) -> None:
    saved = {"m": layers(), "w": torch.randn(5, 3).t(), "n": torch.ones(2, dtype=torch.int32)}
    save(run, saved)

    def live(dtype: torch.dtype) -> dict[str, Any]:
        full = torch.zeros(5, 3, dtype=dtype)
        return {"m": layers().to(dtype), "w": full.t(), "n": torch.zeros(2, dtype=torch.int32)}

    half = live(torch.bfloat16)
    with pytest.raises(tierkeep.MismatchError, match=r"m/0\.weight: saved as F32"):
        restore(run, half)
    restore(run, half, strict=False)
    for name, tensor in saved["m"].state_dict().items():  # type: ignore[union-attr]
        assert torch.equal(
            half["m"].state_dict()[name], tensor.to(half["m"].state_dict()[name].dtype)
        )
    assert torch.equal(half["w"], saved["w"].bfloat16())  # type: ignore[union-attr]
    (line,) = [line for line in caplog.messages if "cast" in line]
    assert "m/0.weight from F32 to BF16" in line
    wrong = live(torch.float32) | {"n": torch.zeros(2)}
    with pytest.raises(tierkeep.MismatchError, match="n: saved as I32"):
        restore(run, wrong, strict=False)


@pytest.mark.filterwarnings("ignore")  # torch moves these to a package of their own.
def test_quantization_aware_training_resumes(run):
    def made():
        model = torch.nn.Sequential(torch.nn.Linear(4, 3))
        model.qconfig = torch.ao.quantization.get_default_qat_qconfig()
        return torch.ao.quantization.prepare_qat(model)

    trained, new = made(), made()
    trained(torch.randn(8, 4))  # The observers get their shapes.
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"model": trained})
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"model": new})
    torch.testing.assert_close(new.state_dict(), trained.state_dict(), rtol=0, atol=0)


@pytest.mark.long
def test_compiled_optimizer_step_compiles_no_hook_of_tierkeep(run, recwarn):
    model, compiled = torch.nn.Linear(4, 1), []
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    update = torch.compile(lambda: optimizer.step(), backend="eager")
    with (
        torch._dynamo.convert_frame.register_bytecode_hook(lambda old, _: compiled.append(old)),
        tierkeep.Checkpointer(run, capture="overlap") as ckpt,
    ):
        ckpt.guard(optimizer)
        ckpt.restore(state := {"model": model, "optimizer": optimizer})
        for step in (1, 2):
            model(torch.ones(4)).backward()
            update()
            ckpt.step(step, state)
    assert compiled
    assert [code for code in compiled if code.co_filename.startswith(tierkeep.__path__[0])] == []
    assert [warning for warning in recwarn if "trace" in str(warning.message)] == []
