"""`init_from`: fills the state of a run without checkpoints with weights from another
run, or from the files of another tool.

The source is only read: no attempt, no lock, no repair. Everything is planned first, and every
difference is reported before a byte changes. Only a module's own loader can fail later, and then
the restore is undone.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from typing import Any

from tierkeep._base import _advice
from tierkeep._base._advice import some
from tierkeep._base._notes import add_note
from tierkeep._base.settings._address import is_url
from tierkeep._restore import _rename
from tierkeep._restore._builder import Make, Source
from tierkeep._restore._context import Job
from tierkeep._restore._modules import ModulePlan
from tierkeep._restore._plan import Plan, RestoreOptions
from tierkeep._restore._request import Request
from tierkeep._state import _encoded, _jax, _jax_refs, _markers, _nnx, _tree, _types
from tierkeep._state._paths import Exclude, Include, Keys
from tierkeep._state._script import split_record
from tierkeep._state._tree import is_tensor
from tierkeep._state.models._kinds import note_source
from tierkeep._state.torch import _modules, _tensors
from tierkeep._state.torch._trained import Trained, model_of
from tierkeep._tierkeep import Found, Reader, join_path
from tierkeep._weights import _libraries, _live, _matching, _sources
from tierkeep._weights._files import Weights, entry_of
from tierkeep._weights._module_plans import LoaderPlan, has_own_loader, unloaded_frozen
from tierkeep._weights._new_parts import new_tensors
from tierkeep._weights._shards import Shards
from tierkeep._weights._view import View
from tierkeep.errors import MismatchError, TierkeepError

logger = logging.getLogger("tierkeep")


@dataclasses.dataclass(slots=True)
class Origin:
    """The source of a run's first weights, and the rank that needs them."""

    path: str
    ram_dir: str | None
    #: The ranks that save in this job, and the rank whose shard this rank restores.
    savers: list[int]
    shard_rank: int
    #: Gets the checkpoint that this rank has chosen, and returns the one that all ranks take.
    agree: Callable[[str], str]
    #: The settings of this run's bucket. They also apply to a source in a bucket.
    storage_options: Mapping[str, str] | None = None

    def fill(
        self, state: Any, request: Request, allow_pickle: set[str], threads: int | None
    ) -> tuple[Any, str]:
        """Fills `state`. Returns it, or a new one if it is immutable, and a sentence that says what
        was taken.
        """
        filling, where = None, self.path
        try:
            source, where = self._source(allow_pickle)
            options = RestoreOptions(
                None, Include(request.include), False, self.savers, allow_pickle
            )
            filling = _Filling(source, state, request, options._replace(grow=request.grow), where)
            filled = filling.run(threads)
            for keys, live in _live.modules(state).items():
                names = [at[-1] for at in filling.filled() if at[:-1] == keys]
                if not isinstance(live, Trained):
                    note_source(live, names, self.path, filling.generation_files(keys))
            return filled, filling.summary()
        except TierkeepError as error:
            add_note(error, f"(init_from={self.path!r})")
            if isinstance(error, MismatchError) and filling and filling.copies.misfits:
                add_note(error, _not_strict("{} keeps the script's values of another shape"))
            raise

    def _source(self, allow_pickle: set[str]) -> tuple[Source, str]:
        """The source, and a description of it for people."""
        if (path := self.path).startswith("hf://"):
            return _sources.from_hub(path, allow_pickle), path
        weights = None if is_url(path) else _sources.opened(path, allow_pickle, self.agree)
        if weights is not None:
            return weights, weights.path
        shards, where = self._choose()
        return (shards[0][1] if len(shards) == 1 else Shards(shards)), where

    def _choose(self) -> tuple[list[tuple[int, Found]], str]:
        """The shards to read, and a description of their checkpoint for people."""
        options = dict(self.storage_options or {}) if is_url(self.path) else {}
        reader = Reader(self.path, self.ram_dir, options)
        found = reader.choose()[0][0][1]
        mine = f"{found.step} {found.attempt}"
        # The other run may save newer checkpoints meanwhile, so all ranks take the one that the
        # first rank to decide has chosen.
        step, attempt = map(int, self.agree(mine).split())
        shards, _ = reader.choose(step, attempt)
        where = f"{self.path}, step {step} of attempt {attempt}"
        if [rank for rank, _ in shards] == self.savers:
            shards, _ = reader.choose(step, attempt, [self.shard_rank])
        return shards, where


