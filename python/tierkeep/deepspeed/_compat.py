"""The private names of DeepSpeed that tierkeep uses, and the differences between its releases."""

from __future__ import annotations

import re
import types
from collections.abc import Callable
from typing import Any

import torch
from deepspeed.runtime import engine as engine_module
from deepspeed.utils import zero_to_fp32

from tierkeep._base.settings._versions import expect_names, require_names
from tierkeep._job.patches import replaced

#: Only some ZeRO optimizers have the first name. The others are torch's.
_UNCHECKED = ("_param_slice_mappings", "_metadata", "_make_wrapper_subclass")


def check_engine(engine: Any) -> None:
    """Raises if DeepSpeed lacks a name without which no save or resume works."""
    require_names("deepspeed", engine, "checkpoint_engine")
    effect = "a resume on another number of ranks will fail"
    expect_names("deepspeed", engine, "_get_ckpt_name", "_get_zero_param_shapes", effect=effect)


def check_hosted_engine(engine: Any) -> None:
    """The same for the engine of a Trainer or an Accelerator."""
    check_engine(engine)
    require_names("deepspeed", engine, "_save_checkpoint", "_save_zero_checkpoint")
    effect = "saves may be larger, or fail"
    expect_names("deepspeed", engine, "module_state_dict", "_copy_recovery_script", effect=effect)


def write_without_model(engine: Any, tag: str, save: Callable[[Any, str], None]) -> None:
    """Calls `save` with the content and the path of each of this rank's files."""
    with replaced(
        engine,
        checkpoint_engine=types.SimpleNamespace(save=save),
        module_state_dict=lambda **_: {},
        _copy_recovery_script=lambda _: None,
    ):
        engine._save_checkpoint("tierkeep", tag, exclude_frozen_parameters=True)
        if engine.save_zero_checkpoint:
            engine._save_zero_checkpoint("tierkeep", tag)


def param_shapes(engine: Any) -> Any:
    """The shapes of the parameters in each of ZeRO's groups, by name."""
    return engine._get_zero_param_shapes()


def slice_mappings(optimizer: Any) -> Any:
    """Where the parameters lie in this rank's partition, in ZeRO 1 and 2."""
    return optimizer._param_slice_mappings


def model_parallel_part(engine: Any) -> str:
    """The part of a file's name that says which part of the model the file has: `mp_rank_00`."""
    [part] = re.findall(r"mp_rank_\d+", engine._get_ckpt_name("", ""))
    return str(part)


def versions_of(state_dict: Any) -> Any:
    """The versions of the modules, which torch attaches to their `state_dict()`, or None."""
    return getattr(state_dict, "_metadata", None)


def attach_versions(state_dict: Any, versions: Any) -> None:
    state_dict._metadata = versions


def tensor_without_storage(cls: Any, shape: Any, **options: Any) -> Any:
    """An instance of `cls`, which is a subclass of `torch.Tensor`."""
    return cls._make_wrapper_subclass(cls, shape, **options)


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
