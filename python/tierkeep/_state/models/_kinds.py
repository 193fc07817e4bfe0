"""Recognises the models of transformers, diffusers and PEFT, without importing these libraries."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any

from tierkeep._state._types import is_a
from tierkeep._state.torch import _wrappers

_TRANSFORMERS, _DIFFUSERS = "transformers.modeling_utils", "diffusers.models.modeling_utils"
LIBRARIES = (_TRANSFORMERS, _DIFFUSERS, "peft")
SOURCE = "_tierkeep_init_from"
SOURCE_FILES = "_tierkeep_source_files"


def is_transformer(model: Any) -> bool:
    """Whether `model` is a model of transformers."""
    return is_a(model, _TRANSFORMERS, "PreTrainedModel")


def adapters_of(model: Any) -> dict[str, Any]:
    """The configs of the model's PEFT adapters, by name."""
    is_peft = is_a(model, "peft.peft_model", "PeftModel")
    return dict(model.peft_config if is_peft else vars(model).get("peft_config", {}))


def models_in(module: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """The outermost models in `module`, with the prefix of their tensors' names."""
    if is_transformer(module) or is_a(module, _DIFFUSERS, "ModelMixin") or adapters_of(module):
        yield next(iter(_wrappers.as_in_torch([prefix]))), module
    else:
        for name, child in module.named_children():
            yield from models_in(child, f"{prefix}{name}.")


def base_of(model: Any) -> Any:
    """The model inside a `PeftModel`."""
    return model.get_base_model() if is_a(model, "peft.peft_model", "PeftModel") else model


def source_of(model: Any) -> str | None:
    """Where `init_from` took the base weights of `model` from. Its adapters fit only those."""
    source: str | None = vars(base_of(model)).get(SOURCE)
    return source


def source_files_of(model: Any) -> dict[str, str]:
    """The configs of that source by name, if it has generation settings."""
    files: dict[str, str] = vars(base_of(model)).get(SOURCE_FILES, {})
    return files


def note_source(module: Any, filled: Iterable[str], source: str, files: dict[str, str]) -> None:
    """Called after `init_from` has filled these tensors of `module`."""
    names = _wrappers.as_in_torch(list(filled))
    for prefix, model in models_in(module):
        own = [name for name in names if name.startswith(prefix)]
        # An adapter's file may have embeddings, but not the layers below the adapter.
        below = [n for n in own if ".base_layer." in n and not re.search("embed|lm_head", n)]
        if below if adapters_of(model) else own:
            vars(base_of(model))[SOURCE] = source.removeprefix("hf://")
            if files and is_transformer(base_of(model)):
                vars(base_of(model))[SOURCE_FILES] = files