class _Filling:
    """One `init_from`: its plan, and which weights the plan leaves out."""

    def __init__(
        self, source: Source, state: Any, request: Request, options: RestoreOptions, where: str
    ) -> None:
        self._source, self._state, self._request, self._where = source, state, request, where
        self._view = View(source)
        self._plan = Plan(self._view, options, Job())
        self._context, self.copies = self._plan.context, self._plan.context.copies
        self.copies.state = state
        self.copies.keeps_misfits = request.strict is False
        self.copies.may_cast = request.cast or request.partial_init or request.strict is False
        self._is_strict = bool(request.strict) and not request.partial_init
        # Not the plan's patterns, which must match something in the source.
        self._include, self._exclude = Include(options.include.patterns), Exclude(request.exclude)
        self._weights = _live.weights(state)
        self._context.builder.has_shortcut = False
        self._matched = self._context.builder.matched
        #: The paths that the source need not have, and whether a warning lists them even so.
        self._optional: dict[Keys, bool] = {}
        #: The paths that a module's own loader fills.
        self._by_loader: set[Keys] = set()
        self._missing: list[str] = []
        self._unused: list[str] = []
        self._frozen: list[str] = []
        #: Whether the source has a part of a model that is saved with `trainable_only`.
        self._has_base = False

    def run(self, threads: int | None) -> Any:
        """Plans, checks and reads. Returns the state."""
        request, copies, source = self._request, self.copies, self._source
        paths = _paths(source, request.rename)
        groups, modules = _matching.grouped(paths), _live.modules(self._state)
        modules = {keys: one for keys, one in modules.items() if model_of(one).state_dict()}
        wanted = list(filter(self._has_wanted, modules)) if isinstance(source, Weights) else []
        if len(wanted) > 1 and list(groups) == [""]:  # A bare state dict is for the one it fits.
            wanted = [
                at for at in wanted if model_of(modules[at]).state_dict().keys() == {*groups[""]}
            ]
        # With `include`, another run fills all that matches, also optimizers and values.
        is_restore = request.include is not None and isinstance(source, Found)
        for keys, live in modules.items():
            path = join_path(keys) if keys else ""
            found = _matching.for_module(self._view, groups, model_of(live), path, wanted == [keys])
            if isinstance(live, Trained):
                self._check_base(keys, live, found)
            if not is_restore:
                self._plan_module(keys, model_of(live), found)
        if is_restore:
            tree = _rename.renamed(split_record(_saved_at(source, ()))[0], request.rename)
            make = self._context.match(tree, self._state, (), False)
        else:
            make = self._plan_tensors(paths, isinstance(source, Weights) and not modules)
        self._plan.check()
        self._check(paths)
        self._view.check({key: one[0] for key, one in copies.on_device.items()} | copies.targets)
        self._plan.fill(threads)
        try:
            state = self._plan.finish(make)
        except MismatchError as error:
            raise error.__cause__ if isinstance(error.__cause__, MismatchError) else error from None
        self._warn()
        return state

    def filled(self) -> set[Keys]:
        """The paths of the tensors that were taken."""
        return ({*self.copies.fitting} | self._by_loader) - {*self.copies.misfits}

    def summary(self) -> str:
        """A sentence that says what was taken."""
        count, total = len(self.filled() & self._weights.keys()), len(self._weights)
        return f"{count} of the state's {total} tensors were taken from {self._where}"

    def _is_wanted(self, keys: Keys) -> bool:
        return self._include.covers(keys) and not self._exclude.covers(keys)

    def _has_wanted(self, module: Keys) -> bool:
        inside = (keys for keys in self._weights if keys[:-1] == module)
        return self._is_wanted(module) or any(map(self._is_wanted, inside))

    # -- planning ----------------------------------------------------------------------------

    def _plan_module(self, keys: Keys, module: Any, found: _matching.Match) -> None:
        context, source, live = self._context, self._source, _modules.module_state(module)
        found.names.update(_libraries.below_adapters(module, found.names, live))
        included = context.include.covers(keys)
        self._optional |= {(*keys, name): warns for name, warns in found.optional.items()}
        # Files from before BatchNorm had this counter lack it, and torch accepts them.
        self._optional |= {(*keys, n): False for n in live if n.endswith("num_batches_tracked")}
        if found.names and found.group not in ("", join_path(keys)):
            self._where += f", key {found.group}"
        rows: dict[str, Any] = {
            key: self._marker(name, (*keys, key), found.by_library)
            for key, name in found.names.items()
            if (*keys, key) in self._weights and self._is_wanted((*keys, key))
        }
        own = {id(one) for one in _modules.own_tensors(module).values()}
        is_all = included and len(rows) == len(found.names) and bool(rows or found.unused)
        if found.by_library and all(id(live[key]) in own for key in rows):
            for key, saved in rows.items():
                if context.include.covers((*keys, key)):
                    self.copies.into(saved, live[key], (*keys, key))
        elif is_all and isinstance(source, Weights) and has_own_loader(module):
            rows |= {key: _markers.Tensor(n, "torch", False) for key, n in found.unused.items()}
            self._by_loader |= {(*keys, name) for name in live}
            report = functools.partial(self._after_loader, keys)
            plan = LoaderPlan(context, module, keys, source.dicts.get(found.group, {}), report)
            plan.match(_markers.Mapping("dict", list(rows.items()), None), included)
            return
        elif rows:
            saved = _markers.children(_saved_at(source, keys)) if isinstance(source, Found) else {}
            for key in live:
                if key.endswith("_extra_state") and not is_tensor(live[key]):
                    if saved and key in saved and self._is_wanted((*keys, key)):
                        rows[key] = saved[key]
                    elif self._is_wanted((*keys, key)):
                        self._missing.append(join_path((*keys, key)))
            tree = _markers.Mapping("dict", list(rows.items()), None)
            ModulePlan(context, module, keys).match(tree, included)
        if rows and included:
            self._unused += [key for key in found.unused if not key.endswith("num_batches_tracked")]

    def generation_files(self, keys: Keys) -> dict[str, str]:
        """Those of the model in the source from which the module at `keys` was filled."""
        if isinstance(self._source, Weights):
            return _sources.generation_files(self._source.path)
        matched = [name for at, name in self._matched.items() if at[:-1] == keys]
        names = self._view.inputs(matched) or _names(self._source)
        return _sources.generation_files_of_run(_saved_at(self._source, ()), names)

    def _after_loader(self, keys: Keys, missing: list[str], unused: list[str]) -> None:
        paths = [(*keys, name) for name in missing]
        self._by_loader -= set(paths)
        frozen = getattr(_tree.at(self._state, keys), "frozen", ())
        paths = [at for at in paths if self._is_wanted(at) and at[-1] not in frozen]
        named = [join_path(at) for at in paths if at not in self._optional]
        if named and self._is_strict:
            raise _incomplete(self._where, named, unused)
        if not self._by_loader and not self.copies.fitting:
            raise _nothing(self._source, self._weights)
        self._missing += named
        self._unused += unused

    def _plan_tensors(self, paths: Mapping[str, str], search: bool) -> Make:
        lives = {at: one for at, one in _live.tensors(self._state).items() if self._is_wanted(at)}
        makes: dict[Keys, Make] = {}
        narrow = _narrow_dtypes(self._source)
        for keys, name in _matching.for_tensors(paths, lives, search).items():
            self._context.include.covers(keys)  # Marks the pattern as used.
            if _jax.is_array(lives[keys]):
                saved = self._marker(name, keys)
                makes[keys] = self.copies.into_array(
                    saved, lives[keys], keys, may_free=True, narrow=narrow.get(name.rstrip("#"))
                )
            else:
                self.copies.into(self._marker(name, keys), lives[keys], keys)
        return lambda: _live.replaced(self._state, {at: make() for at, make in makes.items()}, {})

    def _marker(self, name: str, keys: Keys, casts: bool = False) -> _markers.Tensor:
        """The tensor `name` of the source, cast for the weight at `keys` if that is allowed."""
        live, saved = self._weights[keys], self._view.tensors[name][0]
        now = saved if _tensors.is_lazy(live) else entry_of(live)[0]
        if now != saved and {now, saved} <= _types.FLOATS and (casts or self.copies.may_cast):
            name, self.copies.cast[join_path(keys)] = self._view.cast(name, now), (saved, now)
        return _markers.Tensor(name, _live.library(live), False)

    # -- what is left out --------------------------------------------------------------------

    def _check_base(self, keys: Keys, live: Trained, found: _matching.Match) -> None:
        """Notes the frozen tensors that the source contradicts, or cannot confirm."""
        tensors = _modules.module_state(live.model)
        self._has_base |= bool(found.names)
        known = {id(tensors[name]) for name in found.names}
        absent = [name for name in live.frozen if id(tensors[name]) not in known]
        differ = unloaded_frozen(self._view, found, live)
        # A run that has left its frozen tensors out too has their hash.
        saved = _saved_at(self._source, (*keys[:-1], f"{keys[-1]}_base"))
        if isinstance(saved, _markers.Object):
            differ += absent if live.base.differs(saved.tree) else []
        elif not _libraries.is_pretrained(live.model):
            paths = [(*keys, name) for name in absent]
            self._optional |= {at: True for at in paths if self._is_wanted(at)}
        self._frozen += [join_path((*keys, n)) for n in differ if self._is_wanted((*keys, n))]
        # A new adapter needs `strict=False`, which must not also accept a random base.
        parts = [part for _, part in _libraries.outermost(live.model, _libraries.library_of)]
        parts = [part for part in parts if _libraries.library_of(part) == "transformers"]
        is_other = 2 * len(differ) > len(live.frozen)
        if is_other and self._frozen and not all(map(_libraries.is_pretrained, parts)):
            raise frozen_error(self._frozen)

    def _check(self, source: Collection[str]) -> None:
        """Raises or warns if the plan leaves weights out. `source` has the source's paths."""
        copies, skipped = self.copies, self._skipped_objects()
        if self._frozen and self._request.strict:  # Also under a trainer.
            raise frozen_error(self._frozen)
        has_tensors = copies.targets or copies.on_device or copies.arrays or copies.casts
        if not (has_tensors or copies.has_subclasses or skipped or self._has_base):
            raise _nothing(self._source, self._weights)
        for paths, error_for in (
            (skipped, _unsupported),
            (self._untied(), _untied),
            (self._frozen, frozen_error),
        ):
            if paths and self._is_strict:
                raise error_for(paths)
            if paths:
                logger.warning("%s", error_for(paths))
        missing = self._unmatched()
        if missing and self._is_strict:
            new = new_tensors(self._state, self._weights, self.filled(), source)
            self._optional = dict.fromkeys(new, True) | self._optional
        self._missing += [join_path(keys) for keys in missing if keys not in self._optional]
        if self._missing and self._is_strict:
            unused = _names(self._source) - self._view.inputs(self._matched.values())
            raise _incomplete(self._where, self._missing, sorted(unused))
        missing += [keys for keys in self._optional if keys not in self._weights]
        self._missing += [join_path(keys) for keys in missing if self._optional.get(keys)]

    def _unmatched(self) -> list[Keys]:
        """The paths of the weights that get nothing. A tied weight needs only one of its names in
        the source: safetensors files omit the others.
        """
        missing = {
            keys: live
            for keys, live in self._weights.items()
            if keys not in self._matched
            and keys not in self._by_loader
            and self._is_wanted(keys)
            and (_tensors.is_lazy(live) or 0 not in live.shape)
        }
        filled = self._weights.keys() & self._matched.keys() if missing else ()
        loaded = set(map(self._identity, filled))
        return [keys for keys in missing if self._identity(keys) not in loaded]

    def _identity(self, keys: Keys) -> Hashable:
        live = self._weights[keys]
        if not _jax.is_array(live):
            return _live.identity(live, keys)
        if _jax_refs.is_ref(live):
            return id(live)
        # Replacing an array does not change its other paths, unless they share a variable.
        parent = _tree.at(self._state, keys[:-1])
        return id(parent) if _nnx.is_variable(parent) else keys

    def _skipped_objects(self) -> list[str]:
        """The paths of the objects with weights that get nothing, such as an EMA."""
        skipped = []
        for keys, live in _live.leaves(self._state):
            if is_tensor(live) or not self._is_wanted(keys):
                continue
            path = join_path(keys)
            is_saved = _live.holds_weights(live) and any(
                name.startswith(f"{path}/") for name in self._view.tensors
            )
            if is_saved or _live.has_copy(live, self._weights):
                skipped += [] if any(at[: len(keys)] == keys for at in self._matched) else [path]
        return skipped

    def _untied(self) -> list[str]:
        """The paths of tied weights whose names have different values in the source."""
        first: dict[Hashable, Keys] = {}
        differ = []
        for keys in dict.fromkeys(self.copies.fitting):
            if keys in self._weights and 0 not in self._weights[keys].shape:
                other = first.setdefault(self._identity(keys), keys)
                if not self._view.are_equal(self._matched[other], self._matched[keys]):
                    differ.append(f"{join_path(other)} and {join_path(keys)}")
        return differ

    def _warn(self) -> None:
        if self.copies.misfits:
            left = ", ".join(map(join_path, self.copies.misfits))
            logger.warning(
                "%s has other shapes of %s: they keep their initial values", self._where, left
            )
        if self._missing:
            logger.warning(
                "init_from: %s lacks %d tensors of the state. They keep their initial values: %s",
                self._where,
                len(self._missing),
                ", ".join(self._missing),
            )
        if self._unused:
            unused = some(self._unused)
            logger.warning("init_from: the model does not use %s of %s", unused, self._where)


