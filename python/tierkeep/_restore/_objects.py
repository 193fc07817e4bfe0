"""Plans the restore of objects: everything with `state_dict` and `load_state_dict`.

# Invariants

- After a restore, an object is as its own `load_state_dict(state_dict())` would have left it,
  called once. `_modules` and `_optimizers` take a faster path only for code that they know.

`_loads` owns the order in which objects load, and what happens if one refuses its state.
"""

from __future__ import annotations

import functools
import itertools
from typing import Any

from tierkeep._base import _advice
from tierkeep._base._advice import some
from tierkeep._restore import _arguments, _nested, _reached
from tierkeep._restore._context import Context
from tierkeep._restore._loads import Load, Stage
from tierkeep._restore._modules import ModulePlan
from tierkeep._restore._optimizers import Optimizers
from tierkeep._state import _encoded, _markers, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state._rng import Rng, for_other_gpus, for_other_rank
from tierkeep._state.torch import _data_position, _rates, _shard_sums, _stateful, _tensors
from tierkeep._state.torch._modules import module_state
from tierkeep._state.torch._trained import Base, Trained

#: So many items show what a container holds. A loader may hold millions of rows.
_ITEMS_MAX = 1000


class Objects:
    """The part of a restore's plan that is about objects."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.optimizers = Optimizers(context)
        # The bases of the models that are restored.
        self._bases: list[Base] = []

    def match(self, saved: Any, live: Any, keys: Keys, included: bool) -> None:
        """Plans the object `live` at the path `keys`."""
        context, is_module = self._context, _types.is_module(live)
        tree = _markers.bare(saved)
        if included and isinstance(tree, _markers.Pickle) and (is_module or tree is saved):
            # `allow_pickle` names the type of this object, or that of its dict.
            _arguments.load_with_undo(
                context,
                tree,
                live,
                keys,
                stage=Stage.MODULE if is_module else stage_of(live),
                now=live.state_dict(),
                adapt=lambda value: value.state_dict() if tree is saved else value,
            )
        elif is_module:
            ModulePlan(context, live, keys).match(tree, included)
        elif isinstance(live, Trained):
            names = ModulePlan(context, live.model, keys, live.frozen).match(tree, included)
            context.last.append(lambda: live.keep(names))
            # Only the ranks whose part of a frozen tensor has changed have saved it.
            context.differences.lacks |= bool(live.frozen) and self._is_resharded(live.model, keys)
            if included or any(context.include((*keys, name)) for name in names):
                self._bases.append(live.base)
        elif isinstance(live, Base):
            context.differences.lacks |= live.is_resharded(tree)
            if included and (difference := live.differs(tree)):
                context.differences.add(keys, difference)
            elif not included and live in self._bases and (difference := live.differs(tree)):
                context.differences.warnings.append(f"the restored model was {difference}")
        elif included and stage_of(live) is Stage.OPTIMIZER:
            self.optimizers.match(tree, live, keys)
        elif included:
            tree, parts = _reached.split(tree)
            now = self.optimizers.state_of_holder(live)
            if difference := _stateful.object_differs(saved, live, now):
                context.differences.add(keys, difference)
            else:
                self._match_other(tree, live, now, keys)
                self.optimizers.reached.match(parts, live, keys)

    def _is_resharded(self, model: Any, keys: Keys) -> bool:
        """Whether this rank holds other parts of `model` than it has saved. Checkpoints of earlier
        releases have no other record of their sharding.
        """
        if self._context.job.is_resized:
            return True
        boxes, prefix = getattr(self._context.builder.found, "boxes", ()), f"{place(keys)}/"
        saved = {(tuple(at), tuple(size)) for name, at, size in boxes if name.startswith(prefix)}
        tensors = filter(_shard_sums.is_sharded, module_state(model).values()) if saved else ()
        live = (box for tensor in tensors for box in _shard_sums.boxes_of(tensor))
        return not saved <= {(tuple(at), tuple(box.shape)) for at, box in live}

    def match_accessors(self, saved: Any, live: Any, keys: Keys) -> None:
        """Plans an object that has `get_state` and `set_state` instead."""
        accessors = _encoded.accessors(live)
        assert accessors is not None
        worlds = self._context.job.worlds
        if worlds is not None and worlds.saved != worlds.now:
            self._context.differences.warnings.append(
                f"{place(keys)}: its state was saved with {worlds.saved} ranks, and the job has "
                f"{worlds.now} now. If each rank reads its own part of the data or draws its own "
                "numbers, some are now repeated or skipped: set its position after the restore"
            )
        _arguments.load_with_undo(
            self._context,
            saved,
            live,
            keys,
            load=lambda _, state, where: _stateful.load(accessors, state, where),
            # Late, because a loader may draw from this generator while it loads.
            stage=Stage.HOLDER,
            now=accessors.state_dict(),
        )

    def _match_other(self, tree: Any, live: Any, now: Any, keys: Keys) -> None:
        context, where = self._context, place(keys)
        is_scaler = _types.is_a(live, "torch.amp.grad_scaler", "GradScaler")
        if isinstance(live, Rng):
            make = _arguments.planned(context, tree, now, keys)
            context.last.append(lambda: self.load_numbers(live, make(), keys))
        elif is_scaler and getattr(tree, "entries", None) == [] and now:
            context.last.append(lambda: _stateful.keep_scaler(live, where))
        elif type(live).__module__.startswith("tierkeep."):
            like = live.tierkeep_template(tree) if hasattr(live, "tierkeep_template") else now
            make = _arguments.planned(context, tree, like, keys)
            put = functools.partial(_stateful.load, live, where=where)
            if like and like is not now:
                put = functools.partial(_nested.load, context.loads, live, loader=put)
            context.loads.add(Load(where, live, Stage.ADAPTER, lambda: put(make())))
        else:
            is_known = _data_position.is_loader(live) or _rates.is_scheduler(live)
            if not is_known and (shared := _sharing(now, keys)):
                context.last.append(lambda: self._check_sharing(live, keys, shared))
            _arguments.load_with_undo(
                context,
                tree,
                live,
                keys,
                stage=stage_of(live),
                now=now,
                adapt=lambda state: self._adapted(live, now, state, keys),
            )

    def _check_sharing(self, live: Any, keys: Keys, before: set[Keys]) -> None:
        if lost := sorted(map(place, before - _sharing(live.state_dict(), keys))):
            self._context.differences.warnings.append(
                f"{some(lost)} shared memory before the restore, and are separate now. If they "
                "must stay shared, make load_state_dict copy into them or create the views again"
            )

    def _adapted(self, live: Any, now: Any, state: Any, keys: Keys) -> Any:
        """The saved state of a scheduler or a loader, adapted to the changes of the job."""
        if _rates.is_scheduler(live):
            return self.optimizers.for_scheduler(live, now, state)
        if not _data_position.is_loader(live):
            return state
        job, where = self._context.job, place(keys)
        saved = job.saved_settings.get(place((*keys, _data_position.LENGTH)))
        length = _data_position.dataset_length(live)
        if saved is not None and saved != length:
            advice = _advice.offer_exclusion(
                "start at its first row with {}", where, otherwise=_advice.new_run()
            )
            self._context.differences.warnings.append(
                f"{where}: the position was saved in a dataset of {saved} rows, and the dataset "
                f"has {length} now. The loader skips as many rows as it had read. If this is "
                f"another dataset, {advice}"
            )
        if _data_position.is_iterating(live):
            self._context.differences.warnings.append(
                f"{where}: an iterator that was created before the restore keeps its old position. "
                "Call iter() on the loader after restore"
            )
        before = job.saved_settings.get(place((*keys, _data_position.REPLICAS)))
        replicas = _data_position.replicas(live)
        worlds = _data_position.WorldSizes(before, replicas) if before and replicas else job.worlds
        return _data_position.fitted(live, now, state, worlds, where)

    def load_numbers(self, live: Rng, state: Any, keys: Keys) -> None:
        """Loads `state`, or derives numbers from it if another rank has saved it."""
        rank = self._context.job.new_rank
        if rank is None and live.has_other_seed(state):
            rank = self._context.job.guest
        if rank is None:
            if self._context.job.guest is None:
                state = for_other_gpus(state, self._context.builder.placement.moves)
            else:
                state = for_other_rank(state)
            _stateful.load(live, state, place(keys))
        else:
            live.load_for_rank(state, rank)


def _sharing(state: Any, keys: Keys) -> set[Keys]:
    """The paths of the entries of an object's state that are one list, dict or storage."""
    owners: dict[int, list[Keys]] = {}
    for key, value in state.items() if isinstance(state, dict) else ():
        if type(value) in (list, dict):
            owners.setdefault(id(value), []).append((*keys, key))
        elif _tensors.is_dense(value) and (address := value.untyped_storage().data_ptr()):
            owners.setdefault(address, []).append((*keys, key))
    return {path for paths in owners.values() if len(paths) > 1 for path in paths}


def stage_of(live: Any) -> Stage:
    """When `live` loads. An optimizer may read the weights while it loads, and so may an object
    that holds tensors, a module or an optimizer.
    """
    torch = _types.torch_if_imported()
    if torch is None:
        return Stage.EARLY
    if _types.is_optimizer(live) or hasattr(live, "tierkeep_params"):
        return Stage.OPTIMIZER
    if type(live).__module__.startswith(("torch.", "torchdata.")):
        return Stage.EARLY
    kinds = (torch.Tensor, torch.nn.Module, torch.optim.Optimizer)
    held = list(getattr(live, "__dict__", {}).values())
    lists = [value for value in held if isinstance(value, list | tuple)]
    held += [one for value in lists for one in itertools.islice(value, _ITEMS_MAX)]
    dicts = [value for value in held if isinstance(value, dict)]
    held += [one for value in dicts for one in itertools.islice(value.values(), _ITEMS_MAX)]
    return Stage.HOLDER if any(isinstance(value, kinds) for value in held) else Stage.EARLY
