"""Plans how to restore objects: modules, optimizers, and everything else with
`state_dict` and `load_state_dict`.

`_loads` owns the order in which they load, and what happens if one refuses its state.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from tierkeep._restore._builder import Make, Source, key_of, own
from tierkeep._restore._copy_plan import Filling, facts_of
from tierkeep._restore._loads import Load, Stage
from tierkeep._rng import Rng, for_other_rank
from tierkeep._state import _markers, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state._tree import is_tensor
from tierkeep._state._types import MISSING
from tierkeep._torch import (
    _data_position,
    _fsdp1,
    _modules,
    _optimizers,
    _rates,
    _stateful,
    _tensors,
    _wrappers,
)
from tierkeep._torch._named_optimizer import NamedOptimizer, with_live_names
from tierkeep._torch._trained import Base, Trained


def _is_quantizer(model: Any, key: str, value: Any) -> bool:
    """Whether `value`, at `key` of the model's state, is a buffer of an observer or a fake
    quantizer without its final shape. That comes from the first batch, or from a restore.
    """
    path, _, name = str(key).rpartition(".")
    if name not in ("min_val", "max_val", "scale", "zero_point"):
        return False
    owner = functools.reduce(lambda m, n: getattr(m, n, None), filter(None, path.split(".")), model)
    return hasattr(owner, "calculate_qparams") and is_tensor(value) and value.numel() <= 1


class Job(NamedTuple):
    """How the job that saved the checkpoint differs from this one."""

    #: This rank, if it saves now and the checkpoint has no shard of it.
    new_rank: int | None = None
    #: This rank, if it never saves: it restores what another one has saved.
    guest: int | None = None
    worlds: _data_position.Worlds | None = None
    #: Maps the path of each optimizer to the names of its parameters, in order: as
    #: saved, and as they are now.
    saved_params: Mapping[str, list[str]] = MappingProxyType({})
    params: Mapping[str, list[str]] = MappingProxyType({})
    #: The paths of the optimizers whose moments FSDP1 has divided among the ranks.
    flat: Container[Keys] = ()


class Objects(Filling):
    """The part of a restore's plan that is about objects."""

    job = Job()

    def __init__(self, found: Source, **options: Any) -> None:
        super().__init__(found, **options)
        #: Learning rates that keep the script's value, and the schedulers that change them.
        self.rates: list[_rates.Rate] = []
        self.schedulers: list[Any] = []
        self.optimizers: list[Any] = []

    def match(self, saved: Any, live: Any, keys: Keys, included: bool = False) -> Make:
        """Plans the restore of the value at the path `keys` (see `_restore.Plan`)."""
        raise NotImplementedError

    def _match_object(self, saved: Any, live: Any, keys: Keys, included: bool) -> Make:
        tree = saved.tree if isinstance(saved, _markers.Object) else saved
        torch = _types.torch_if_imported()
        if torch is not None and isinstance(live, torch.nn.Module):
            return self._match_module(tree, live, keys, included)
        if isinstance(live, Trained):
            return self._match_trained(tree, live, keys, included)
        if not included:
            return lambda: live
        if isinstance(live, NamedOptimizer):
            tree = with_live_names(tree, live.known_names())
            live.expect(
                _optimizers.names_by_group(tree) if isinstance(tree, _markers.Mapping) else []
            )
        difference = live.differs(tree) if isinstance(live, Base) else None
        if difference := difference or self._pieces_differ(tree, live, keys):
            self._differ(keys, difference)
            return lambda: live
        if torch is not None and isinstance(live, torch.optim.Optimizer):
            self.optimizers.append(live)
            return self._match_optimizer(tree, live, keys)
        if hasattr(live, "tierkeep_params"):
            self.optimizers.append(getattr(live, "optimizer", live))
            difference = _optimizers.names_differ(tree, live.tierkeep_params())
            if difference:
                self._differ(keys, difference)
                return lambda: live
            return self._match_named(tree, live, keys)
        if _rates.is_scheduler(live):
            self.schedulers.append(live)
        now = live.state_dict()
        difference = _stateful.object_differs(saved, live, now)
        if difference:
            self._differ(keys, difference)
            return lambda: live
        if isinstance(live, Rng):
            make_tree = self._make_beside(tree, now, keys)
            self.last.append(lambda: self._load_numbers(live, make_tree(), keys))
            return lambda: live
        if _stateful.is_scaler(live) and getattr(tree, "entries", None) == [] and now:
            return lambda: _stateful.keep_scaler(live, place(keys))
        if type(live).__module__.startswith("tierkeep."):
            make_tree = self._make_beside(tree, now, keys)
            return self._load_checked(live, make_tree, keys, Stage.ADAPTER)
        return self._load_first(tree, live, now, keys)

    def _load_numbers(self, live: Rng, state: Any, keys: Keys) -> None:
        rank = self.job.new_rank
        if rank is None and live.has_other_seed(state):
            rank = self.job.guest
        if rank is None:
            is_own = self.job.guest is None
            _stateful.load(live, state if is_own else for_other_rank(state), place(keys))
        else:
            live.load_for_rank(state, rank)

    def _load_checked(self, live: Any, make_tree: Make, keys: Keys, stage: Stage) -> Make:
        """Plans an object of torch or tierkeep, whose saved state the plan has checked."""
        where, how = place(keys), _loader(live)
        if stage is Stage.OPTIMIZER:
            # torch's loader replaces attributes of the optimizer, and leaves the old values intact.
            self.loads.backup.add_container(vars(getattr(live, "optimizer", live)))
        self.loads.add(Load(where, live, stage, lambda: how(live, make_tree(), where)))
        return lambda: live

    def _load_first(self, tree: Any, live: Any, now: Any, keys: Keys, like: Any = MISSING) -> Make:
        """Plans an object whose `load_state_dict` may refuse. `now` is its current state. Its
        tensors are read first, into new memory, because the object may keep them. They go to the
        devices of the tensors in `like` (default: those in `now`).
        """
        where, how = place(keys), _loader(live)
        with self.reading_first():
            make_tree = self._make_beside(tree, now if like is MISSING else like, keys)

        def load() -> Any:
            state = make_tree()
            if _data_position.is_loader(live):
                state = _data_position.fitted(live, now, state, self.job.worlds, where)
            return how(live, state, where)

        def reload(old: Any) -> Any:
            return how(live, old, where)

        self.loads.add(Load(where, live, stage_of(live), load, now, reload))
        return lambda: live

    # -- modules -----------------------------------------------------------------------------

    def _match_trained(self, tree: Any, live: Trained, keys: Keys, included: bool) -> Make:
        make = self._match_module(tree, live.model, keys, included, live.frozen)
        rows = self.entries(tree, keys, live.frozen) if isinstance(tree, _markers.Mapping) else []
        saved = [name for name, _ in _wrappers.aligned(rows, _modules.module_state(live.model))]

        def load() -> Trained:
            make()
            live.keep(saved)
            return live

        return load

    def _match_module(
        self, tree: Any, live: Any, keys: Keys, included: bool, optional: Collection[str] = ()
    ) -> Make:
        """Plans a module. The checkpoint may lack the `optional` names."""
        if not isinstance(tree, _markers.Mapping):
            if included:
                self._differ(keys, f"saved as {_markers.kind(tree)}, a torch module in the state")
            return lambda: live
        if not _modules.needs_load_state_dict(live):
            self._match_rows(tree, live, keys, included, None, optional)
            return lambda: live
        where, strict = place(keys), self.strict and included and not optional
        with self.reading_first():
            makes: dict[str, Make] = {}
            current = self._match_rows(tree, live, keys, included, makes, optional)

        def load() -> Any:
            state = {key: make() for key, make in makes.items()}
            return _modules.load_module(live, state, current, strict, where)

        def reload(old: Any) -> Any:
            return _modules.load_module(live, old, current, False, where)

        if makes:
            names = frozenset(makes)
            self.loads.add(Load(where, live, Stage.MODULE, load, current, reload, names=names))
        return lambda: live

    def _match_rows(
        self,
        tree: Any,
        live: Any,
        keys: Keys,
        included: bool,
        makes: dict[str, Make] | None,
        optional: Collection[str],
    ) -> dict[str, Any]:
        """Plans the tensors of a module: into its own tensors, or into `makes` if the module loads
        by itself. Returns the module's current state.
        """
        current = _modules.module_state(live)
        rows = _wrappers.aligned(self.entries(tree, keys, current), current)
        for key, value in rows:
            below = (*keys, key)
            if not (included or self.include(below)):
                continue
            if self.exclude(below):
                if makes is not None and key in current:
                    makes[key] = functools.partial(current.get, key)
                continue
            if key not in current:
                self._extra(below)
                if not self.strict and makes is not None:
                    makes[key] = self.make(value, below)
            elif makes is None:
                self.match(value, current[key], below, True)
            else:
                resizes = _is_quantizer(live, key, current[key]) or (
                    isinstance(value, _markers.Tensor)
                    and is_tensor(current[key])
                    and self.replaces_empty(value, current[key], below)
                )
                makes[key] = self._beside(value, MISSING if resizes else current[key], below)
        saved_keys = {*optional, *(key for key, _ in rows)}
        for key in current:
            if included and key not in saved_keys and not self.exclude((*keys, key)):
                self.lacks = True
                self._only_here((*keys, key))
        return current

    def _beside(self, saved: Any, live: Any, keys: Keys) -> Make:
        """Plans new memory for a value that `load_state_dict` will copy from. Records a difference
        if a tensor does not fit `live`.
        """
        if isinstance(saved, _markers.Tensor) and is_tensor(live) and not _tensors.is_lazy(live):
            facts = self._fits(saved, live, keys)
            if facts is not None and "sharded" in facts:
                return self._cut_like(saved, live, keys)
        return self.make(saved, keys)

    def _make_beside(self, saved: Any, live: Any, keys: Keys) -> Make:
        """Plans new values. Tensors go to the devices of the tensors in `live`."""
        if self.exclude(keys):
            return lambda: live
        if isinstance(saved, _markers.Foreign):
            saved = self.foreign(saved, keys)
        if isinstance(saved, _markers.Mapping) and isinstance(live, dict):
            rows = [
                (key, self._make_beside(value, live.get(key, MISSING), (*keys, key)))
                for key, value in self.entries(saved, keys, live)
            ]
            return lambda: _types.make_mapping(saved, _made(rows), live)
        if type(saved) in (list, tuple) and type(live) is type(saved):
            there = [*live, *[MISSING] * len(saved)]
            kept = own(saved, len(live))
            items = [self._make_beside(v, there[i], (*keys, i)) for i, v in enumerate(kept)]
            return lambda: type(saved)(make() for make in items)
        if isinstance(saved, _markers.Tensor) and is_tensor(live):
            facts = facts_of(live, keys)
            if "sharded" in facts and facts["shape"] == self.entry(saved, keys)[1]:
                return self._cut_like(saved, live, keys)
        make = self.make(saved, keys)
        if isinstance(saved, _markers.Tensor) and (device := _tensors.device_of(live)) is not None:
            return lambda: make().to(device)
        return make

    # -- optimizers --------------------------------------------------------------------------

    def _match_optimizer(self, tree: Any, live: Any, keys: Keys) -> Make:
        where = place(keys)
        saved, params = self.job.saved_params.get(where), self.job.params.get(where)
        if saved and params and saved != params and not set(saved).isdisjoint(params):
            # The parameters have another order, or some are others: match them by name.
            named = _optimizers.by_name(tree, saved)
            if named is not None:
                make = self._match_named(named, NamedOptimizer.of(live, params), keys)
                return lambda: make() and live
        difference = _optimizers.groups_differ(tree, live) or self._moments_differ(
            tree, live, _optimizers.params_by_index(live), keys
        )
        if difference:
            self._differ(keys, difference)
            return lambda: live
        now = _optimizers.optimizer_state(live)
        if now is not MISSING:
            self._keep_rates(tree, live, now.get("param_groups", []), keys)
        if not _optimizers.loads_by_reference(live):
            return self._load_first(tree, live, now, keys)
        if _optimizers.may_refuse(live):
            like = {**now, "state": dict(now["state"])}
            self._add_moments(tree, like, _optimizers.params_by_index(live), keys)
            return self._load_first(tree, live, now, keys, like)
        # Moments that the optimizer already has are overwritten in place.
        self._add_moments(tree, now, _optimizers.params_by_index(live), keys)
        make_tree = self._make_with(tree, now, keys)
        return self._load_checked(live, make_tree, keys, Stage.OPTIMIZER)

    def _keep_rates(self, tree: Any, live: Any, groups: list[dict[str, Any]], keys: Keys) -> None:
        """Plans to keep the learning rates that are excluded and that a scheduler
        changes. `groups` are the parameter groups of `live`, with parameters by number or
        by name as in the saved `tree`.
        """
        saved = dict(getattr(tree, "entries", ())).get("param_groups")
        if not self.exclude or type(saved) is not list:
            return
        rows = [dict(getattr(group, "entries", ())) for group in saved]
        of_param = {param: number for number, row in enumerate(rows) for param in row["params"]}
        for index, group in enumerate(groups):
            number = next((of_param[p] for p in group["params"] if p in of_param), None)
            if number is None or not self._is_excluded((*keys, "param_groups", number, "lr")):
                continue
            rate = _rates.kept(live, index, group, rows[number])
            if rate is not None:
                self.rates.append(rate)

    def _is_excluded(self, keys: Keys) -> bool:
        return any(self.exclude(keys[:depth]) for depth in range(1, len(keys) + 1))

    def keep_optimizer(self, saved: Any, live: Any, keys: Keys) -> None:
        """For an excluded value: if `live` is an optimizer, it stays as it is, but a scheduler that
        is restored must still start from the optimizer's own learning rates.
        """
        torch, tree = _types.torch_if_imported(), getattr(saved, "tree", saved)
        if torch is not None and isinstance(live, torch.optim.Optimizer):
            now = _optimizers.optimizer_state(live)
            if now is not MISSING:
                self._keep_rates(tree, live, now.get("param_groups", []), keys)

    def _pieces_differ(self, tree: Any, live: Any, keys: Keys) -> str | None:
        """Why the saved moments are not those of this rank's pieces of FSDP1's parameters. None if
        they are, or if `live` is no optimizer of FSDP1.
        """
        is_named = isinstance(live, NamedOptimizer)
        optimizer, worlds = live.optimizer if is_named else live, self.job.worlds
        if not isinstance(tree, _markers.Mapping) or not _fsdp1.is_flat(optimizer):
            return None
        params = live.tierkeep_params() if is_named else _optimizers.params_by_index(live)
        if keys in self.job.flat and worlds is not None and worlds.saved != worlds.now:
            why = f"saved on {worlds.saved} ranks, and this job has {worlds.now}"
        elif self._moments_differ(tree, optimizer, params, keys):
            why = "saved with other ranks, another sharding strategy or another optimizer"
        else:
            return None
        return (
            f"{why}, but FSDP1's moments fit only the ranks and sharding that saved them. Start as "
            f"before, or leave them out with restore(exclude={[place(keys)]}). To change ranks "
            f"later, {_fsdp1.WAY_OUT}"
        )

    def _moments_differ(
        self, tree: Any, live: Any, params: dict[Any, Any], keys: Keys
    ) -> str | None:
        """Why the saved moments fit neither these parameters nor this optimizer; None
        if they fit.
        """
        state = dict(self.entries(tree, keys)).get("state")
        if not _optimizers.has_known_moments(live) or not isinstance(state, _markers.Mapping):
            return None
        for index, of_param in self.entries(state, (*keys, "state"), params):
            moments = dict(getattr(of_param, "entries", ()))
            others = _optimizers.other_moments(live, moments)
            if others is not None:
                return (
                    f"saved by another optimizer: its state {others} "
                    f"(restore(exclude={[place(keys)]}) leaves this optimizer as it is)"
                )
            param = params.get(index)
            # A lazy parameter gets its shape when the model is restored.
            shape = None if param is None or _tensors.is_lazy(param) else tuple(param.shape)
            for name, moment in moments.items():
                if name not in _optimizers.MOMENTS or not isinstance(moment, _markers.Tensor):
                    continue
                saved = self.entry(moment, keys)[1]
                if shape is not None and saved != shape:
                    return (
                        f"its parameters have other shapes, or another order: {name} of parameter "
                        f"{index} was saved with shape {list(saved)}, the parameter has shape "
                        f"{list(shape)}"
                    )
        return None

    def _match_named(self, tree: Any, live: Any, keys: Keys) -> Make:
        """Plans an optimizer that names its parameters."""
        # New moments lie on the device of their parameter and are sharded like it. Existing moments
        # are overwritten in place.
        now, params = live.state_dict(), live.tierkeep_params()
        optimizer, groups = getattr(live, "optimizer", live), now["param_groups"]
        names, count = _optimizers.in_groups(tree), len(_optimizers.saved_groups(tree))
        self._match_names(params, names, keys)
        if self.strict_both and count > len(groups) and not names <= {*params}:
            # The names themselves are differences already.
            have = f"saved with {count} parameter groups, in the state {len(groups)}"
            way_out = "call add_param_group before restore"
            self.differences.append(f"{place(keys)}: {have}: {way_out}")
        self._keep_rates(tree, optimizer, groups, keys)
        like = {**now, "state": dict(now["state"])}
        like["param_groups"] = _optimizers.groups_like(tree, groups)
        self._add_moments(tree, like, params, keys)
        if _optimizers.may_refuse(optimizer):
            return self._load_first(tree, live, now, keys, like)
        make_tree = self._make_with(tree, like, keys)
        return self._load_checked(live, make_tree, keys, Stage.OPTIMIZER)

    def _match_names(self, params: Collection[Any], saved: Collection[Any], keys: Keys) -> None:
        """Compares the names of the optimizer's parameters with the saved names, and
        records the differences.
        """
        missing = [name for name in params if name not in saved]
        self.lacks = self.lacks or bool(missing)
        # Parameter groups that were merged from several ranks do not name all parameters. Those are
        # matched by their moments.
        if not self.others:
            for name in missing:
                self._only_here((*keys, name))
        for name in sorted(set(saved).difference(params), key=str):
            self._extra((*keys, name))

    def _add_moments(
        self, tree: _markers.Mapping, hints: Any, params: dict[Any, Any], keys: Keys
    ) -> None:
        """Adds memory to `hints` for the moments that a new optimizer does not have yet: on the
        device of their parameter, and sharded like it.
        """
        state = hints.get("state") if isinstance(hints, dict) else None
        saved = dict(self.entries(tree, keys)).get("state")
        if not isinstance(state, dict) or not isinstance(saved, _markers.Mapping):
            return
        if self.exclude((*keys, "state")):
            return
        for index, of_param in self.entries(saved, (*keys, "state"), params):
            param = params.get(index)
            if param is None or index in state or not isinstance(of_param, _markers.Mapping):
                continue
            where = (*keys, "state", index)
            if self.exclude(where):
                continue
            state[index] = {}
            if _tensors.is_plain(param):
                continue  # Its moments get new memory on the CPU, like any other tensor.
            for name, value in self.entries(of_param, where):
                if name != "step" and isinstance(value, _markers.Tensor):
                    like = _tensors.empty_like_param(param, *self.entry(value, where))
                    state[index][name] = like

    def _make_with(self, saved: Any, live: Any, keys: Keys) -> Make:
        """Plans new containers. Live tensors are filled in place if they fit; the
        others are new.
        """
        if self.exclude(keys):
            return lambda: live
        if isinstance(saved, _markers.Mapping) and isinstance(live, dict):
            rows = [
                (key, self._make_with(value, live.get(key, MISSING), (*keys, key)))
                for key, value in self.entries(saved, keys, live)
            ]
            return lambda: _types.make_mapping(saved, _made(rows))
        if type(saved) is list and type(live) is list and saved:
            there = [*live, *[MISSING] * len(saved)]
            kept = own(saved, len(live))
            items = [self._make_with(v, there[i], (*keys, i)) for i, v in enumerate(kept)]
            return lambda: [make() for make in items]
        if isinstance(saved, _markers.Tensor) and is_tensor(live):
            facts = facts_of(live, keys)
            fits = (facts["dtype"], facts["shape"]) == self.entry(saved, keys)
            free = "sharded" in facts or key_of(saved, facts["shape"]) not in self.targets
            if fits and free and facts.get("writable", True) and not saved.param:
                self.into(saved, live, keys, facts)
                return lambda: live
        return self.make(saved, keys)


