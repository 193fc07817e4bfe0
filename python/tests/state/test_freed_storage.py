"""A tensor whose storage is too small for it is an error that names it, not a crash."""

from __future__ import annotations

import ctypes
from pathlib import Path
from typing import Any

import pytest
import torch
from same import fingerprint
from test_restore import restore, save
from torch import nn
from versions import needs

import tierkeep
from tierkeep.torch import training_state

#: Views of 4096 floats. Each reaches the last byte of its storage.
VIEWS = {
    "whole": lambda flat: flat,
    "offset": lambda flat: flat[4000:],
    "strided": lambda flat: flat.view(64, 64)[:, 63],
    "expanded": lambda flat: flat[4095:].expand(8),
}
REFUSED = r"\bx: a tensor that needs 16384 bytes of storage, but its storage has"


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 16383])
@pytest.mark.parametrize("view", VIEWS)
def test_storage_freed_between_two_saves_is_refused(run: Path, view: str, size: int) -> None:
    flat = torch.ones(4096)
    state = {"x": VIEWS[view](flat)}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state)
        flat.untyped_storage().resize_(size)
        with pytest.raises(tierkeep.InvalidError, match=REFUSED):
            ckpt.save(2, state)
        flat.untyped_storage().resize_(16384)
        flat.fill_(3)
        ckpt.save(3, state)
    assert (tierkeep.load(run)["x"] == 3).all()


@needs("torch", "2.12", "_swap_data_ptr_")
def test_smaller_storage_at_the_same_address_is_refused(run: Path) -> None:
    memory = (ctypes.c_float * 4096)()
    x = torch.frombuffer(memory, dtype=torch.float32)
    smaller = torch.frombuffer(memory, dtype=torch.float32, count=8)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"x": x})
        # What an allocator may do by chance after `resize_(0)` and `resize_(32)`.
        x.untyped_storage()._swap_data_ptr_(torch.UntypedStorage(0))
        x.untyped_storage()._swap_data_ptr_(smaller.untyped_storage())
        assert x.data_ptr() == ctypes.addressof(memory)
        with pytest.raises(tierkeep.InvalidError, match=REFUSED):
            ckpt.save(2, {"x": x})


@pytest.mark.slow
@pytest.mark.parametrize("how", [{}, {"read_only": True}, {"include": ["*"]}])
@pytest.mark.parametrize("init_from", [False, True])
def test_restore_rejects_freed_storage_before_changing_anything(
    run: Path, how: dict[str, Any], init_from: bool
) -> None:
    source = run.with_name("base") if init_from else run
    save(source, {"first": torch.ones(2), "x": torch.ones(96)})
    state = {"first": torch.zeros(2), "x": VIEWS["offset"](torch.zeros(4096))}
    state["x"].untyped_storage().resize_(0)
    with (
        tierkeep.Checkpointer(run, init_from=source if init_from else None) as ckpt,
        pytest.raises(tierkeep.InvalidError, match=REFUSED),
    ):
        ckpt.restore(state, **how)
    assert not state["first"].any()


def test_freed_tensor_that_is_not_restored_is_not_read(run: Path) -> None:
    saved, model = nn.Linear(64, 64), nn.Linear(64, 64)
    save(run, {"model": saved})
    model.register_load_state_dict_post_hook(lambda *_: None)
    model.weight.untyped_storage().resize_(0)
    restore(run, {"model": model}, include=["model/bias"])
    assert fingerprint(model.bias) == fingerprint(saved.bias)


def test_freed_gradients_do_not_disturb_a_save(run: Path) -> None:
    model = nn.Linear(64, 64)
    optimizer = torch.optim.SGD(model.parameters())
    state = {"model": model, "optim": optimizer}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        model(torch.ones(64)).sum().backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
        model.weight.grad.untyped_storage().resize_(0)
        ckpt.save(1, state).wait("ram")


def test_freed_frozen_weights_are_not_hashed() -> None:
    model = nn.Linear(64, 64).requires_grad_(False)
    model.weight.untyped_storage().resize_(0)
    with pytest.raises(tierkeep.InvalidError, match="frozen tensor weight: its storage was freed"):
        training_state(model, trainable_only=True)
