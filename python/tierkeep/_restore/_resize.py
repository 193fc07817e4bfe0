"""Restores on another set of ranks than the one that saved.

# Invariants

- A value that this rank needs and did not save comes from the rank that has it. If several ranks
  have it, their tensors must be equal.
- Rank 0 compares all shards, so the job reads each manifest only once more. Weights or moments that
  differ between the ranks are an error. Other values that differ, or that no rank will get, are
  named in a warning.
"""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Any

from tierkeep._base import _advice
from tierkeep._base._advice import some
from tierkeep._restore import _merge, _stages
from tierkeep._restore._builder import Key, empty, key_of
from tierkeep._restore._context import Context, Job
from tierkeep._state import _encoded, _gaps, _markers, _script, _tree, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state._rng import Rng
from tierkeep._state.torch import _data_position, _optimizers, _rates, _wrappers
from tierkeep._state.torch._trained import model_of
from tierkeep._tierkeep import Found, differing_tensors, split_path
from tierkeep.errors import TierkeepError

# Tensors of other ranks are compared in batches of about this many bytes.
_COMPARED_BYTES = 1 << 26


def merged(found: Found, job: Job) -> tuple[Any, dict[int, _merge.Table]]:
    """The rank's tree with the values that only other ranks saved, and their tensor tables."""
    tree, tables = _named_tree(found, job), dict[int, _merge.Table]()
    for other in found.others():
        tables[other.rank] = other.tensors
        _merge.add_rank(tree, _named_tree(other, job), other)
    return tree, tables


def _named_tree(shard: Found, job: Job) -> Any:
    """The tree of a shard, with optimizers by name: a parameter has another number on each rank."""
    tree, record = _script.split_record(shard.tree)
    for path, names in record.params.items() if record else ():
        saved = _markers.below(tree, split_path(path))
        if isinstance(saved, _markers.Object) and path in job.params:
            saved.tree = _optimizers.by_name(saved.tree, names) or saved.tree
    return tree


def check_borrowed(context: Context) -> None:
    """Compares the tensors that several other ranks saved and this rank did not."""
    builder = context.builder
    memory: dict[Key, Any] = {}
    batch: dict[Keys, dict[int | None, Key]] = {}

    def refuse(keys: Keys, one: int | None, other: int | None) -> None:
        what = "saved different values, and this rank saved none: leave it out of the state"
        context.differences.add(keys, f"rank {one} and rank {other} {what}")

    def compare() -> None:
        if memory:
            builder.found.read([list(memory.items())])
        for keys, of_ranks in batch.items():
            (first, key), *others = of_ranks.items()
            ours = _encoded.bytes_of(memory[key])
            for rank, other in others:
                if _encoded.bytes_of(memory[other]) != ours:
                    refuse(keys, first, rank)
                    break
        memory.clear()
        batch.clear()

    size = 0
    for keys, saved in builder.borrowed.items():
        first = saved.tree
        if not isinstance(first, _markers.Tensor) or first.name.endswith("#"):
            continue
        tensors = {t.rank: t for t in (first, *saved.others) if isinstance(t, _markers.Tensor)}
        if len(tensors) == 1 or context.exclude.covers(keys):
            continue
        form = builder.entry(first, keys)
        if misfits := [rank for rank, t in tensors.items() if builder.entry(t, keys) != form]:
            refuse(keys, first.rank, misfits[0])
            continue
        batch[keys] = {rank: key_of(tensor, form[1]) for rank, tensor in tensors.items()}
        for key in batch[keys].values():
            memory[key] = empty(first.lib, *form, keys)
            size += memory[key].nbytes
        if size > _COMPARED_BYTES:
            compare()
            size = 0
    compare()


def compare_ranks(
    context: Context, found: Found, state: Any, savers: list[int], is_strict: bool
) -> None:
    """Records the values that cannot be mapped to the ranks that save now."""
    differences, count = context.differences, len(found.other_ranks) + 1
    change = f"{count} ranks saved this checkpoint and {len(savers)} save now"
    try:
        others = found.others()
        tensors = differing_tensors([found, *others])
    except TierkeepError as error:
        differences.warnings.append(f"{change}, and their values could not be compared: {error}")
        return
    ours, roles = _named_tree(found, context.job), _Roles(state)
    paths: dict[str, dict[str, None]] = {"weight": {}, "value": {}, "mapped": {}}
    weights: set[Keys] = set()
    for other in others:
        for keys, is_extra in _differing(ours, _named_tree(other, context.job), (), tensors):
            if not context.include.covers(keys) or context.exclude.covers(keys):
                continue
            if is_extra and roles.is_in_stage_optimizers(keys):
                continue  # These are found by name, and the model reports a layer that is lost.
            role = roles.of(keys)
            if not is_extra:
                paths[role][place(keys)] = None
                weights.update([keys] if role == "weight" else [])
            elif other.rank not in savers and keys not in context.builder.borrowed:
                # A layer may belong to another rank now, which takes it from this shard.
                is_layer = len(savers) > 1 and roles.is_in_model(keys)
                paths["mapped" if is_layer or role == "mapped" else "value"][place(keys)] = None
    if is_strict and weights:
        hint = (
            f"{change}, and tierkeep cannot divide per-rank weights or moments among other ranks. "
            f"Resume with the same ranks{_other_way(weights, roles, ours, found)}"
        )
        for path in paths["weight"]:
            differences.add(path, "the ranks saved different values", hint)
    if named := [*paths["weight"], *paths["value"]]:
        differences.warnings.append(
            f"{change}, and these values differed between the ranks: {some(named, 8)}. Each rank "
            "has the values of the nearest rank now, so some are lost or duplicated. To divide "
            "them yourself, read them with tierkeep.load(rank=...)"
        )


