"""Finds the files that a path or an `hf://` address names, and opens them."""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from tierkeep._base._advice import some
from tierkeep._state import _types
from tierkeep._state._script import split_record
from tierkeep._weights import _formats, _trees
from tierkeep._weights._files import Weights, _Safetensors
from tierkeep.errors import CheckpointNotFoundError, CorruptError, InvalidError, UnavailableError

#: The files of a model, in the order in which their libraries look for them.
_MODELS = (
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
    "diffusion_pytorch_model.safetensors.index.json",
    "diffusion_pytorch_model.safetensors",
    "diffusion_pytorch_model.bin.index.json",
    "diffusion_pytorch_model.bin",
)
_ADAPTERS = ("adapter_model.safetensors", "adapter_model.bin")
_GENERATION = "generation_config.json"
_CONFIGS = (_GENERATION, "config.json")
_ENDINGS = (".safetensors", ".pt", ".pth", ".bin", ".ckpt", ".tar", ".npz", ".msgpack")


def opened(
    path: str, allow_pickle: Collection[str] = (), agree: Callable[[str], str] = str
) -> Weights | None:
    """The weights at `path`; None if a tierkeep run is there, or nothing yet. `agree` gets this
    rank's choice among several steps, and returns that of all ranks.

    Raises:
        CheckpointNotFoundError: the file does not exist.
        CorruptError: the file is damaged, or holds no weights.
        InvalidError: the folder is ambiguous, or the file has more than tensors and plain values.
    """
    if os.path.isdir(os.path.join(path, "attempts")):
        return None
    if not os.path.isdir(path):
        is_file = os.path.lexists(path) or path.endswith(_ENDINGS)
        return _model(path, allow_pickle) if is_file else None
    tool = _formats.tool_of(path)
    if tool in (_formats.DCP, _formats.ORBAX):
        return _trees.of_folder(path, tool, allow_pickle)
    names = os.listdir(path)
    if (name := _main_file(path, names)) is not None:
        return _model(os.path.join(path, name), allow_pickle)
    if (found := newest(path, agree)) is not None and found != path:
        return opened(found, allow_pickle)
    for name in sorted(names):
        if name.endswith(_ENDINGS):
            return _model(os.path.join(path, name), allow_pickle)  # Raises, with the cause.
    return None


def newest(path: str, agree: Callable[[str], str]) -> str | None:
    """The checkpoint of another tool at `path`, or the newest one in this folder."""
    found = _formats.checkpoints(path)
    if len(found) <= 1:
        return found[0].path if found else None
    # A file such as `last.pt` may be newer than all numbered ones.
    if any(one.step is None for one in found) or found[-1].step == found[-2].step:
        raise _ambiguous(path, [os.path.basename(one.path) for one in reversed(found)])
    step = int(agree(f"{found[-1].step} 0").split()[0])
    for one in _formats.checkpoints(path):
        if one.step == step:
            return one.path
    raise CheckpointNotFoundError(f"another rank has chosen step {step}, which {path} lacks here")


def _main_file(folder: str, names: Collection[str]) -> str | None:
    """The file in a model's folder that its library would open."""
    if "model_index.json" in names:
        parts = sorted(name for name in names if "." not in name)
        raise InvalidError(
            f"{folder} is a diffusers pipeline: name the folder of one model ({', '.join(parts)})"
        )
    firsts = [next((n for n in known if n in names), None) for known in (_MODELS, _ADAPTERS)]
    found = [name for name in firsts if name is not None]
    found = found or sorted(name for name in names if re.search(r"\.index(\.\w+)?\.json$", name))
    if len(found) > 1:
        raise _ambiguous(folder, found)
    return found[0] if found else None


def _ambiguous(folder: str, names: list[str]) -> InvalidError:
    return InvalidError(f"{folder} has several candidates: {some(names, 10)}. Name one of them")


def _model(path: str, allow_pickle: Collection[str]) -> Weights:
    """Opens a file or an index, with the configuration beside it."""
    folder, name = os.path.split(path)
    if name.endswith(".json"):
        index, weights = _index(path), Weights({})
        files = {one: file(os.path.join(folder, one), allow_pickle) for one in {*index.values()}}
        for one in sorted(files):
            weights.add(files[one], files[one].tensors)
        for tensor, one in index.items():  # The index decides if several files have a tensor.
            if tensor not in files[one].tensors:
                raise CorruptError(f"{path} lists {tensor} in {one}, which does not have it")
            weights.add(files[one], [tensor])
    else:
        weights = file(path, allow_pickle)
    weights.path = path
    is_model = name in _MODELS or ".safetensors" in name
    weights.is_published = is_model and os.path.exists(os.path.join(folder, "config.json"))
    if name in _ADAPTERS:
        config = os.path.join(folder, "adapter_config.json")
        weights.adapter = read_json(config) if os.path.exists(config) else {}
    return weights


def file(path: str, allow_pickle: Collection[str]) -> Weights:
    """Opens one file, whatever its name is."""
    if not os.path.isfile(path):
        raise CheckpointNotFoundError(f"{path} does not exist, or is not a regular file")
    try:
        kind = _formats.of_file(path)
    except ValueError as error:
        raise CorruptError(f"{path} is {error}") from None
    if kind != _formats.SAFETENSORS:
        return _trees.of_file(path, kind, allow_pickle)
    home = _Safetensors(path)
    return Weights(dict.fromkeys(home.tensors, home))