def _saved_at(source: Source, keys: Keys) -> Any:
    """What a run has saved at this path, or None."""
    return _markers.below(source.tree, keys) if isinstance(source, Found | Shards) else None


def _narrow_dtypes(source: Source) -> dict[str, str]:
    """Maps the name of each tensor that a run has stored in a wider dtype to its own dtype."""
    found = _markers.find(
        _saved_at(source, ()), lambda it: _encoded.kind_of(it) is _encoded.Widened
    )
    return {it.fields["values"].name.rstrip("#"): it.fields["dtype"] for it in found}


def _paths(source: Source, rename: _rename.Rename | None) -> dict[str, str]:
    """Maps the paths of the source's tensors, after `rename`, to their names."""
    paths = {name: name for name in source.tensors}
    if isinstance(source, Found):
        paths = {
            path: tensor.name for path, tensor in _rename.tensors(split_record(source.tree)[0])
        }
    if narrow := _narrow_dtypes(source):
        paths = {
            path.removesuffix("/values") if name.rstrip("#") in narrow else path: name
            for path, name in paths.items()
        }
    if isinstance(rename, Mapping):
        if not isinstance(source, Weights):  # `include` may name plain values of a run.
            tops = _markers.children(_saved_at(source, ())) or {}
            bare = tops.keys() - {path.partition("/")[0] for path in paths}
            rename = {old: new for old, new in rename.items() if old not in bare}
        # With {"ema": "model"}, the source's own "model" gives way.
        moved = {new for path in paths if (new := _rename.new_path(path, rename)) != path}
        gone = {path for path in moved if _rename.new_path(path, rename) == path}
        paths = {path: name for path, name in paths.items() if path not in gone}
    renamed = _rename.rename_paths(paths, rename)
    return {new.removeprefix("/"): paths[old] for new, old in renamed.items()}


