"""Asks transformers, diffusers and PEFT what their `save_pretrained` would write for a live model.

Nothing here reads a weight, uses the network, or leaves the model changed. The results are stored
in checkpoints (core/FORMAT.md, "Models").
"""

from __future__ import annotations

import contextlib
import copy
import importlib
import json
import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from tierkeep._state._rng import GPU_KINDS, Rng
from tierkeep._state.models._compat import as_in_files, fp32_patterns, without_tied
from tierkeep._state.models._kinds import adapters_of, base_of, is_transformer, source_of
from tierkeep._state.models._trace import Json, ReadableIndices, Trace, sources
from tierkeep._state.torch import _modules, _wrappers


def class_of(model: Any) -> Any:
    """The model's class, without the subclass that FSDP2 creates."""
    classes = type(model).__mro__
    return next(cls for cls in classes if not cls.__module__.startswith("torch.distributed."))


def plain_names(tensors: dict[str, Any]) -> dict[str, Any]:
    """The same values, under names without the wrappers of torch."""
    return {name: tensors[full] for name, full in _wrappers.as_in_torch(tensors).items()}


def _tensors(model: Any) -> dict[str, Any]:
    if any(hasattr(part, "_flat_param") for part in model.modules()):
        raise NotImplementedError("FSDP1 has flattened its parameters")
    state = _modules.module_state(model)
    return plain_names({name: t for name, t in state.items() if isinstance(t, torch.Tensor)})


# -- configuration files ---------------------------------------------------------------------


def model_files(model: Any) -> dict[str, str]:
    """The text files of a model's folder, by name."""
    if not is_transformer(model):
        return {"config.json": model.to_json_string()} if hasattr(model, "to_json_string") else {}
    config, files = copy.deepcopy(model.config), {}
    config.architectures = [class_of(model).__name__]
    vars(config).pop("transformers_weights", None)  # It names a file of the base model.
    for custom in (model, config):
        if getattr(custom, "_auto_class", None):  # It was loaded with `trust_remote_code`.
            code = importlib.import_module("transformers.dynamic_module_utils")
            with tempfile.TemporaryDirectory() as folder:
                code.custom_object_save(object.__new__(class_of(custom)), folder, config=config)
                files.update(_read(folder))
    files["config.json"] = config.to_json_string()
    if model.can_generate() and getattr(model, "generation_config", None) is not None:
        generation = copy.copy(model.generation_config)
        generation.compile_config = None  # transformers does not load it.
        files["generation_config.json"] = generation.to_json_string()
    return files


def adapter_files(model: Any, name: str) -> dict[str, str]:
    """The text files of an adapter's folder, by name."""
    config, base = copy.copy(model.peft_config[name]), base_of(model)
    config.inference_mode = True
    config.base_model_name_or_path = (
        source_of(model) or config.base_model_name_or_path or vars(base).get("name_or_path") or None
    )
    cls = class_of(base)
    mapping = {"base_model_class": cls.__name__, "parent_library": cls.__module__}
    with tempfile.TemporaryDirectory() as folder:
        config.save_pretrained(folder, auto_mapping_dict=None if config.task_type else mapping)
        return _read(folder)


def sentence_files(outer: Any, model: Any) -> dict[str, str]:
    """The files for the pooling, normalization and prompts around `model`, if `outer` has it in a
    model of sentence-transformers that has no other weights.
    """
    for owner in outer.modules():
        packages = (cls.__module__.partition(".")[0] for cls in type(owner).__mro__)
        if isinstance(owner, torch.nn.Sequential) and "sentence_transformers" in packages:
            first, *rest = owner.children()
            if model in first.children() and not any(part.state_dict() for part in rest):
                return _sentence_files(owner, first)
    return {}


def _sentence_files(owner: Any, first: Any) -> dict[str, str]:
    def save_config(folder: str, **_: Any) -> None:
        # Newer releases store the length with the tokenizer, which a checkpoint does not have.
        config = {**first.get_config_dict(), "max_seq_length": first.max_seq_length}
        Path(folder, "sentence_bert_config.json").write_text(json.dumps(config), "utf-8")

    first.save = save_config  # Its own method writes the weights.
    try:
        with tempfile.TemporaryDirectory() as folder:
            owner.save(folder, create_model_card=False)
            return _read(folder)
    finally:
        del first.save


def _read(folder: str) -> dict[str, str]:
    files = filter(Path.is_file, Path(folder).rglob("*"))
    return {str(file.relative_to(folder)): file.read_text("utf-8") for file in files}


# -- tensors ---------------------------------------------------------------------------------


def layouts(model: Any) -> list[Json]:
    """The tensors of the model's folder, or of the folder of each of its adapters."""
    if adapters_of(model):
        state = _tensors(model)
        return [_adapter_layout(model, name, state) for name in model.peft_config]
    if is_transformer(model):
        return [_transformer_layout(model)]
    state, kept = _tensors(model), set(getattr(model, "_keep_in_fp32_modules", None) or ())
    fp32 = [name for name in state if kept.intersection(name.split("."))]
    spared = {"F16": fp32, "BF16": fp32}
    return [{"weights": "diffusion_pytorch_model", "shapes": _shapes(state), "fp32": spared}]


