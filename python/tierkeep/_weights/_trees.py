"""Opens the formats that hold a whole tree of tensors and values, each with its own library."""

from __future__ import annotations

import argparse
import collections
import importlib
import io
import json
import os
import pickle
import zipfile
from collections.abc import Collection, Sequence
from typing import Any

from tierkeep._restore._builder import Key, Part
from tierkeep._state import _jax, _jax_refs, _markers, _pickles, _types
from tierkeep._state._paths import Keys
from tierkeep._state._tree import is_tensor
from tierkeep._state.torch import _tensors
from tierkeep._tierkeep import join_path
from tierkeep._weights import _formats
from tierkeep._weights._files import Entry, Weights, copy_box, entry_of, name_of
from tierkeep.errors import CorruptError, InvalidError, TierkeepError, UnavailableError


def of_file(path: str, kind: str, allow_pickle: Collection[str]) -> Weights:
    """A file of `torch.save`, `numpy.savez` or `flax.serialization`."""
    try:
        if kind == _formats.TORCH:
            return of_tree(torch_load(path, allow_pickle))
        if kind == _formats.NUMPY:
            with _library("numpy", path).load(path) as arrays:
                return of_tree(dict(arrays))
        with open(path, "rb") as file:
            return of_tree(_library("flax.serialization", path).msgpack_restore(file.read()))
    except TierkeepError:
        raise
    except (RuntimeError, EOFError, ValueError, zipfile.BadZipFile) as error:
        raise CorruptError(f"{path} is a damaged file of {kind}: {error}") from error


def of_folder(path: str, tool: str, allow_pickle: Collection[str]) -> Weights:
    """One step of DCP or Orbax."""
    try:
        if tool == _formats.ORBAX:
            weights = of_tree(_orbax(path))
        else:
            home = _Dcp(path, allow_pickle)
            weights = of_tree(home.tree)
            weights.add(Weights(dict.fromkeys(home.tensors, home)), home.tensors)
    except TierkeepError:
        raise
    except (OSError, RuntimeError, EOFError, ValueError, pickle.UnpicklingError) as error:
        raise CorruptError(f"{tool} cannot read {path}: {error}") from error
    weights.path = path
    return weights


def of_tree(tree: Any) -> Weights:
    """The tensors of a tree in memory."""
    home, dicts = _Memory(), {}

    def marked(value: Any, keys: Keys) -> Any:
        if is_tensor(value):
            return home.add(join_path(keys), value)
        if isinstance(value, argparse.Namespace):
            return marked(vars(value), keys)
        if isinstance(value, dict):
            dicts[join_path(keys) if keys else ""] = value
            rows = {key: marked(item, (*keys, key)) for key, item in value.items()}
            return collections.Counter(rows) if type(value) is collections.Counter else rows
        if type(value) in (list, tuple):
            return type(value)(marked(item, (*keys, at)) for at, item in enumerate(value))
        return value

    tree = marked(tree, ())
    weights = Weights(dict.fromkeys(home.tensors, home))
    weights.tree, weights.dicts = tree, dicts
    return weights


class _Memory:
    """Tensors that are loaded or mapped already."""

    def __init__(self) -> None:
        self.tensors: dict[str, Entry] = {}
        self._values: dict[str, Any] = {}

    def add(self, name: str, value: Any) -> _markers.Tensor:
        value = _jax.key_data(value) if _jax.is_key(value) else _jax_refs.current(value)
        value = _types.library("numpy").asarray(value) if _jax.is_array(value) else value
        self._values[name], self.tensors[name] = value, entry_of(value)
        return _markers.Tensor(name, "torch" if hasattr(value, "detach") else "numpy", False)

    def check(self, name: str, nbytes: int) -> None:
        value = self._values[name]
        if getattr(value, "is_meta", False):
            raise InvalidError(f"{name} was saved on the meta device, so the file has no values")
        if hasattr(value, "full_tensor"):
            raise InvalidError(f"{name} is one rank's part of a DTensor: save it with dcp.save")

    def fill(self, rows: Sequence[tuple[Key, Any]], threads: int | None = None) -> None:
        for key, target in rows:
            self.check(name_of(key), 0)
            value = self._values[name_of(key)]
            copy_box(target, value.to_dense() if hasattr(value, "to_dense") else value, key)