def _names(source: Source) -> set[str]:
    """The names of the source's tensors, without a checkpoint's gradients."""
    return {name for name in source.tensors if _markers.GRADIENTS not in name}


def _nothing(source: Source, weights: Iterable[Keys]) -> MismatchError:
    there, here = sorted(_names(source)), sorted(map(join_path, weights))
    return MismatchError(
        "no tensor of the source has the name of a tensor in the state: the source has "
        f"{some(there) or 'none'}; the state has {some(here) or 'none'}"
        + _advice.offer(" ({} maps the names)", "rename=..."),
        [f"{path}: not in the source" for path in here],
    )


def _incomplete(source: str, missing: Sequence[str], unused: Sequence[str]) -> MismatchError:
    differences = [f"{path}: not in the source" for path in missing]
    lines = [
        f"{source} would leave {len(missing)} of the state's tensors at their initial values:",
        *(f"  {line}" for line in differences),
        _not_strict(
            "If they are new on purpose, such as a head or an adapter, use {}. Do not use include= "
            "or exclude=, which also apply when the run resumes."
        ),
    ]
    if unused:
        advice = " If these are the same weights under other names, map them with {}."
        advice = _advice.offer(advice, "rename=...")
        lines.append(f"Unused tensors of the source: {some(unused)}.{advice}")
    return MismatchError("\n".join(lines), differences)


def _unsupported(paths: Sequence[str]) -> MismatchError:
    return MismatchError(
        f"{some(paths)} would keep the initial weights: init_from fills modules and tensors, but "
        "not the copies inside other objects"
        + _not_strict(". Use {}, and set these from the model if the run starts at step 0"),
        [f"{path}: not filled by init_from" for path in paths],
    )


def _untied(pairs: Sequence[str]) -> MismatchError:
    return MismatchError(
        f"{some(pairs)}: one tensor in the state, with different values in the source. Untie "
        "them in the model" + _not_strict(", or use {} to keep only one of the values"),
        [f"{pair}: tied in the state, and different in the source" for pair in pairs],
    )


def frozen_error(paths: Sequence[str]) -> MismatchError:
    """The error for a frozen base that the script has not loaded."""
    return MismatchError(
        f"{some(paths)}: frozen, and the source has other values. With trainable_only=True, "
        "tierkeep does not fill frozen parameters, because checkpoints leave them out. Load the "
        "base model in the script at every start"
        + _not_strict(". If you do, and it differs on purpose, use {}"),
        [f"{path}: frozen, and not the source's values" for path in paths],
    )


def _not_strict(sentence: str) -> str:
    return _advice.offer(sentence, "strict=False")
