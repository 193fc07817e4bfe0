"""`export --state --format dcp`: a folder for `torch.distributed.checkpoint.load`."""

from __future__ import annotations

import dataclasses
import io
import warnings
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.filesystem import FileSystemWriter
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.checkpoint.state_dict_saver import save

from tierkeep._cli.export._stored import TaskCheckpoint, Unread
from tierkeep._state import _encoded, _markers, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state.torch import _wrappers
from tierkeep.errors import InvalidError
from tierkeep.torch._items import is_pickled

#: The entry of a torchtitan state that has the weights.
TORCHTITAN_MODEL = "model"


def write(stored: TaskCheckpoint, folder: Path, task: dict[str, Any]) -> None:
    """Writes the state with the names that `get_state_dict` uses."""
    planner = Planner(stored, task["keep_names"])
    state = planner.value(stored.tree, ())
    if not isinstance(state, dict):
        raise InvalidError("DCP needs a state that is a dict: export this one to a .pt file")
    is_for_torchtitan = stored.manager == "torchtitan" and task["details"]["is_default"]
    write_state(
        state, planner, folder, _WithPlainWeights if is_for_torchtitan else FileSystemWriter
    )


def write_state(
    state: dict[str, Any],
    planner: Planner,
    folder: Path,
    kind: type[FileSystemWriter] = FileSystemWriter,
) -> None:
    """Writes a state whose tensors come from `planner`."""
    # The writer keeps all tensors of one file in memory.
    writer = kind(folder, single_file_per_rank=False, sync_files=False, per_thread_copy_ahead=0)
    try:
        with warnings.catch_warnings():  # That there is no process group.
            warnings.simplefilter("ignore")
            save(state, storage_writer=writer, planner=planner)
    except CheckpointException as error:
        raise error.failures[0][0] from None


class _WithPlainWeights(FileSystemWriter):
    """Lists each weight a second time, under the name that torchtitan loads: without `model.`.

    Both names have the same bytes, and the same path in the state. So a program that loads the
    folder without naming its keys gets each weight once.
    """

    def finish(self, metadata: Any, results: Any) -> None:
        added = []
        for result in results[0]:
            full = result.index.fqn
            path = metadata.planner_data[full]
            described = metadata.state_dict_metadata[full]
            if path[0] != TORCHTITAN_MODEL or not isinstance(described, TensorStorageMetadata):
                continue
            plain = full.removeprefix(f"{TORCHTITAN_MODEL}.")
            if plain not in metadata.state_dict_metadata:
                metadata.state_dict_metadata[plain] = described
                metadata.planner_data[plain] = path
                index = dataclasses.replace(result.index, fqn=plain)
                added.append(dataclasses.replace(result, index=index))
        super().finish(metadata, [*results, added])


class Planner(DefaultSavePlanner):
    """Plans with tensors without data, and reads each when the writer asks for it."""

    def __init__(self, stored: TaskCheckpoint, keep_names: bool) -> None:
        super().__init__()
        self._stored, self._keep_names = stored, keep_names
        self._unread: dict[torch.Tensor, Unread] = {}

    def value(self, saved: Any, keys: Keys, is_item: bool = True) -> Any:
        """The value to give DCP. `is_item`: DCP stores it separately, and not inside a pickle."""
        if isinstance(saved, _markers.Tensor):
            unread = self._stored.make(saved, keys)()
            if not is_item or saved.lib == "numpy":
                return unread.read("numpy" if saved.lib == "numpy" else "torch")
            dtype = getattr(torch, _types.TORCH_DTYPES[unread.type_name])
            tensor = torch.empty(unread.shape, dtype=dtype, device="meta")
            self._unread[tensor] = unread
            return tensor
        if is_pickled(saved):
            return io.BytesIO(saved.fields["data"])
        if isinstance(saved, _markers.Object):
            state = self.value(saved.tree, keys, is_item)
            return state if self._keep_names else self._with_plain_names(state, keys)
        if isinstance(saved, _markers.NamedTuple | _markers.Dataclass):
            if _encoded.kind_of(saved) is _encoded.State:
                return self.value(saved.fields["state"], keys, is_item)
            saved = _markers.Mapping("dict", list(saved.fields.items()), None)
        is_item &= isinstance(saved, _markers.Mapping | list)
        return self._stored.make(
            saved, keys, below=lambda child, _, path: lambda: self.value(child, path, is_item)
        )()

    def _with_plain_names(self, state: Any, keys: Keys) -> Any:
        if not isinstance(state, dict) or not all(isinstance(name, str) for name in state):
            return state
        record = self._stored.record
        paths = record.params.get(place(keys)) if record else None
        if not paths or not {"state", "param_groups"} <= state.keys():
            return {name: state[full] for name, full in _plain(state).items()}
        names = self._in_module(paths)
        for group in state["param_groups"]:
            group["params"] = [names[number] for number in group["params"]]
        return {**state, "state": {names.get(key, key): v for key, v in state["state"].items()}}

    def _in_module(self, paths: list[str]) -> dict[int, str]:
        """The names of an optimizer's parameters, if one module has them all. Else their paths."""
        module, tree = paths[0].partition(".")[0], self._stored.tree
        for key in module.split("/"):
            tree = {str(k): v for k, v in (_markers.children(tree) or {}).items()}.get(key)
        own = _wrappers.plain(_plain(_markers.children(tree) or {}))
        names = {f"{module}.{short}": name for short, name in own.items()}
        return dict(enumerate([names[p] for p in paths] if names.keys() >= set(paths) else paths))

    def transform_object(self, write_item: Any, object: Any) -> Any:
        if isinstance(object, torch.Tensor):
            return self._unread[object].read("torch")
        if isinstance(object, io.BytesIO):
            return object
        return super().transform_object(write_item, object)


def _plain(state: dict[str, Any]) -> dict[str, str]:
    """Maps names without the wrappers of torch to the names in `state`."""
    names = _wrappers.as_in_torch(state)
    prefix = "module." if all(name.startswith("module.") for name in names) else ""
    return {name.removeprefix(prefix): full for name, full in names.items()}
