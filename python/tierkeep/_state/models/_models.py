"""Keeps a description of each model of transformers, diffusers or PEFT in a state. Checkpoints
carry it for `tierkeep export` (core/FORMAT.md, "Models").

# Invariants

- The description is made during the restore. A save only checks that it is still current. The
  first one also compares the base of a PEFT model with its files, because a restore may change it.
- A model that cannot be described is saved as usual. Its export fails, with the reason.
- Nothing here keeps a model alive.
"""

from __future__ import annotations

import enum
import logging
import sys
import warnings
import weakref
from collections.abc import Iterator
from typing import Any

from tierkeep._state import _tree, _types
from tierkeep._state._paths import Keys
from tierkeep._state.models._compat import was_loaded
from tierkeep._state.models._kinds import (
    LIBRARIES,
    SOURCE,
    SOURCE_FILES,
    adapters_of,
    base_of,
    is_transformer,
    models_in,
    source_files_of,
    source_of,
)
from tierkeep._state.torch._trained import Trained, model_of
from tierkeep._tierkeep import join_path

logger = logging.getLogger("tierkeep")

# Deeper values of a config are not compared.
_DEPTH_MAX = 8


class Models:
    """The models of one state."""

    def __init__(self) -> None:
        self._found: dict[tuple[Keys, str], _Model] = {}

    def find(self, state: Any) -> None:
        """Looks for the models in `state`, and describes those that are new or have changed."""
        if not _types.torch_if_imported() or not any(name in sys.modules for name in LIBRARIES):
            return
        before, self._found = self._found, {}
        for keys, live in _tree.leaves(state, tensors=False):
            if not _types.is_module(module := model_of(live)):
                continue
            for inner, model in models_in(module):
                known = before.get((keys, inner))
                if known is None or known.model() is not model:
                    known = _Model(keys, inner, model, live)
                known.holder = weakref.ref(live)
                known.describe()
                self._found[keys, inner] = known

    def update(self, state: Any) -> bool:
        """Called at each save. Returns whether `records` has changed."""
        is_stale = not all(model.is_current(state) for model in self._found.values())
        if is_stale:
            self.find(state)
        changes = [model.note_training() | model.check_base() for model in self._found.values()]
        return is_stale or any(changes)

    def sources(self) -> dict[str, str]:
        """`source_of` each model that has one."""
        return {at: source for at, model in self._live() if (source := source_of(model))}

    def source_files(self) -> dict[str, dict[str, str]]:
        """`source_files_of` each model that has some."""
        return {at: files for at, model in self._live() if (files := source_files_of(model))}

    def restore_sources(self, saved: dict[str, str], files: dict[str, dict[str, str]]) -> None:
        """After a resume, the weights still descend from those of the first start."""
        for at, model in self._live():
            if at in saved:
                vars(base_of(model))[SOURCE] = saved[at]
            if at in files:
                vars(base_of(model))[SOURCE_FILES] = files[at]

    def _live(self) -> Iterator[tuple[str, Any]]:
        for (keys, inner), known in self._found.items():
            if (model := known.model()) is not None:
                yield f"{join_path(keys)}/{inner}", model

    def records(self) -> list[dict[str, Any]]:
        """The descriptions, as JSON values."""
        return [model.record for model in self._found.values()]