def generation_files(weights: str) -> dict[str, str]:
    """The generation settings and the config beside a file of weights, by name. Empty if there are
    no such settings.
    """
    files = {}
    for name in _CONFIGS:
        # Only an export needs them, and `--config` can supply them there.
        with contextlib.suppress(OSError):
            files[name] = Path(weights).with_name(name).read_text("utf-8-sig", "replace")
    return files if _GENERATION in files else {}


def generation_files_of_run(tree: Any, names: Collection[str]) -> dict[str, str]:
    """The same for the model of a saved `tree` that has the tensors `names`. They include the files
    that this model had from its own source (`node-agent/src/export/generation.rs`).
    """
    record = split_record(tree)[1]
    for model in json.loads(record.models) if record else ():
        at, own = f"{model['path']}/{model['inner']}", model.get("files", {})
        if record and _GENERATION in own and any(name.startswith(at.lstrip("/")) for name in names):
            earlier = {} if model.get("is_loaded") else (record.source_files or {}).get(at, {})
            files = {f"source/{name}": text for name, text in earlier.items()}
            return files | {name: own[name] for name in _CONFIGS}
    return {}


def read_json(path: str) -> Any:
    """The content of a JSON file."""
    try:
        with open(path, "rb") as text:
            return json.load(text)
    except ValueError as error:
        raise CorruptError(f"{path} is not JSON: {error}") from error


def _index(path: str) -> dict[str, str]:
    """Maps the tensors of an index to their files."""
    try:
        index = {name: str(home) for name, home in read_json(path)["weight_map"].items()}
    except (TypeError, KeyError, AttributeError) as error:
        raise CorruptError(f"{path} is not an index of weight files: {error}") from error
    if any(os.path.basename(name) != name for name in index.values()):
        raise InvalidError(f"{path} names files outside its folder, which tierkeep does not read")
    return index


# -- the Hugging Face Hub --------------------------------------------------------------------


def from_hub(address: str, allow_pickle: Collection[str]) -> Weights:
    """The weights at `hf://ORGANIZATION/MODEL[@REVISION][/FOLDER or /FILE]`."""
    weights = _model(_downloaded(address), allow_pickle)
    weights.is_published |= os.path.basename(weights.path) in _MODELS
    return weights


def _downloaded(address: str) -> str:
    """Downloads one set of weights into the Hub library's cache, and returns its main file."""
    parts = re.fullmatch(
        r"hf://([\w.-]+(?:/[\w.-]+)?)(?:@(refs/pr/\d+|[^/]+))?(?:/(.+))?", address.rstrip("/")
    )
    if parts is None:
        raise InvalidError(f"{address!r} must be hf://ORGANIZATION/MODEL[@REVISION][/FOLDER]")
    if (hub := _types.library("huggingface_hub")) is None:
        raise UnavailableError(f"{address} needs another package: pip install huggingface_hub")
    repository, revision, inside = parts[1], parts[2], parts[3] or ""

    # After the Hub has failed to answer, only its cache is searched.
    failures: list[Exception] = []

    def fetch(name: str) -> str | None:
        try:
            return str(
                hub.hf_hub_download(
                    repository, name, revision=revision, local_files_only=bool(failures)
                )
            )
        except hub.errors.LocalEntryNotFoundError as error:
            # A mirror reports a missing file without the Hub's error code.
            status = getattr(getattr(error.__cause__, "response", None), "status_code", None)
            if status not in (403, 404):
                failures.append(error)
            return None
        except hub.errors.EntryNotFoundError:
            return None
        except (hub.errors.RepositoryNotFoundError, hub.errors.RevisionNotFoundError) as error:
            raise CheckpointNotFoundError(
                f"{address} was not found. If it is private or gated, set HF_TOKEN ({error})"
            ) from error
        except Exception as error:  # The errors of the library's HTTP client have no common type.
            raise UnavailableError(f"could not download {address}: {error}") from error

    is_file = inside.endswith((*_ENDINGS, ".json"))
    folder = os.path.dirname(inside) if is_file else inside
    for name in [os.path.basename(inside)] if is_file else _MODELS + _ADAPTERS:
        if (path := fetch(os.path.join(folder, name))) is not None:
            others = sorted({*_index(path).values()}) if name.endswith(".json") else []
            others.append("adapter_config.json" if name in _ADAPTERS else "config.json")
            lacking = [other for other in others if fetch(os.path.join(folder, other)) is None]
            if not failures or lacking in ([], ["config.json"]):
                if name in _MODELS and not name.startswith("diffusion"):
                    with contextlib.suppress(UnavailableError):  # See `generation_files`.
                        fetch(os.path.join(folder, _GENERATION))
                return path
            break
    if failures:
        raise UnavailableError(f"could not download {address}: {failures[0]}") from failures[0]
    raise CheckpointNotFoundError(
        f"no weights of {address} were found. If they are in a folder or have an unusual "
        f"name, add that: hf://{repository}/unet, hf://{repository}/weights.pth"
    )
