"""`init_from`: fills the state of a run without checkpoints with weights from another
run, or from plain files.

The source is only read: no attempt, no lock, no repair. Everything is planned first, and every
difference is reported before a byte changes.
"""

from __future__ import annotations

import dataclasses
import functools
import logging
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from tierkeep import _jax
from tierkeep._restore import _rename
from tierkeep._restore._builder import Key, Make, Part, Source, empty, key_of
from tierkeep._restore._context import Context, Job
from tierkeep._restore._copy_plan import facts_of
from tierkeep._restore._loads import Stage
from tierkeep._restore._modules import ModulePlan
from tierkeep._restore._objects import stage_of
from tierkeep._restore._plan import Plan, Wish
from tierkeep._settings._address import is_url
from tierkeep._state import _markers, _nnx, _tree, _types
from tierkeep._state._paths import Include, Keys
from tierkeep._state._script import split_record
from tierkeep._state._tree import is_object, is_tensor
from tierkeep._tierkeep import Found, Reader, join_path
from tierkeep._torch import _modules, _tensors, _wrappers
from tierkeep._torch._trained import Base, Trained
from tierkeep._weights._files import Weights, memory, opened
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
        self,
        state: Any,
        include: Iterable[str] | None,
        rename: _rename.Rename | None,
        allow_pickle: set[str],
        threads: int | None,
        cast: bool = False,
        grow: tuple[str, ...] = (),
        leaves_misfits: bool = False,
        *,
        strict: bool,
    ) -> str:
        """Fills `state`. Returns a sentence that says what was taken. `leaves_misfits`: tensors of
        another shape keep the script's values. `strict`: a tensor that the source lacks is an
        error instead of a warning.
        """
        weights = {join_path(keys): live for keys, live in _weights(state)}
        misfits: list[Keys] = []
        try:
            source, where = self._source()
            wish = Wish(None, Include(include), False, self.savers, allow_pickle, grow=grow)
            plan = Plan(source, wish, Job())
            coverage, copies = _Coverage(plan.context), plan.context.copies
            copies.may_cast, copies.keeps_misfits = cast or leaves_misfits, leaves_misfits
            misfits = copies.misfits
            if include is not None and isinstance(source, Found):
                # With `include`, another run fills all that matches, as in a restore: also
                # optimizers and values.
                tree, _ = split_record(source.tree)
                make = plan.context.match(_rename.renamed(tree, rename), state, (), False)
            else:
                make = coverage.match_by_name(_names(source, weights, state, rename), state)
            plan.check()
            wanted = {
                **{key: lives[0] for key, lives in copies.on_device.items()},
                **copies.targets,
            }
            skipped = coverage.skipped_objects(state)
            if not wanted and not copies.casts and not skipped:
                raise _nothing(source, weights)
            missing = coverage.missing(state)
            for paths, error_for in (
                (skipped, _unsupported),
                (coverage.untied(source, state), _untied),
                (_unloaded_frozen(source, state, rename, wish.include.patterns), _frozen),
            ):
                if paths and strict:
                    raise error_for(paths)
                if paths:
                    logger.warning("%s", error_for(paths))
            if missing and strict:
                raise _incomplete(missing, coverage.unused())
            if isinstance(source, _Shards | Weights):
                source.check(wanted)
            plan.fill(threads)
            plan.finish(make)
        except TierkeepError as error:
            error.add_note(f"(init_from={self.path!r})")
            if isinstance(error, MismatchError) and misfits:
                error.add_note("restore(strict=False) keeps the script's values of another shape")
            raise
        if leaves_misfits and misfits:
            left = ", ".join(map(join_path, misfits))
            logger.warning("%s has other shapes of %s: the script's stay", self.path, left)
        if missing:
            logger.warning(
                "init_from: %s lacks %d tensors of the state. They keep their initial values: %s",
                self.path,
                len(missing),
                ", ".join(missing),
            )
        filled = len(coverage.filled & weights.keys())
        return f"{filled} of the state's {len(weights)} tensors were taken from {where}"

    def _source(self) -> tuple[Source, str]:
        """The source, and a description of it for people."""
        weights = None if is_url(self.path) else opened(self.path)
        if weights is not None:
            return weights, self.path
        shards, where = self._choose()
        return (shards[0][1] if len(shards) == 1 else _Shards(shards)), where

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


