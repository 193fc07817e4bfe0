"""Plans the restore of optimizers, and keeps their schedulers consistent with them.

# Invariants

- Moments go to the parameter with the saved name, whatever its position or rank is now.
- State that cannot be matched by name is restored only if the parameters have their saved order.
"""

from __future__ import annotations

import collections
import contextlib
import functools
from collections.abc import Callable
from typing import Any

from tierkeep._base import _advice
from tierkeep._restore import _arguments, _reached, _sharded_subclasses
from tierkeep._restore._context import Context
from tierkeep._restore._loads import Load, Stage
from tierkeep._restore._saved_shards import CannotReshardError
from tierkeep._state import _markers, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state._types import MISSING
from tierkeep._state.torch import _fsdp1, _masks, _optimizers, _rates, _reach, _stateful, _tensors
from tierkeep._state.torch._first_moments import FirstMoments
from tierkeep._state.torch._named_optimizer import NamedOptimizer, with_live_names
from tierkeep.errors import InvalidError


class Optimizers:
    """The part of a restore's plan that is about optimizers."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._builder, self._differences = context.builder, context.differences
        self._optimizers: dict[str, Any] = {}
        self._schedulers: list[Any] = []
        #: Learning rates that keep the script's value.
        self._rates: list[_rates.Rate] = []
        #: The optimizers whose parameter groups are not in their saved positions, by id.
        self._regrouped: dict[int, Any] = {}
        #: The moments that were saved from the CPU beside a parameter on a GPU, as the optimizer,
        #: the parameter, the name, and the live moment or None.
        self._offloaded: list[tuple[Any, Any, Any, Any]] = []
        self.reached = _reached.Reached(context, self.match)
        #: The paths of the optimizers that were saved with inner ones, which have no names.
        self._ordered: set[Keys] = set()

    def match(self, tree: Any, live: Any, keys: Keys) -> None:
        """Plans an optimizer of torch, or one that names its parameters."""
        tree, parts = _reached.split(tree)
        if _reach.INNER in parts and not self._context.exclude((*keys, _reach.INNER)):
            self._ordered.add(keys)
        self._match_own(tree, live, keys)
        self.reached.match(parts, live, keys)

    def _match_own(self, tree: Any, live: Any, keys: Keys) -> None:
        job = self._context.job
        if job.is_from_dict and keys[0] == "optim" and place(keys) not in job.saved_params:
            live = _optimizers.unnamed(live)  # Without saved names, only the order is known.
        if isinstance(live, NamedOptimizer):
            tree = with_live_names(self._named_by_record(tree, live, keys), live.known_names())
        self._optimizers[place(keys)] = _optimizers.unnamed(live)
        if difference := self._pieces_differ(tree, live, keys):
            self._differences.add(keys, difference)
        elif not hasattr(live, "tierkeep_params"):
            self._match_plain(tree, live, keys)
        elif difference := _optimizers.names_differ(tree, live.tierkeep_params()):
            self._differences.add(keys, difference)
        else:
            self._match_named(tree, live, keys)

    def _named_by_record(self, tree: Any, live: NamedOptimizer, keys: Keys) -> Any:
        """`tree` with names for its parameters, if a plain optimizer of the same ones saved it."""
        paths = self._context.job.saved_params.get(place(keys), ())
        names = [path.partition(".")[2] for path in paths]  # Without the model's key.
        names = _masks.like(names, live.tierkeep_params())
        if not names or sorted(names) != sorted(map(str, live.tierkeep_params())):
            return tree
        return _optimizers.by_name(tree, names) or tree

    def state_of_holder(self, live: Any) -> Any:
        """`live.state_dict()`. Notes the parts of it that come from optimizers, whose new moments
        must be sharded like their parameters.
        """

        def note(optimizer: Any, now: Any) -> None:
            def with_moments(tree: Any, keys: Keys) -> Any:
                state = dict(now["state"])
                params = _optimizers.params_by_index(optimizer)
                self._add_moments(tree, optimizer, state, params, keys)
                return state

            if _optimizers.is_standard(now):
                self._context.held[id(now["state"])] = with_moments

        with contextlib.ExitStack() as hooks:
            for optimizer in _optimizers.held_by(live):
                hooks.enter_context(optimizer.register_state_dict_post_hook(note))
            return live.state_dict()

    def for_scheduler(self, scheduler: Any, now: Any, saved: Any) -> Any:
        """The state for a scheduler of torch to load. `now` is its current state."""
        self._schedulers.append(scheduler)
        optimizer: Any = getattr(scheduler, "optimizer", None)
        rates = saved.get("_last_lr") if self._builder.others and optimizer else None
        if rates and len(rates) != len(optimizer.param_groups):
            self._regrouped[id(optimizer)] = optimizer  # It has groups of other ranks now.
        return _rates.with_live_groups(saved, now) if id(optimizer) in self._regrouped else saved

    def put_rates_of(self, other: Optimizers) -> None:
        """Gives the schedulers of this part the rates that another part has kept."""
        _rates.put(other._rates, self._schedulers)

    def finish(self) -> None:
        """Called after all objects have loaded."""
        restored = [rate for one in self._regrouped.values() for rate in _rates.current(one)]
        _rates.put(restored + self._rates, self._schedulers)
        uses = collections.Counter(id(row[3]) for row in self._offloaded)
        for row in self._offloaded:
            _optimizers.return_to_cpu(*row, is_shared=uses[id(row[3])] > 1)
        casts, replaced = set(self._context.copies.cast.values()), self._context.replaced
        for where, optimizer in self._optimizers.items():
            if casts:
                _optimizers.cast_moments(optimizer, casts)
            for param in _optimizers.params_by_index(optimizer).values() if replaced else ():
                if id(param) in replaced:
                    raise InvalidError(
                        f"the module's loader replaced the parameter {replaced[id(param)]}, so "
                        f"{where} would not train it. Make the loader assign to its `.data`. Or "
                        "restore the module first with include= and read_only=True, then create "
                        "the optimizer, and restore the rest with exclude="
                    )

    def _match_plain(self, tree: Any, live: Any, keys: Keys) -> None:
        where, job = place(keys), self._context.job
        saved, names = job.saved_params.get(where), job.params.get(where)
        if saved and names and saved != names:
            saved = _masks.like(saved, names)
        if saved and names and saved != names and not set(saved).isdisjoint(names):
            # The parameters have another order, or some are others: match them by name.
            tree = _optimizers.by_name(tree, saved) or tree
            if not _optimizers.has_names(tree, names):
                self._refuse_other_order(keys, "its state")
                return
        if names and _optimizers.has_names(tree, names):
            self._match_named(tree, NamedOptimizer.of(live, names), keys)
            return
        if names and isinstance(tree, _markers.Mapping):
            # `OptimizerState` saves the names without the model's key.
            short = [name.partition(".")[2] for name in names]
            named = with_live_names(tree, short)
            if len(set(short)) == len(short) and _optimizers.has_names(named, short):
                self._match_named(named, NamedOptimizer.of(live, short), keys)
                return
        if difference := _optimizers.groups_differ(tree, live):
            self._differences.add(keys, difference)
            return
        params = _optimizers.params_by_index(live)

        def check() -> None:
            if difference := self._moments_differ(tree, live, params, keys):
                self._differences.add(keys, difference)

        self._context.checks.append(check)
        like = now = _optimizers.optimizer_state(live)
        if _optimizers.is_standard(now):
            self._keep_rates(tree, live, now["param_groups"], keys)
            like = {**now, "state": dict(now["state"])}
            self._add_moments(tree, live, like["state"], params, keys)
        self._add_load(tree, live, now, like, keys)

    def _match_named(self, tree: Any, live: Any, keys: Keys) -> None:
        now, params = live.state_dict(), live.tierkeep_params()
        optimizer, groups = _optimizers.unnamed(live), now["param_groups"]
        saved, names = _optimizers.names_by_group(tree), _optimizers.in_groups(tree)
        for name in params:
            if name not in names:
                self._differences.only_in_state((*keys, name))
        for name in sorted(names.difference(params), key=str):
            self._differences.only_in_checkpoint((*keys, name))
        if self._differences.strict_both and len(saved) > len(groups) and not names <= {*params}:
            have = f"saved with {len(saved)} parameter groups, in the state {len(groups)}"
            self._differences.add(keys, f"{have}: call add_param_group before restore")
        if [name for group in saved for name in group] != list(params):
            for key in _optimizers.positional_keys(tree, optimizer):
                if not self._context.exclude((*keys, key)):
                    self._refuse_other_order(keys, f"its {key!r}")
            if keys in self._ordered:
                self._refuse_other_order(keys, "the state of its inner optimizer")
        self._keep_rates(tree, optimizer, groups, keys)
        like = {**now, "state": dict(now["state"])}
        like["param_groups"] = _optimizers.groups_like(tree, groups)
        if list(map(id, like["param_groups"])) != [id(group) for group in groups]:
            self._regrouped[id(optimizer)] = optimizer
        self._add_moments(tree, optimizer, like["state"], params, keys)
        self._add_load(tree, live, now, like, keys)

    def _refuse_other_order(self, keys: Keys, what: str) -> None:
        advice = _advice.offer_exclusion(", or reset it with {}", place(keys))
        self._differences.add(
            keys,
            f"saved with other parameters or in another order, and {what} cannot be matched by "
            f"name. Give it the parameters as before{advice}",
        )

    def _add_load(self, tree: Any, live: Any, now: Any, like: Any, keys: Keys) -> None:
        context, where, optimizer = self._context, place(keys), _optimizers.unnamed(live)
        load: Callable[[Any, Any, str], Any] = _optimizers.load_optimizer
        if hasattr(live, "tierkeep_params"):
            load = _stateful.load
        if _optimizers.may_refuse(optimizer):
            _arguments.load_with_undo(
                context, tree, live, keys, load=load, stage=Stage.OPTIMIZER, now=now, like=like
            )
            return
        strides = self._builder.strides
        if _optimizers.has_known_moments(optimizer):
            self._builder.strides = {}  # Fused kernels need the format that the parameter has now.
        make = _arguments.planned(context, tree, like, keys, in_place=True)
        self._builder.strides = strides
        # torch's loader replaces attributes of the optimizer, and leaves the old values intact.
        context.loads.backup.add_container(vars(optimizer))
        context.loads.add(Load(where, live, Stage.OPTIMIZER, lambda: load(live, make(), where)))

    def _keep_rates(self, tree: Any, live: Any, groups: list[dict[str, Any]], keys: Keys) -> None:
        """Plans to keep the learning rates that are excluded and that a scheduler
        changes. `groups` are the parameter groups of `live`, with parameters by number or
        by name as in the saved `tree`.
        """
        saved = dict(getattr(tree, "entries", ())).get("param_groups")
        if not self._context.exclude or type(saved) is not list:
            return
        rows = [dict(getattr(group, "entries", ())) for group in saved]
        of_param = {param: number for number, row in enumerate(rows) for param in row["params"]}
        for index, group in enumerate(groups):
            number = next((of_param[p] for p in group["params"] if p in of_param), None)
            if number is None or not self._context.exclude.covers(
                (*keys, "param_groups", number, "lr")
            ):
                continue
            # A rate may be a tensor, which must be read now.
            rates = [rows[number].get(name) for name in ("initial_lr", "lr")]
            initial, lr = self._context.shards.new_builder().build(rates, keys, None)
            rate = _rates.kept(live, index, group, {"initial_lr": initial, "lr": lr})
            if rate is not None:
                self._rates.append(rate)

    def keep(self, saved: Any, live: Any, keys: Keys) -> None:
        """For an excluded value: if `live` is an optimizer, it stays as it is, but a scheduler that
        is restored must still start from the optimizer's own learning rates.
        """
        tree = getattr(saved, "tree", saved)
        self.reached.match_weights(tree, live, keys)
        if _types.is_optimizer(live):
            now = _optimizers.optimizer_state(live)
            if now is not MISSING:
                self._keep_rates(tree, live, now.get("param_groups", []), keys)

    def _pieces_differ(self, tree: Any, live: Any, keys: Keys) -> str | None:
        """Why the saved moments are not those of this rank's pieces of FSDP1's parameters. None if
        they are, or if `live` is no optimizer of FSDP1.
        """
        is_named = isinstance(live, NamedOptimizer)
        optimizer, worlds = live.optimizer if is_named else live, self._context.job.worlds
        if not isinstance(tree, _markers.Mapping) or not _fsdp1.is_flat(optimizer):
            return None
        params = live.tierkeep_params() if is_named else _optimizers.params_by_index(live)
        if keys in self._context.job.flat and worlds is not None and worlds.saved != worlds.now:
            why = f"saved on {worlds.saved} ranks, and this job has {worlds.now}"
        elif self._moments_differ(tree, optimizer, params, keys):
            why = "saved with other ranks, another sharding strategy or another optimizer"
        else:
            return None
        advice = _advice.offer_exclusion(", or leave them out with {}", place(keys))
        return (
            f"{why}, but FSDP1's moments fit only the ranks and sharding that saved them. Start as "
            f"before{advice}. To change ranks later, {_fsdp1.WAY_OUT}"
        )

    def _moments_differ(
        self, tree: Any, live: Any, params: dict[Any, Any], keys: Keys
    ) -> str | None:
        """Why the saved moments fit neither these parameters nor this optimizer; None
        if they fit.
        """
        state = dict(self._builder.entries(tree, keys)).get("state")
        if not _optimizers.has_known_moments(live) or not isinstance(state, _markers.Mapping):
            return None
        for index, of_param in self._builder.entries(state, (*keys, "state"), params):
            moments = dict(getattr(of_param, "entries", ()))
            others = _optimizers.other_moments(live, moments)
            if others is not None:
                advice = _advice.offer_exclusion(". To begin with a new one, use {}", place(keys))
                return f"saved by another optimizer: its state {others}{advice}"
            param = params.get(index)
            # A parameter may get its shape when the model is restored.
            is_open = _tensors.is_lazy(param) or id(param) in self._context.resized
            shape = None if param is None or is_open else tuple(param.shape)
            for name, moment in moments.items():
                if name not in _optimizers.MOMENTS or not isinstance(moment, _markers.Tensor):
                    continue
                saved = self._builder.entry(moment, keys)[1]
                if shape is not None and saved != shape:
                    return (
                        f"its parameters have other shapes, or another order: {name} of parameter "
                        f"{index} was saved with shape {list(saved)}, the parameter has shape "
                        f"{list(shape)}"
                    )
        return None

    def _add_moments(
        self,
        tree: _markers.Mapping,
        optimizer: Any,
        state: dict[Any, Any],
        params: dict[Any, Any],
        keys: Keys,
    ) -> None:
        """Adds memory to `state` for the moments that a new optimizer does not have yet: on the
        device of their parameter, and sharded like it.
        """
        saved = dict(self._builder.entries(tree, keys)).get("state")
        if not isinstance(saved, _markers.Mapping):
            return
        if self._context.exclude((*keys, "state")):
            return
        rows = dict(self._builder.entries(saved, (*keys, "state"), params))
        if self._context.job.is_resized:
            # With optimizers such as Muon, only the rank that owns a parameter has its moments.
            self._differences.lacks |= any(
                param.requires_grad and not getattr(rows.get(index), "entries", None)
                for index, param in params.items()
            )
        first = FirstMoments(optimizer)
        for index, of_param in rows.items():
            param = params.get(index)
            if param is None or not isinstance(of_param, _markers.Mapping):
                continue
            where = (*keys, "state", index)
            offloaded = self._note_offloaded(of_param, optimizer, param)
            if state.get(index) or self._context.exclude(where):
                continue
            state[index] = {}
            # The moments of such a parameter get new memory on the CPU, like any other tensor.
            is_plain = _tensors.is_plain(param)
            for name, value in self._builder.entries(of_param, where):
                if self._is_subclass(value, param, (*where, name)):
                    create = functools.partial(_first_moment, first, param, name)
                    state[index][name] = _sharded_subclasses.NewMoment(param, create)
                elif name == "step" or name in offloaded:
                    continue
                elif not is_plain and isinstance(value, _markers.Tensor):
                    like = _tensors.empty_like_param(param, *self._builder.entry(value, where))
                    state[index][name] = self._context.allocated[id(like)] = like

    def _note_offloaded(self, saved: _markers.Mapping, optimizer: Any, param: Any) -> list[Any]:
        """The names of the moments that must return to the CPU after the load."""
        names = [
            name
            for name, value in saved.entries
            if name != "step" and isinstance(value, _markers.Tensor)
            if self._builder.placement.was_offloaded(value) and _tensors.is_dense(param)
        ]
        for name in names:
            live = getattr(optimizer, "state", {}).get(param, {}).get(name)
            self._offloaded.append((optimizer, param, name, live))
        return names

    def _is_subclass(self, saved: Any, param: Any, keys: Keys) -> bool:
        """Whether a saved moment is sharded like `param`, and has shards with several parts."""
        context = self._context
        if isinstance(saved, _markers.Tensor):
            is_subclass = _sharded_subclasses.is_mixed(context, saved, param)
        else:
            is_subclass = _sharded_subclasses.applies(context, saved, param)
        if not is_subclass or context.exclude(keys):
            return False
        return context.shards.form(saved, keys).shape == tuple(param.shape)


def _first_moment(first: FirstMoments, param: Any, name: Any) -> Any:
    try:
        return first.of(param, name)
    except Exception as error:
        raise CannotReshardError(
            "cannot be resharded, because the optimizer does not create it in a step with "
            f"gradients of zero ({type(error).__name__}: {error}). Resume with the mesh and the "
            "optimizer that saved the checkpoint"
        ) from error
