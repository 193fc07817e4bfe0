"""The differences between the supported releases of DeepSpeed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from deepspeed.runtime import engine as engine_module
from deepspeed.utils import zero_to_fp32

from tierkeep._versions import expect_names


def committed_tag(info: Any) -> str:
    """The tag in the argument of `CheckpointEngine.commit`. Older releases pass only the tag."""
    return str(getattr(info, "tag", info))


class _Torch:
    """The module `torch`, with another `load`."""

    def __init__(self, read: Callable[[str], Any]) -> None:
        self._read = read

    def load(self, path: str, **_: Any) -> Any:
        return self._read(path)

    def __getattr__(self, name: str) -> Any:
        return getattr(torch, name)


def read_with(engine: Any, read: Callable[[str], Any]) -> None:
    """Makes `engine` call `read` for the files that it would read with `zero_to_fp32`.

    To load ZeRO 3 without the optimizer's states, releases before 0.20 join the weights with that
    module. It calls `torch.load` on each file, and never asks the checkpoint engine.
    """
    if not hasattr(engine_module, "get_fp32_state_dict_from_zero_checkpoint"):
        return
    effect = "loading ZeRO 3 without the optimizer's states may fail"
    expect_names("deepspeed", engine, "_load_checkpoint", effect=effect)
    expect_names("deepspeed", zero_to_fp32, "torch", effect=effect)

    def load_checkpoint(*arguments: Any, **options: Any) -> Any:
        zero_to_fp32.torch = _Torch(read)
        try:
            return type(engine)._load_checkpoint(engine, *arguments, **options)
        finally:
            zero_to_fp32.torch = torch

    engine._load_checkpoint = load_checkpoint