class _Coverage:
    """Which weights of a state a plan fills."""

    def __init__(self, context: Context) -> None:
        context.copies.has_shortcut = False
        self._context, self.include = context, context.include
        self._matched, self.table = context.builder.matched, context.builder.table

    @functools.cached_property
    def filled(self) -> set[str]:
        """The paths of the live tensors that fit. Read it after the planning."""
        return set(map(join_path, self._context.copies.fitting))

    def missing(self, state: Any) -> list[str]:
        """The paths of the included weights that get nothing from the source. A tied weight needs
        only one of its names there: safetensors files omit the others.
        """
        include, weights = Include(self.include.patterns), dict(_weights(state))
        missing = {
            keys: live
            for keys, live in weights.items()
            if keys not in self._matched
            and include.covers(keys)
            and (_tensors.is_lazy(live) or 0 not in live.shape)
        }
        if not missing:
            return []
        loaded = {_identity(live, keys) for keys, live in weights.items() if keys in self._matched}
        return [
            join_path(keys) for keys, live in missing.items() if _identity(live, keys) not in loaded
        ]

    def skipped_objects(self, state: Any) -> list[str]:
        """The paths of included objects with weights that get nothing: NNX objects, JAX arrays,
        and objects such as an EMA.
        """
        include, skipped = Include(self.include.patterns), []
        for keys, live in _leaves(state, ()):
            is_included = include.covers(keys)
            if not is_included or _is_module(live) or (is_tensor(live) and not _jax.is_array(live)):
                continue
            path = join_path(keys)
            if any(at[: len(keys)] == keys for at in self._matched):
                continue
            if _nnx.is_mutable(live) or _jax.is_array(live):
                skipped.append(path)
            elif is_object(live) and stage_of(live) is Stage.HOLDER:
                is_saved = any(name.startswith(f"{path}/") for name in self.table)
                skipped += [path] if is_saved or _has_copy_of_weights(live, state) else []
        return skipped

    def untied(self, source: Source, state: Any) -> list[str]:
        """The paths of tied weights whose names have different values in the source."""
        first: dict[Hashable, Keys] = {}
        differ = []
        for keys, live in _weights(state):
            if join_path(keys) not in self.filled or _library(live) != "torch" or 0 in live.shape:
                continue
            other = first.setdefault(_identity(live, keys), keys)
            one, two = self._matched[other], self._matched[keys]
            if one == two:
                continue
            saved = _read(source, one), _read(source, two)
            if memory(saved[0]) != memory(saved[1]):
                differ.append(f"{join_path(other)} and {join_path(keys)}")
        return differ

    def unused(self) -> list[str]:
        """The names of the source's tensors that match nothing in the state."""
        return sorted(self.table.keys() - self._matched.values())

    def match_by_name(self, names: Mapping[str, str], state: Any) -> Make:
        """Plans the tensors in `names`, which maps paths in the state to names in the source."""
        for keys, live in _places(state, ()):
            included = self.include.covers(keys)
            if not is_tensor(live):
                paths = {name: join_path((*keys, name)) for name in _modules.module_state(live)}
                rows = [
                    (name, _markers.Tensor(names[path], "torch", False))
                    for name, path in paths.items()
                    if path in names
                ]
                if rows:
                    tree = _markers.Mapping("dict", rows, None)
                    module = live.model if isinstance(live, Trained) else live
                    ModulePlan(self._context, module, keys).match(tree, included)
            elif included and not _jax.is_array(live) and (name := names.get(join_path(keys))):
                self._context.copies.into(_markers.Tensor(name, _library(live), False), live, keys)
        return lambda: state


# -- the state -------------------------------------------------------------------------------


def _places(live: Any, keys: Keys) -> Iterator[tuple[Keys, Any]]:
    """The values of a state that hold weights, with their paths: torch modules, and tensors
    outside of other objects.
    """
    return ((at, leaf) for at, leaf in _leaves(live, keys) if is_tensor(leaf) or _is_module(leaf))


