"""`export --merge`: builds the trained model in memory, lets PEFT merge its adapters, and saves it
with transformers. No code that a checkpoint names is imported, except classes of these two.
"""

from __future__ import annotations

import collections
import contextlib
import importlib
import json
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
import transformers

from tierkeep._base.settings import _versions
from tierkeep._cli.export._stored import TaskCheckpoint, Unread
from tierkeep._state import _markers, _types
from tierkeep._state.models._compat import no_init_weights
from tierkeep._state.models._libraries import kept_in_fp32, plain_names
from tierkeep._state.torch._base_hash import probe
from tierkeep._tierkeep import path_matches, split_path
from tierkeep.errors import InvalidError

_BY_HAND = (
    "Build the model as the script does, call restore(state, read_only=True), and then "
    "save_pretrained"
)


def write(stored: TaskCheckpoint, folder: Path, task: dict[str, Any]) -> None:
    """Writes the model, and the files of `--config`."""
    details, tree = task["details"], stored.tree
    _versions.check("export --merge", "transformers", *(["peft"] if details["adapters"] else []))
    transformers.logging.set_verbosity_error()  # `_fill` checks what it would warn of.
    keys = tuple(split_path(details["path"]))
    for key in keys:
        tree = (_markers.children(tree) or {})[key]
    model = base = _base_model(details)
    adapted = _with_adapters(base, details) if details["adapters"] else base
    saved, inner = stored.make(tree, keys)(), details["inner"]
    holder = adapted if details["base"]["is_wrapped"] else base
    _fill(holder, _below(saved, inner), _below(details["base"]["probes"], inner), details)
    if details["adapters"]:
        model = _merged(adapted, details)
    if details["dtype"]:
        _convert(model, getattr(torch, _types.TORCH_DTYPES[details["dtype"]]), details)
    if model.can_generate():  # `save_pretrained` refuses settings that `from_pretrained` accepts.
        model.generation_config = transformers.GenerationConfig()
    model.save_pretrained(folder, max_shard_size=details["shard_bytes_max"])
    for name, text in details["files"].items():
        path = folder / name
        is_inside = path.resolve().is_relative_to(folder.resolve())
        if is_inside and name.endswith(".json") and name != "config.json":
            path.parent.mkdir(exist_ok=True)
            path.write_text(text, "utf-8")
    for name, path in details["copied"]:
        if not (folder / name).exists() and not Path(task["to"], name).exists():
            (folder / name).parent.mkdir(exist_ok=True)
            shutil.copyfile(path, folder / name)


def _below(values: dict[str, Any], inner: str) -> dict[str, Any]:
    rows = plain_names(values).items()
    return {name.removeprefix(inner): value for name, value in rows if name.startswith(inner)}