def _loader(live: Any) -> Callable[[Any, Any, str], Any]:
    torch = _types.torch_if_imported()
    is_optimizer = torch is not None and isinstance(live, torch.optim.Optimizer)
    return _optimizers.load_optimizer if is_optimizer else _stateful.load


def stage_of(live: Any) -> Stage:
    """When `live` loads. An optimizer may read the weights while it loads, and so may an object
    that holds tensors, a module or an optimizer.
    """
    torch = _types.torch_if_imported()
    if torch is None:
        return Stage.EARLY
    if isinstance(live, torch.optim.Optimizer) or hasattr(live, "tierkeep_params"):
        return Stage.OPTIMIZER
    if type(live).__module__.startswith(("torch.", "torchdata.")):
        return Stage.EARLY
    kinds = (torch.Tensor, torch.nn.Module, torch.optim.Optimizer)
    held = list(getattr(live, "__dict__", {}).values())
    held += [one for value in held if isinstance(value, list | tuple) for one in value]
    held += [one for value in held if isinstance(value, dict) for one in value.values()]
    return Stage.HOLDER if any(isinstance(value, kinds) for value in held) else Stage.EARLY


def _made(rows: Iterable[tuple[Any, Make]]) -> dict[Any, Any]:
    """The values of a mapping. Leaves out entries that are excluded and have no live value."""
    values = ((key, make()) for key, make in rows)
    return {key: value for key, value in values if value is not MISSING}