def _leaves(live: Any, keys: Keys) -> Iterator[tuple[Keys, Any]]:
    """The tensors and the objects in the containers of a state, with their paths."""
    return iter(_tree.leaves(live, keys, is_leaf=_nnx.is_mutable))


def _weights(state: Any) -> Iterator[tuple[Keys, Any]]:
    """Each tensor in the modules and each loose tensor of a state, with its path."""
    for keys, live in _places(state, ()):
        if is_tensor(live):
            yield keys, live
            continue
        for name, value in _modules.module_state(live).items():
            if is_tensor(value):
                yield (*keys, name), value


def _unloaded_frozen(
    source: Source, state: Any, rename: _rename.Rename | None, patterns: list[str] | None
) -> list[str]:
    """The paths of the frozen tensors that `trainable_only` leaves out, and that have other values
    in the source. Filling them would not help, because a resumed run does not read the source.
    """
    include = Include(patterns)
    frozen = {
        join_path((*keys, name)): value
        for keys, live in _places(state, ())
        if isinstance(live, Trained)
        for name, value in _modules.module_state(live.model).items()
        if name in live.frozen and include.covers((*keys, name))
    }
    if not frozen:
        return []
    names, differ = _names(source, frozen, state, rename), list[str]()
    # A source that has left its frozen tensors out too has their hash.
    has_other_base = any(
        saved is not None and live.differs(saved)
        for keys, live in _leaves(state, ())
        if isinstance(live, Base)
        for saved in [_saved_object(source, keys)]
    )
    for path, live in frozen.items():
        name = names.get(path)
        if name is None or name not in source.tensors:
            differ += [path] if has_other_base else []
            continue
        shape = source.tensors[name][1]
        # Quantized weights have another shape or dtype, and cannot be compared.
        if shape != tuple(live.shape) or 0 in shape or not live.is_floating_point():
            continue
        whole = live.full_tensor() if hasattr(live, "full_tensor") else live
        if not _read(source, name).to(live.dtype).float().equal(whole.detach().cpu().float()):
            differ.append(path)
    return differ


def _read(source: Source, name: str) -> Any:
    """One tensor of the source, in new memory."""
    dtype, shape = source.tensors[name]
    saved = empty("torch", dtype, shape, (name,))
    source.read([[(key_of(_markers.Tensor(name, "torch", False), shape), saved)]])
    return saved


def _saved_object(source: Source, keys: Keys) -> Any:
    """The state of the object that a run has saved at this path, or None."""
    tree = source.tree if isinstance(source, Found | _Shards) else None
    for key in keys:
        tree = dict(tree.entries).get(key) if isinstance(tree, _markers.Mapping) else None
    return tree.tree if isinstance(tree, _markers.Object) else None


def _has_copy_of_weights(holder: Any, state: Any) -> bool:
    """Whether an object saves a tensor of its own that has the shape of a weight, as an EMA does.
    Zeros, such as the moments of a new optimizer, do not count.
    """
    if type(holder).__module__.startswith("tierkeep."):
        return False
    weights = [(keys, live) for keys, live in _weights(state) if not _tensors.is_lazy(live)]
    shapes = {tuple(live.shape) for _, live in weights if live.shape}
    shared = {_identity(live, keys) for keys, live in weights}
    return any(
        _library(held) == "torch"
        and not _tensors.is_lazy(held)
        and tuple(held.shape) in shapes
        and held.is_floating_point()
        and _identity(held, keys) not in shared
        and bool(getattr(held, "_local_tensor", held).any())
        for keys, held in _weights(holder.state_dict())
    )


def _identity(live: Any, keys: Keys) -> Hashable:
    """A value that is equal for tied tensors, also if `state_dict` has detached them."""
    if not _tensors.is_lazy(live):
        facts = facts_of(live, keys)
        parts = [box.local for box in facts["sharded"].boxes] if "sharded" in facts else [live]
        of_parts = [facts_of(part, keys) for part in parts]
        if parts and all(part.get("contiguous") for part in of_parts):
            return tuple((part["device"], part["span"]) for part in of_parts)
    return id(live)