def _shapes(state: dict[str, Any]) -> dict[str, list[int]]:
    return {name: list(tensor.shape) for name, tensor in state.items()}


def _transformer_layout(live: Any) -> Json:
    quantizer = getattr(live, "hf_quantizer", None)
    own_state = getattr(quantizer, "get_state_dict_and_metadata", None)
    if own_state and not own_state.__qualname__.startswith("HfQuantizer."):
        raise NotImplementedError(f"{type(quantizer).__name__} has its own file format")
    model = live if quantizer else _from_config(live)
    state = _tensors(model)
    trace = Trace(state)
    omitted = sorted(state.keys() & set(getattr(model, "_keys_to_ignore_on_save", None) or ()))
    saved = {name: tensor for name, tensor in trace.inputs.items() if name not in omitted}
    untied = saved
    # If transformers does not know how the tensors are tied, the file needs all their names.
    with contextlib.suppress(AttributeError, RuntimeError):
        untied = without_tied(model, saved)
    tied = {name: tensor for name, tensor in saved.items() if name not in untied}
    with trace, ReadableIndices():
        outputs = [as_in_files(model, tensors) for tensors in (untied, tied) if tensors]
    entries = [entry for tensors in outputs for entry in trace.entries(tensors)]
    changed = {name for e in entries if not _is_unchanged(e, state) for name in sources(e["of"])}
    return {
        "weights": "model",
        "shapes": _shapes(state),
        "entries": [entry for entry in entries if sources(entry["of"]) & changed],
        "omitted": omitted,
        "tied": list(tied),
        "fp32": {
            "F16": kept_in_fp32(live, state, torch.half),
            "BF16": kept_in_fp32(live, state, torch.bfloat16),
        },
    }


def _is_unchanged(entry: Json, state: dict[str, Any]) -> bool:
    name = entry["name"]
    return bool(entry["of"] == {"tensor": name} and entry["shape"] == list(state[name].shape))


def _from_config(live: Any) -> Any:
    """The model that `from_pretrained` will build from the config, without data. The script may
    have replaced layers of the live one, or split it between ranks. Returns the live model if its
    constructor is not the library's, because that may do anything.
    """
    cls, numbers = class_of(live), Rng().state_dict()
    if not cls.__module__.startswith("transformers.models."):
        return live
    try:
        with torch.device("meta"):
            model = cls(copy.deepcopy(live.config))
    except Exception:  # The constructor needs more than a config.
        return live
    finally:
        Rng().load_state_dict({key: numbers[key] for key in numbers if key not in GPU_KINDS})
    # `add_pooling_layer=False` is not in the config.
    if getattr(live, "pooler", True) is None:
        model.pooler = None
    vars(model)["_weight_conversions"] = getattr(live, "_weight_conversions", None)
    return model


def kept_in_fp32(model: Any, state: dict[str, Any], dtype: Any) -> list[str]:
    """The tensors that `from_pretrained(dtype=dtype)` keeps in float32."""
    patterns = fp32_patterns(model, dtype)
    return [name for name in state if any(re.search(p.replace("*", ".*"), name) for p in patterns)]


def _adapter_layout(model: Any, name: str, state: dict[str, Any]) -> Json:
    peft, trace, config = sys.modules["peft"], Trace(state), model.peft_config[name]
    is_resized = _is_resized(base_of(model))
    prefix = "base_model.model." if base_of(model) is model else ""

    def entries(embeddings: bool | str) -> tuple[list[Json], set[str]]:
        # With the name of the base model, PEFT would ask the Hub. In training mode, it would run a
        # prompt encoder.
        with _changed(config, base_model_name_or_path=None, inference_mode=True), trace:
            saved = peft.get_peft_model_state_dict(
                model, dict(trace.inputs), name, save_embedding_layers=embeddings
            )
        found = trace.entries({prefix + key: tensor for key, tensor in saved.items()})
        return found, {source for entry in found for source in sources(entry["of"])}

    found, used = entries(is_resized or "auto")
    if any(key.startswith(f"prompt_encoder.{name}.") for key in state.keys() - used):
        raise NotImplementedError("PEFT computes the saved prompt with the adapter's encoder")
    return {
        "weights": "adapter_model",
        "adapter": name,
        "tensors": len(state),
        "shapes": _shapes({key: tensor for key, tensor in state.items() if key in used}),
        "entries": found,
        "optional": [] if is_resized else sorted(used - entries(False)[1]),
    }


def _is_resized(base: Any) -> bool:
    """Whether the vocabulary differs from that of the files that `base` was loaded from."""
    if not is_transformer(base) or not base.name_or_path:
        return False
    try:
        loaded = type(base.config).from_pretrained(base.name_or_path, local_files_only=True)
        return bool(loaded.get_text_config().vocab_size != base.config.get_text_config().vocab_size)
    except (OSError, ValueError, AttributeError):
        return False


@contextlib.contextmanager
def _changed(config: Any, **values: Any) -> Iterator[None]:
    before = {name: getattr(config, name) for name in values}
    vars(config).update(values)
    try:
        yield
    finally:
        vars(config).update(before)