def _other_way(weights: set[Keys], roles: _Roles, tree: Any, found: Found) -> str:
    """Advice for `weights` that differ. One rank's moments serve another only if they are complete,
    and some optimizers keep only a slice of each on a rank.
    """
    optimizers = roles.optimizers_of(weights)
    sliced = [
        keys for keys, live in optimizers if _has_slices(live, _markers.at(tree, *keys), found)
    ]
    if not sliced:
        nearest = ", or use {} to give each rank the values of the nearest rank"
        return _advice.offer(nearest, 'strict="state"')
    if not all(any(keys[: len(one)] == one for one in sliced) for keys in weights):
        return ""
    return _advice.offer_exclusion(", or begin with a new optimizer by {}", *map(place, sliced))


def _has_slices(optimizer: Any, saved: Any, found: Found) -> bool:
    """Whether the saved moments cannot each have the shape of a parameter of their own."""
    groups = _optimizers.unnamed(optimizer).param_groups
    shapes = Counter(tuple(param.shape) for group in groups for param in group["params"])
    table, moments = found.tensors, defaultdict[Any, Counter[tuple[int, ...]]](Counter)
    for entry in (_markers.children(_markers.at(saved, "state")) or {}).values():
        for name, value in (_markers.children(entry) or {}).items():
            if isinstance(value, _markers.Tensor) and (shape := table.get(value.name, ("", ()))[1]):
                moments[name][tuple(shape)] += 1
    return not all(some <= shapes for some in moments.values())


def _differing(
    ours: Any, theirs: Any, keys: Keys, tensors: set[str]
) -> Iterator[tuple[Keys, bool]]:
    """The paths at which `theirs` has another value, and whether `ours` has none there."""
    mine, other = _markers.children(ours), _markers.children(theirs)
    if _gaps.is_gap(ours) or _gaps.is_gap(theirs):
        return
    if _encoded.ShardedSubclass in (_encoded.kind_of(ours), _encoded.kind_of(theirs)):
        return
    if mine is not None and other is not None:
        is_data = type(ours) in (list, tuple) or len(other) > 32
        if is_data and _tree.are_scalars([*mine.values(), *other.values()]):
            if repr(mine) != repr(other):
                yield keys, False
            return
        for key, value in other.items():
            if key in mine:
                yield from _differing(mine[key], value, (*keys, key), tensors)
            elif _markers.children(value) != {}:
                yield (*keys, key), True
    elif isinstance(ours, _markers.Tensor) and isinstance(theirs, _markers.Tensor):
        if ours.name == theirs.name and ours.name.removesuffix("#") in tensors:
            yield keys, False
    elif isinstance(ours, _markers.Set) and isinstance(theirs, _markers.Set):
        if set(map(repr, ours.items)) != set(map(repr, theirs.items)):
            yield keys, False
    elif not isinstance(ours, _markers.TorchDevice) and repr(ours) != repr(theirs):
        yield keys, False


class _Roles:
    """What the value at a path is to the object that it belongs to."""

    def __init__(self, state: Any) -> None:
        self._objects = dict(_tree.leaves(state, tensors=False))
        self._params: dict[Keys, set[str]] = {}
        self._optimizers: set[Keys] = set()
        self._state = state
        # The Trainer's log has each rank's timings, and its sums are only for the next row.
        is_trainer = "tierkeep.transformers" in sys.modules
        self._of_trainer = {("trainer", "state"), ("trainer", "sums")} if is_trainer else set()
        torch = _types.torch_if_imported()
        for keys, live in self._objects.items() if torch else ():
            if _types.is_module(module := model_of(live)):
                names = dict(module.named_parameters())
                self._params[keys] = {*names, *_wrappers.plain(names)}
            elif isinstance(_optimizers.unnamed(live), torch.optim.Optimizer):
                self._optimizers.add(keys)

    def _owner(self, keys: Keys) -> Keys:
        return next((keys[:end] for end in range(len(keys)) if keys[:end] in self._objects), keys)

    def optimizers_of(self, paths: set[Keys]) -> list[tuple[Keys, Any]]:
        """The optimizers that these paths are in, in the order of the state."""
        owners = self._optimizers.intersection(map(self._owner, paths))
        return [(keys, live) for keys, live in self._objects.items() if keys in owners]

    def is_in_model(self, keys: Keys) -> bool:
        """Whether the path is inside a module or an optimizer."""
        return (owner := self._owner(keys)) in self._params or owner in self._optimizers

    def is_in_stage_optimizers(self, keys: Keys) -> bool:
        """Whether the path is inside the optimizers of a pipeline's stages."""
        parents = (_tree.at(self._state, keys[:end]) for end in range(len(keys)))
        return any(map(_stages.are_of_stages, parents))

    def of(self, keys: Keys) -> str:
        """`weight`: a parameter or a moment. `mapped`: the restore adapts it. Else `value`."""
        owner = self._owner(keys)
        live, inside = self._objects.get(owner), keys[len(owner) :]
        if keys[:2] in self._of_trainer:
            return "mapped"
        if isinstance(live, Rng) or _data_position.is_loader(live) or _markers.PER_RANK in inside:
            return "mapped"
        if _rates.is_scheduler(live) and not _rates.PER_GROUP.isdisjoint(inside):
            return "mapped"
        if inside and owner in self._optimizers:
            return {"param_groups": "mapped", "state": "weight"}.get(inside[0], "value")
        return "weight" if inside and inside[0] in self._params.get(owner, ()) else "value"