def _is_module(live: Any) -> bool:
    torch = _types.torch_if_imported()
    return torch is not None and isinstance(live, torch.nn.Module | Trained)


def _library(live: Any) -> str:
    torch = _types.torch_if_imported()
    return "torch" if torch is not None and isinstance(live, torch.Tensor) else "numpy"


def _names(
    source: Source, weights: Mapping[str, Any], state: Any, rename: _rename.Rename | None
) -> dict[str, str]:
    """Maps paths in the state to names of tensors in the source."""
    if isinstance(source, Found):
        paths = {name: name for name in source.tensors}
        paths.update((path, tensor.name) for path, tensor in _rename.tensors(source.tree))
    else:
        paths = {name: name for name in source.tensors}
    renamed = {new: paths[old] for new, old in _rename.rename_paths(paths, rename).items()}
    modules = [keys for keys, live in _places(state, ()) if not is_tensor(live)]
    if isinstance(source, Weights) and len(modules) == 1 and not renamed.keys() & weights.keys():
        return _of_module(renamed, weights, modules[0])
    return renamed


def _of_module(names: dict[str, str], weights: Mapping[str, Any], module: Keys) -> dict[str, str]:
    """The same for a file that has the weights of one module, with the names inside this module.
    The names are at the top of the file, or below one key as in `{"state_dict": ...}`. Names match
    even if one side has a wrapper such as `torch.compile`.
    """
    before = f"{join_path(module)}/" if module else ""
    live = _wrappers.plain(path.removeprefix(before) for path in weights if path.startswith(before))
    found: dict[str, str] = {}
    for key in ("", *sorted({f"{name.partition('/')[0]}/" for name in names if "/" in name})):
        below = {name.removeprefix(key): old for name, old in names.items() if name.startswith(key)}
        saved = _wrappers.plain(below)
        both = {before + live[name]: below[saved[name]] for name in saved.keys() & live.keys()}
        found = max(found, both, key=len)
    return found or {before + name: old for name, old in names.items()}


def _nothing(source: Source, weights: Mapping[str, Any]) -> MismatchError:
    there, here = sorted(source.tensors), sorted(weights)
    return MismatchError(
        "no tensor of the source has the name of a tensor in the state: the source has "
        f"{_some(there)}; the state has {_some(here)} (restore(rename=...) maps the names)",
        [f"{path}: not in the source" for path in here],
    )


def _incomplete(missing: Sequence[str], unused: Sequence[str]) -> MismatchError:
    differences = [f"{path}: not in the source" for path in missing]
    lines = [
        f"init_from would leave {len(missing)} of the state's tensors at their initial values:",
        *(f"  {line}" for line in differences),
        "If they are new on purpose, such as a head or an adapter, use restore(state, "
        "strict=False). Do not use include= or exclude=, which also apply when the run resumes.",
    ]
    if unused:
        lines.append(
            f"Unused tensors of the source: {_some(unused)}. If these are the same weights under "
            "other names, map them with restore(state, rename=...), or load the model with its "
            "own library (from_pretrained) instead of init_from."
        )
    return MismatchError("\n".join(lines), differences)


def _unsupported(paths: Sequence[str]) -> MismatchError:
    return MismatchError(
        f"init_from fills only torch modules and tensors of torch or NumPy, so {_some(paths)} "
        "would keep the initial weights. Set them yourself if restore() returns None, as from "
        "tierkeep.load(source), and pass restore(state, strict=False)",
        [f"{path}: not filled by init_from" for path in paths],
    )


def _untied(pairs: Sequence[str]) -> MismatchError:
    return MismatchError(
        f"{_some(pairs)}: one tensor in the state, with different values in the source. Untie "
        "them in the model, or pass restore(state, strict=False) to keep only one of the values",
        [f"{pair}: tied in the state, and different in the source" for pair in pairs],
    )


def _frozen(paths: Sequence[str]) -> MismatchError:
    return MismatchError(
        f"{_some(paths)}: frozen, and the source has other values. With trainable_only=True, "
        "init_from does not fill frozen parameters, because checkpoints leave them out. Load the "
        "base model in the script at every start. If it differs on purpose, pass "
        "restore(state, strict=False)",
        [f"{path}: frozen, and not the source's values" for path in paths],
    )