def _base_model(details: dict[str, Any]) -> Any:
    base, settings = details["base"], json.loads(details["files"]["config.json"])
    [name] = settings["architectures"]
    cls: Any = getattr(transformers, name, None)
    if transformers.PreTrainedModel not in getattr(cls, "__mro__", ()):
        raise InvalidError(f"cannot merge: {name} is not a transformers class. {_BY_HAND}")
    if settings.pop("quantization_config", None):
        if not details["is_partial"]:
            raise InvalidError(f"cannot merge into quantized weights. {_BY_HAND}")
        print("warning: the job quantized the base model, so outputs will differ", file=sys.stderr)
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        # Other implementations are kernels, which transformers would download.
        json.dump({k: v for k, v in settings.items() if "_implementation" not in k}, file)
        file.flush()
        config = cls.config_class.from_json_file(file.name)
    dtype = getattr(torch, base["dtype"])
    if not details["is_partial"]:
        with no_init_weights():
            model = cls._from_config(config, dtype=dtype)
        model.tie_weights()
        return model
    source, revision = base["name"], base["revision"]
    if given := details["given_base"]:
        source, revision = given.removeprefix("hf://"), None
    advice = "The checkpoint lacks its frozen weights: give its folder or Hub name with --base"
    if not source:
        raise InvalidError(f"the base model was not loaded with from_pretrained. {advice}")
    try:
        return cls.from_pretrained(
            source, config=config, dtype=dtype, revision=revision, ignore_mismatched_sizes=True
        )
    except (OSError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise InvalidError(f"cannot load the base model {source} ({reason}). {advice}") from error


def _with_adapters(base: Any, details: dict[str, Any]) -> Any:
    peft, model = importlib.import_module("peft"), None
    for name, files in details["adapters"].items():
        settings = json.loads(files["adapter_config.json"])
        settings.update(base_model_name_or_path=None, megatron_config=None)
        if not details["is_partial"] and "init_lora_weights" in settings:
            settings["init_lora_weights"] = True  # Other methods read the weights.
        config = peft.PeftConfig.from_peft_type(**settings)
        if config.is_prompt_learning or config.is_adaption_prompt:
            raise InvalidError("a prompt cannot be merged into weights: export without --merge")
        if model is None:
            model = peft.get_peft_model(base, config, name)
        else:
            model.add_adapter(name, config)
    return model


def _fill(model: Any, saved: dict[str, Unread], probes: dict[str, int], details: Any) -> None:
    """Reads the saved tensors into `model`, and checks that its others are those of the job."""
    live = model.state_dict(keep_vars=True)
    # A quantized weight has more entries, as in `weight.absmax`.
    probes = {name: crc for name, crc in probes.items() if name.rpartition(".")[0] not in live}
    unfit = [n for n, tensor in saved.items() if n not in live or live[n].shape != tensor.shape]
    unfit += probes.keys() - live if details["is_partial"] else live.keys() - saved
    if unfit:
        raise InvalidError(f"cannot merge: {unfit[0]} does not fit the model's config. {_BY_HAND}")
    filled: dict[int, Any] = {}
    for name, unread in saved.items():
        if filled.setdefault(id(live[name]), unread.key) != unread.key:
            live[name] = _untie(model, name)
        live[name].data = unread.read("torch")
    unused = {"original_module", *details["adapters"].keys() - details["active"]}
    for name in sorted(probes.keys() - saved):
        if unused.isdisjoint(name.split(".")) and probe(live[name]) != probes[name]:
            raise InvalidError(
                f"cannot merge: the base model has other values for {name} than the job had. Give "
                f"the right one with --base. If the script creates this tensor: {_BY_HAND}"
            )


def _untie(model: Any, name: str) -> Any:
    parent, _, key = name.rpartition(".")
    own = torch.nn.Parameter(model.get_parameter(name).detach().clone(), requires_grad=False)
    setattr(model.get_submodule(parent), key, own)
    return own


def _tied(model: Any) -> list[str]:
    params = dict(model.named_parameters(remove_duplicate=False))
    counts = collections.Counter(map(id, params.values()))
    return [name for name, param in params.items() if counts[id(param)] > 1]


def _merged(adapted: Any, details: dict[str, Any]) -> Any:
    if details["base"]["is_merged"]:
        return adapted.unload()
    for name in _tied(adapted):
        if ".base_layer." in name:  # The merge must not change the other uses of the weight.
            _untie(adapted, name)
    adapted.base_model.set_adapter(details["active"])
    try:
        model = _merge_and_unload(adapted)
    except (ValueError, NotImplementedError, TypeError) as error:
        raise InvalidError(f"PEFT cannot merge the adapter ({error}): leave out --merge") from error
    if not getattr(model.config, "tie_word_embeddings", True):
        for name in _tied(model):
            _untie(model, name)
    return model


def _convert(model: Any, dtype: Any, details: dict[str, Any]) -> None:
    state = model.state_dict(keep_vars=True)
    kept = kept_in_fp32(model, state, dtype)
    for pattern in details["keep_dtype"]:
        paths = ((name, path) for name in state for path in (name, f"{details['path']}/{name}"))
        if not (names := [name for name, path in paths if path_matches(pattern, path)]):
            raise InvalidError(f"--keep-dtype: no tensor of the merged model matches {pattern!r}")
        kept += names
    spared = {id(state[name]) for name in kept}
    for tensor in state.values():
        if tensor.is_floating_point() and id(tensor) not in spared:
            tensor.data = tensor.data.to(dtype)


def _merge_and_unload(adapted: Any) -> Any:
    """The base model with the adapters merged into it. If that separates tied embeddings, older
    releases leave them tied in the config, and `from_pretrained` would drop one of the two.
    """
    model = adapted.merge_and_unload()
    with contextlib.suppress(AttributeError, NotImplementedError):  # It lacks one of them.
        inputs, outputs = model.get_input_embeddings(), model.get_output_embeddings()
        if inputs.weight.data_ptr() != outputs.weight.data_ptr():
            for config in (model.config, model.config.get_text_config()):
                if getattr(config, "tie_word_embeddings", False):
                    config.tie_word_embeddings = False
    return model
