"""Checks that the base of a PEFT model has the weights of the files that its adapters will name.

Those files are what `from_pretrained` loads below an exported adapter. A script may have built the
model from their config alone, or loaded or merged other weights since.

# Invariants

- It reads a few rows of each tensor, and only files that are on this machine.
- A tensor that cannot be compared counts as equal: quantized, sharded, renamed or resized ones.
"""

from __future__ import annotations

import importlib
import json
from pathlib import Path
from typing import Any

import torch

from tierkeep._state import _types
from tierkeep._state.models._libraries import plain_names
from tierkeep._state.torch import _tensors

_FILE, _INDEX = "model.safetensors", "model.safetensors.index.json"
_FLOATS = (torch.float64, torch.float32, torch.float16, torch.bfloat16)
#: Values of PEFT's `init_lora_weights` that leave the base weights as they are.
_PLAIN_INITS = (True, False, "gaussian", "eva", "orthogonal")


def first_difference(base: Any, adapters: dict[str, Any], is_merged: bool) -> str | None:
    """The name of a frozen matrix of `base` that has other values in its files."""
    inits = (getattr(config, "init_lora_weights", True) for config in adapters.values())
    rewrites_layers = is_merged or any(init not in _PLAIN_INITS for init in inits)
    live = {
        name.replace(".base_layer.", "."): param
        for name, param in plain_names(dict(base.named_parameters())).items()
        if _is_comparable(param) and not (rewrites_layers and ".base_layer." in name)
    }
    safe_open = importlib.import_module("safetensors").safe_open
    for file in _files(base) if live else ():
        with safe_open(file, "pt") as stored:
            for key in stored.keys():  # noqa: SIM118 - it is not iterable
                param = live.get(key, live.get(f"{base.base_model_prefix}.{key}"))
                rows = stored.get_slice(key)
                if param is not None and list(param.shape) == rows.get_shape():
                    row = len(param) // 2
                    if _differs(param.detach()[row].cpu(), rows[row : row + 1][0]):
                        return str(key)
    return None


def _is_comparable(param: Any) -> bool:
    is_plain = type(param) in _types.plain_tensor_types() and param.dtype in _FLOATS
    is_frozen_matrix = is_plain and param.ndim == 2 and param.numel() and not param.requires_grad
    return bool(is_frozen_matrix and not param.is_meta and not _tensors.lacks_storage(param))


def _differs(live: Any, stored: Any) -> bool:
    """The script may have loaded the file in one type, and cast the model to another."""
    casts = (stored.to(dtype).to(live.dtype) for dtype in _FLOATS)
    return stored.dtype in _FLOATS and not any(map(live.equal, casts))


def _files(base: Any) -> list[Path]:
    folder, revision = Path(base.name_or_path), getattr(base.config, "_commit_hash", None)
    if base.name_or_path and not folder.is_dir():
        cached = importlib.import_module("huggingface_hub").try_to_load_from_cache
        config = cached(base.name_or_path, "config.json", revision=revision)
        folder = Path(config).parent if isinstance(config, str) else folder
    try:
        names = set(json.loads((folder / _INDEX).read_bytes())["weight_map"].values())
    except (OSError, ValueError, KeyError):
        names = {_FILE}
    files = (folder / name for name in sorted(names))
    return [file for file in files if base.name_or_path and file.is_file()]