def _some(names: Sequence[str]) -> str:
    shown = ", ".join(names[:3]) or "none"
    return f"{shown} and {len(names) - 3} more" if len(names) > 3 else shown


# -- the sources -----------------------------------------------------------------------------


class _Shards:
    """Several ranks' shards as one source. Each tensor is whole in one of them. If several ranks
    have a tensor and their bytes differ, `check` raises, because nothing tells which one is wanted.
    """

    def __init__(self, shards: Sequence[tuple[int, Found]]) -> None:
        self._shards, self.tree = dict(shards), shards[0][1].tree
        self._tables = {rank: found.tensors for rank, found in shards}
        #: Maps a path to (rank, name in that rank's shard) of each tensor that was saved there.
        self._places: dict[str, list[tuple[int, str]]] = {}
        for rank, found in shards:
            elsewhere = found.elsewhere
            for path, tensor in _rename.tensors(found.tree):
                # Only one rank stores a replicated tensor.
                place = (elsewhere.get(tensor.name, rank), tensor.name)
                places = self._places.setdefault(path, [])
                # A sharded tensor counts once, because each shard can read all of it.
                if place not in places and not (places and tensor.name.endswith("#")):
                    places.append(place)
        self.tensors: dict[str, tuple[str, tuple[int, ...]]] = {}
        for path, places in self._places.items():
            for rank, name in places:
                if name in self._tables[rank]:
                    self.tensors.setdefault(path, self._tables[rank][name])

    def check(self, wanted: Mapping[Key, Any]) -> None:
        """Raises if ranks saved different values for a tensor that is needed."""
        differ = []
        for path in {_path(key): None for key in wanted}:
            first, *others = self._places[path]
            for other in others:
                if not self._same(first, other):
                    differ.append(
                        f"{path}: rank {first[0]} and rank {other[0]} saved different values"
                    )
                    break
        if differ:
            lines = "".join(f"\n  {line}" for line in differ)
            raise MismatchError(
                f"{len(self._shards)} ranks saved the source, and other ranks save in this job. "
                "tierkeep cannot choose between tensors that differ from rank to rank "
                f"(restore(include=...) can leave them out):{lines}",
                differ,
            )

    def _same(self, one: tuple[int, str], other: tuple[int, str]) -> bool:
        entries = [self._tables[rank].get(name) for rank, name in (one, other)]
        if entries[0] is None or entries[0] != entries[1]:
            return False
        if 0 in entries[0][1]:
            return True
        return self._bytes(*one) == self._bytes(*other)

    def _bytes(self, rank: int, name: str) -> bytes:
        lib = "numpy" if _types.torch_if_imported() is None else "torch"
        tensor = empty(lib, *self._tables[rank][name], (name,))
        self._shards[rank].read([[(name, tensor)]])
        return bytes(memory(tensor))

    def read(
        self, turns: Iterable[Sequence[tuple[Key, Any]]], threads: int | None = None
    ) -> tuple[str, list[str]]:
        tier, damaged = "", list[str]()
        for targets in turns:
            left = list(targets)
            while left:
                # Read one shard at a time, and each of its tensors once, also if
                # tied names need it twice.
                rank = self._places[_path(left[0][0])][0][0]
                batch: dict[Key, Any] = {}
                rest = []
                for key, target in left:
                    there, name = self._places[_path(key)][0]
                    real = self._there(key, name)
                    if there == rank and real not in batch:
                        batch[real] = target
                    else:
                        rest.append((key, target))
                tier, found = self._shards[rank].read([list(batch.items())], threads)
                damaged += found
                left = rest
        return tier, list(dict.fromkeys(damaged))

    def _there(self, key: Key, name: str) -> Key:
        """The `Key` for the same data in the shard that has the tensor as `name`."""
        shape = self.tensors[_path(key)][1]
        if isinstance(key, Part):
            return Part(name, shape, key.offset, key.size, None)
        return key_of(_markers.Tensor(name, "", False), shape)


def _path(key: Key) -> str:
    return key if isinstance(key, str) else key.name