class _Model:
    """One model, and its description. Its `holder` is the value in the state."""

    def __init__(self, keys: Keys, inner: str, model: Any, holder: Any) -> None:
        self._keys, self._inner = keys, inner
        self.model, self.holder = weakref.ref(model), weakref.ref(holder)
        self.record: dict[str, Any] = {}
        self._settings: Any = None
        self._structure: Any = None
        self._layouts: list[dict[str, Any]] = []
        #: Parameters and batch norms that no adapter has, each with its layer and the path to
        #: the flag that is true while it is trained; and those that were trained at some save.
        self._outside: list[tuple[str, weakref.ref[Any], tuple[str, ...]]] = []
        self._trained: list[str] = []
        self._adapted_layer: weakref.ref[Any] | None = None
        self._is_base_checked = False

    def is_current(self, state: Any) -> bool:
        is_there = self.model() is not None and _tree.at(state, self._keys) is self.holder()
        return is_there and self._settings == self._live_settings()

    def _live_settings(self) -> Any:
        model, layer = self.model(), self._adapted_layer and self._adapted_layer()
        configs = [getattr(model, name, None) for name in ("config", "generation_config")]
        use = [getattr(layer, name, None) for name in ("merged_adapters", "active_adapters")]
        return _snapshot([configs[0], adapters_of(model), configs[1], use, source_of(model)])

    def note_training(self) -> bool:
        """Notes the training of tensors outside the adapters. Returns whether there is more."""
        new = {name for name, layer, path in self._outside if _attribute(layer(), path)}
        if new:
            self._trained += sorted(new.difference(self._trained))
            self._outside = [row for row in self._outside if row[0] not in new]
        return bool(new)

    def check_base(self) -> bool:
        """Notes if the adapters would name files with other weights. Returns whether they would."""
        if self._is_base_checked:
            return False
        self._is_base_checked, model, base = True, self.model(), self.record.get("base")
        if base is None or not adapters_of(model) or source_of(model):
            return False
        from tierkeep._state.models._base_files import first_difference  # It imports torch.

        try:
            if name := first_difference(base_of(model), adapters_of(model), base["is_merged"]):
                base["differs"] = name
        except Exception as error:  # The checkpoint does not need those files.
            logger.warning(
                "could not compare the base model with the files of %s (%s). If the script has "
                "changed its weights, export with --merge",
                *(base["name"], error),
            )
        return "differs" in base

    def describe(self) -> None:
        if self._settings == self._live_settings():
            return
        self._is_base_checked = False
        self.record = {"path": join_path(self._keys), "inner": self._inner}
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                self._describe(self.model())
        except Exception as error:  # The library's code may raise anything.
            self.record["error"] = f"{type(error).__name__}: {error}"
        self._settings = self._live_settings()

    def _describe(self, model: Any) -> None:
        from tierkeep._state.models import _libraries  # It imports torch.

        base, holder = base_of(model), self.holder()
        around = _libraries.sentence_files(model_of(holder), model) if self._inner else {}
        adapters = {n: _libraries.adapter_files(model, n) | around for n in adapters_of(model)}
        self.record.update(files=_libraries.model_files(base) | around, adapters=adapters)
        self.record["is_loaded"] = was_loaded(base)
        layer = next((part for part in model.modules() if "merged_adapters" in vars(part)), None)
        self._adapted_layer = None if layer is None else weakref.ref(layer)
        params = _libraries.plain_names(dict(model.named_parameters(remove_duplicate=False)))
        if is_transformer(base) and (adapters or isinstance(holder, Trained)):
            probes = _libraries.plain_names(holder.probes) if isinstance(holder, Trained) else {}
            self.record["base"] = {
                "name": source_of(model) or base.name_or_path,
                "revision": None
                if source_of(model)
                else getattr(base.config, "_commit_hash", None),
                "dtype": str(base.dtype).removeprefix("torch."),
                "probes": probes,
                "is_wrapped": base is not model,
                "is_merged": bool(getattr(layer, "merged_adapters", None)),
            }
        self.record["active"] = list(getattr(layer, "active_adapters", adapters))
        shapes = {name: param.shape for name, param in params.items()}
        structure = [shapes, _without_rates(self._live_settings()[:2])]
        if structure != self._structure:
            self._layouts, self._structure = _libraries.layouts(model), structure
        self.record.update(layouts=self._layouts, trained=self._trained)
        if adapters:
            self._watch(
                params, _libraries.plain_names(dict(model.named_modules())), model.modules()
            )

    def _watch(self, params: dict[str, Any], modules: dict[str, Any], layers: Any) -> None:
        saved = {name for layout in self._layouts for name in layout["shapes"]}
        ids = {id(params[name]) for name in saved & params.keys()}
        # A sharded parameter must have no weak reference (`_tensors.local`).
        places = {
            id(param): (layer, (key, "requires_grad"))
            for layer in layers
            for key, param in layer.named_parameters(recurse=False)
        }
        rows: list[tuple[str, Any, tuple[str, ...]]]
        rows = [(n, *places[id(param)]) for n, param in params.items() if id(param) not in ids]
        for name, module in modules.items():
            if vars(module).get("track_running_stats") and f"{name}.running_mean" not in saved:
                rows.append((f"{name}.running_mean", module, ("training",)))
        # PEFT uses a copy in place of an `original_module`.
        self._outside = [
            (name, weakref.ref(layer), path)
            for name, layer, path in rows
            if ".original_module." not in name
        ]


def _attribute(value: Any, path: tuple[str, ...]) -> Any:
    for name in path:
        value = getattr(value, name, None)
    return value


def _snapshot(value: Any, depth: int = 0) -> Any:
    """A copy of a config that can be compared with a later one."""
    if type(value) in _tree.SCALARS or isinstance(value, enum.Enum | type):
        return value
    if depth == _DEPTH_MAX:
        return None
    if isinstance(value, dict):
        if _tree.are_scalars(value.values()):
            return dict(value)
        return {key: _snapshot(item, depth + 1) for key, item in value.items()}
    if isinstance(value, list | tuple | set):
        return [_snapshot(item, depth + 1) for item in value]
    return _snapshot(vars(value), depth + 1) if hasattr(value, "__dict__") else repr(value)


def _without_rates(value: Any) -> Any:
    """A snapshot without the values that scripts change while they train."""
    if isinstance(value, dict):
        return {key: _without_rates(item) for key, item in value.items() if key != "use_cache"}
    if isinstance(value, list):
        return [_without_rates(item) for item in value]
    return None if isinstance(value, float) else value