def _library(name: str, path: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise UnavailableError(f"reading {path} needs {name}: install it ({error})") from error


# -- torch.save ------------------------------------------------------------------------------


def torch_load(path: str, allow_pickle: Collection[str], data: io.BytesIO | None = None) -> Any:
    """`torch.load(weights_only=True)` of `data`, or else of the file. It also accepts NumPy's
    values, parsed arguments and the types in `allow_pickle`.
    """
    torch = _library("torch", path)
    allowed: list[Any] = [argparse.Namespace]
    if (numpy := _types.library("numpy")) is not None:
        allowed += [numpy.ndarray, numpy.dtype, *{type(numpy.dtype(c)) for c in "?bBhHiIlLqQefd"}]
        for make in (numpy.float64().__reduce__()[0], numpy.empty(0).__reduce__()[0]):
            allowed += [make, (make, f"numpy.core.multiarray.{make.__name__}")]
    for name in allow_pickle:
        module, _, member = name.partition(":")
        allowed += filter(None, [getattr(_types.library(module), member, None)])
    # Leaving the context removes its entries, even those that the script has added itself.
    allowed = [one for one in allowed if one not in torch.serialization.get_safe_globals()]
    is_archive = data is None and zipfile.is_zipfile(path)
    # torch reads any path with this ending as safetensors.
    may_map = is_archive and not path.endswith(".safetensors")
    with torch.serialization.safe_globals(allowed):
        try:
            if may_map:
                return torch.load(path, map_location="cpu", weights_only=True, mmap=True)
            with data or open(path, "rb") as file:
                return torch.load(file, map_location="cpu", weights_only=True)
        except pickle.UnpicklingError as error:
            if "Unsupported operand" in str(error):
                why = "was saved with a pickle_protocol above 3"
            elif "not in the zipfile format" in str(error):
                why = "has the old format of torch.save, from before PyTorch 1.6"
            else:
                scan = torch.serialization.get_unsafe_globals_in_checkpoint
                names = [":".join(n.rsplit(".", 1)) for n in scan(path)] if is_archive else []
                raise InvalidError(
                    f"{path} holds more than tensors and plain values, which could run code. If "
                    f"you trust it, pass allow_pickle={sorted(names) or '[...]'}. If it has a "
                    "whole model, save its state_dict alone"
                ) from error
            raise InvalidError(
                f"{path} {why}, which torch.load(weights_only=True) does not read. If you trust "
                "it, convert it: torch.save(torch.load(old, weights_only=False), new)"
            ) from error


# -- torch.distributed.checkpoint ------------------------------------------------------------


#: What the file `.metadata` consists of. DCP's reader would unpickle any name in it.
_DCP_METADATA = frozenset({"torch.serialization:_get_layout"}).union(
    _pickles.names_in(
        "torch.distributed.checkpoint.metadata",
        "Metadata MetadataIndex StorageMeta BytesStorageMetadata ChunkStorageMetadata "
        "TensorStorageMetadata TensorProperties _MEM_FORMAT_ENCODING",
    ),
    _pickles.names_in(
        "torch.distributed.checkpoint.planner",
        "SavePlan WriteItem WriteItemType TensorWriteData BytesIOWriteData",
    ),
    _pickles.names_in("torch.distributed.checkpoint.filesystem", "_StorageInfo _StoragePrefix"),
    *(_pickles.names_in(module, "PosixPath") for module in ("pathlib", "pathlib._local")),
)


class _Dcp:
    """A step of DCP. It is the planner of DCP's reader, so each rank reads only its own chunks."""

    def __init__(self, path: str, allow_pickle: Collection[str]) -> None:
        self._path, self._allow_pickle = path, allow_pickle
        self._dcp = dcp = _library("torch.distributed.checkpoint", path)
        self._reader = dcp.FileSystemReader(path)
        with open(os.path.join(path, ".metadata"), "rb") as file:
            metadata = _pickles.unpickle(file.read(), _DCP_METADATA.union(allow_pickle))
        self._reader.set_up_storage_reader(metadata, False)
        self._check_sizes(metadata.storage_data.values())
        self.tensors: dict[str, Entry] = {}
        self._described: dict[str, tuple[str, Any]] = {}
        self._targets: dict[int, Any] = {}
        self._flat: dict[str, Any] = dict.fromkeys(metadata.state_dict_metadata)
        paths = {fqn: (metadata.planner_data or {}).get(fqn, (fqn,)) for fqn in self._flat}
        for fqn, described in metadata.state_dict_metadata.items():
            if isinstance(described, dcp.TensorStorageMetadata):
                name = join_path(paths[fqn])
                self.tensors[name] = _types.dtype_name(described.properties), (*described.size,)
                self._described[name] = fqn, described
                self._flat[fqn] = _markers.Tensor(name, "torch", False)
        values = {fqn: None for fqn, value in self._flat.items() if value is None}
        plan = dcp.default_planner.create_default_local_load_plan(values, metadata)
        self._reader.read_data(plan, self).wait()
        nested = _library("torch.distributed.checkpoint._nested_dict", path)
        self.tree = nested.unflatten_state_dict(self._flat, paths)

    def _check_sizes(self, places: Collection[Any]) -> None:
        ends = dict(sorted((one.relative_path, one.offset + one.length) for one in places))
        for name, end in ends.items():
            if os.path.getsize(os.path.join(self._path, name)) < end:
                raise ValueError(f"{name} is truncated")

    def check(self, name: str, nbytes: int) -> None:
        """Never raises, because opening has checked the files."""

    def fill(self, rows: Sequence[tuple[Key, Any]], threads: int | None = None) -> None:
        dcp, size, items = self._dcp, _types.library("torch").Size, []
        for key, target in rows:
            fqn, described = self._described[name_of(key)]
            offset = key.offset if isinstance(key, Part) else (0,) * len(target.shape)
            box = dcp.ChunkStorageMetadata(size(offset), size(target.shape))
            for item in dcp.planner_helpers.create_read_items_for_chunk_list(fqn, described, [box]):
                local = target.detach() if hasattr(target, "detach") else target
                self._targets[id(item)] = local[_tensors.box_index(item.dest_offsets, item.lengths)]
                items.append(item)
        try:
            self._reader.read_data(dcp.LoadPlan(items), self).wait()
        finally:
            self._targets.clear()

    def load_bytes(self, item: Any, data: io.BytesIO) -> None:
        fqn = item.dest_index.fqn
        self._flat[fqn] = torch_load(f"{fqn} in {self._path}", self._allow_pickle, data)

    def resolve_tensor(self, item: Any) -> Any:
        return _types.library("torch").as_tensor(self._targets[id(item)], device="cpu")

    def commit_tensor(self, item: Any, tensor: Any) -> None:
        """Does nothing, because the reader has filled the target itself."""


# -- Orbax -----------------------------------------------------------------------------------


def _orbax(path: str) -> Any:
    """A step or an item of Orbax, with its arrays in host memory."""
    ocp, jax = _library("orbax.checkpoint", path), _library("jax", path)
    if os.path.exists(os.path.join(path, "_METADATA")):
        handler, folder = ocp.PyTreeCheckpointHandler(), _library("etils.epath", path).Path(path)
        on_host = ocp.RestoreArgs(restore_type=_types.library("numpy").ndarray)
        how = jax.tree.map(
            lambda leaf: on_host if type(leaf) is ocp.metadata.ArrayMetadata else ocp.RestoreArgs(),
            handler.metadata(folder).tree,
        )
        return handler.restore(folder, args=ocp.args.PyTreeRestore(restore_args=how))
    items = {}
    for name in sorted(os.listdir(path)):
        if os.path.exists(os.path.join(path, name, "_METADATA")):
            items[name] = _orbax(os.path.join(path, name))
        elif os.path.isfile(text := os.path.join(path, name, "metadata")):
            with open(text, "rb") as file:
                items[name] = json.load(file)
    if not items:
        raise InvalidError(
            f"{path} has no tree that Orbax wrote. If tierkeep.orbax.Save wrote this step, read it "
            "with tierkeep.orbax.Restore"
        )
    return items["default"] if list(items) == ["default"] else items
