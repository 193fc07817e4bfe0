"""Plans the restore of a `torch.nn.Module`.

# Invariants

- Bytes go straight into the module's tensors only if its `load_state_dict` would do nothing but
  copy into them. Any other module gets one call of its `load_state_dict`.
- A module's own loader may resize, add and remove tensors. So these differences are errors only if
  they are still there after it has run.
"""

from __future__ import annotations

import functools
from collections.abc import Collection
from typing import Any

from tierkeep._restore import _arguments, _nested, _sharded_subclasses
from tierkeep._restore._builder import Make
from tierkeep._restore._context import Context
from tierkeep._restore._differences import NOT_LIVE, NOT_SAVED
from tierkeep._restore._loads import Load, Stage, is_same
from tierkeep._state import _encoded, _markers
from tierkeep._state._paths import Keys, place
from tierkeep._state._sharded import Pieces
from tierkeep._state._tree import is_tensor
from tierkeep._state._types import MISSING
from tierkeep._state.torch import _masks, _modules, _tensors, _wrappers
from tierkeep.errors import MismatchError

_NO_LOADER = (
    "differs from the saved value, and the module has no code that loads it. Create the module "
    "from the same base weights and settings as before"
)


class ModulePlan:
    """The plan for one module. The checkpoint may lack the `optional` names."""

    def __init__(
        self, context: Context, live: Any, keys: Keys, optional: Collection[str] = ()
    ) -> None:
        self._context, self._live, self._keys, self._optional = context, live, keys, optional
        self._current = _modules.module_state(live)
        self._code = _modules.custom_code(live)
        #: The argument of `load_state_dict`.
        self._makes: dict[str, Make] = {}
        #: The differences that the module's loader has to remove, by name.
        self._open: dict[str, str] = {}

    def match(self, tree: Any, included: bool) -> list[str]:
        """Plans the module. Returns the saved names, with the wrappers of the live module."""
        context, keys = self._context, self._keys
        if not isinstance(tree, _markers.Mapping):
            if included:
                what = f"saved as {_markers.kind(tree)}, a torch module in the state"
                context.differences.add(keys, what)
            return []
        self._add_masks(tree, included)
        current = self._current
        rows = _wrappers.aligned(context.builder.entries(tree, keys, current), current)
        saved = dict(rows)
        if not included:
            rows = [row for row in rows if context.include((*keys, row[0]))]
        if _modules.is_partitioned(self._live):
            rows = self._fill_partitions(rows)
        is_plain = self._code.is_plain and not any(map(_encoded.kind_of, saved.values()))
        if is_plain and not (self._code.saves and _modules.saves_copies(self._live, current)):
            self._fill(rows)
        else:
            self._call_loader(rows, included)
        for key in current if included else ():
            if key in saved or key in self._optional or context.exclude((*keys, key)):
                continue
            if context.differences.strict_both and self._makes and self._code.may_change(key):
                context.differences.lacks, self._open[key] = True, NOT_SAVED
            else:
                context.differences.only_in_state((*keys, key))
        return list(saved)

    def _add_masks(self, tree: _markers.Mapping, included: bool) -> None:
        """Training may have begun to prune the module."""
        context, keys = self._context, self._keys
        names = [key for key, _ in tree.entries if type(key) is str]
        if context.exclude or not included:
            names = [name for name in names if included or context.include((*keys, name))]
            names = [name for name in names if not context.exclude((*keys, name))]
        if _masks.add_saved(self._live, dict.fromkeys(names), context.undo):
            context.pruned.append(self._live)
            self._current = _modules.module_state(self._live)

    def _fill_partitions(self, rows: list[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
        """Plans the parameters of ZeRO 3, which no loader can take. Returns the other rows."""
        parts = {key: live for key, live in self._current.items() if isinstance(live, Pieces)}
        for key, value in rows:
            if key in parts:
                self._context.match(value, parts[key], (*self._keys, key), True)
        self._optional = {*self._optional, *(key for key, _ in rows if key in parts)}
        self._context.last.extend({vars(part)["refresh"] for part in parts.values()})
        return [row for row in rows if row[0] not in parts]

    def _fill(self, rows: list[tuple[Any, Any]]) -> None:
        context, current = self._context, self._current
        if not context.exclude and not self._code.saves:
            rows = context.copies.into_plain(rows, current)
        for key, value in rows:
            below = (*self._keys, key)
            if key in current and self._has_other_shape(key, value):
                context.differences.add(below, _NO_LOADER)
            elif key in current:
                self._makes[key] = context.match(value, current[key], below, True)
            elif not context.exclude(below):
                context.differences.only_in_checkpoint(below)
        context.last.append(self._check_filled)

    @functools.cached_property
    def _own(self) -> dict[str, Any]:
        return _modules.own_tensors(self._live)

    def _has_other_shape(self, key: str, saved: Any) -> bool:
        """Whether an entry that is no parameter or buffer was saved with another shape."""
        keys, live = (*self._keys, key), self._current[key]
        if not self._code.saves or key in self._own or self._context.exclude(keys):
            return False
        are_tensors = isinstance(saved, _markers.Tensor) and is_tensor(live)
        return are_tensors and self._context.builder.entry(saved, keys)[1] != live.shape

    def _check_filled(self) -> None:
        """Raises if an entry was filled that is no part of the module, but made for each save."""
        filled = {key: make() for key, make in self._makes.items()}
        if not self._code.saves:
            return
        now = _modules.module_state(self._live)
        for key, value in filled.items():
            if key not in self._own and not is_same(value, now.get(key)):
                what = f"{place((*self._keys, key))}: {_NO_LOADER}"
                raise MismatchError(what, [what])

    def _call_loader(self, rows: list[tuple[Any, Any]], included: bool) -> None:
        context, live, current = self._context, self._live, self._current
        with context.copies.reading_first():
            for key, value in rows:
                if (make := self._entry(key, value)) is not None:
                    self._makes[key] = make
        where, names = place(self._keys), frozenset(self._makes)
        strict = context.differences.strict and included and not self._optional
        strict &= context.differences.strict_both or names <= current.keys()

        if names:
            reload = functools.partial(self._put, strict=False)
            load = functools.partial(self._load, strict)
            context.loads.add(Load(where, live, Stage.MODULE, load, current, reload, names=names))

    def _entry(self, key: str, saved: Any) -> Make | None:
        """Plans one entry of the argument of `load_state_dict`."""
        context, keys = self._context, (*self._keys, key)
        builder, copies, differences = context.builder, context.copies, context.differences
        live = self._current.get(key, MISSING)
        if context.exclude(keys):
            return None if live is MISSING else lambda: live
        if live is MISSING:
            may_add = self._code.may_change(key)
            if may_add and differences.strict_both:
                self._open[key] = NOT_LIVE
            else:
                differences.only_in_checkpoint(keys)
            return builder.make(saved, keys) if may_add or not differences.strict else None
        is_dense = isinstance(saved, _markers.Tensor) and is_tensor(live)
        is_dense = is_dense and not _sharded_subclasses.applies(context, saved, live)
        if not is_dense or str(key).endswith("_extra_state") or _tensors.is_lazy(live):
            return _arguments.planned(context, saved, live, keys)
        shape, now = list(builder.entry(saved, keys)[1]), list(live.shape)
        # An check of a quantizer has one element until its first batch.
        is_kept = copies.keeps_misfits and now not in ([], [0], [1])
        if shape != now and self._code.may_change(key) and not is_kept:
            self._open[key] = f"saved with shape {shape}, in the state {now}"
            context.resized.add(id(self._own.get(key)))
        elif copies.replaces_empty(saved, live, keys):
            context.match(saved, live, keys, True)
        elif (facts := copies.fits(saved, live, keys)) is None:
            return lambda: live
        elif "sharded" in facts:
            return copies.sharded_like(saved, live, keys)
        return builder.make(saved, keys)

    def _put(self, state: dict[str, Any], strict: bool) -> None:
        def load(given: dict[str, Any]) -> None:
            _modules.load_module(self._live, given, self._current, strict, place(self._keys))

        _nested.load(self._context.loads, self._live, state, load)

    def _load(self, strict: bool) -> None:
        live, state = self._live, {key: make() for key, make in self._makes.items()}
        before = dict(live.named_parameters()) if self._code.loaders else {}
        self._put(state, strict)
        after = set(map(id, live.parameters()))
        for name, param in before.items():
            if id(param) not in after:
                self._context.replaced[id(param)] = place((*self._keys, name))
        now = _modules.module_state(live) if self._open else {}
        for key, what in self._open.items():
            if _shape(now, key) != _shape(state, key):
                raise ValueError(f"{key}: {what}")


def _shape(state: dict[str, Any], key: str) -> Any:
    return getattr(state[key], "shape", None) if key in state else MISSING
