"""Plans the restore of what `_state/torch/_reach.py` has saved beside an optimizer's state.

# Invariants

- The optimizer's own `load_state_dict` never sees these parts.
- A checkpoint may lack any of them, and they then keep the script's values.
- What an optimizer shared with an inner one before the restore, it shares after the restore.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tierkeep._base._advice import some
from tierkeep._restore._context import Context
from tierkeep._restore._loads import Load, Stage
from tierkeep._state import _markers
from tierkeep._state._paths import Keys, place
from tierkeep._state.torch import _masks, _optimizers, _reach
from tierkeep._state.torch._reach import INNER, PARAMS, PRUNED

Parts = dict[str, dict[Any, Any]]


def split(tree: Any) -> tuple[Any, Parts]:
    """A saved optimizer without these parts, and the parts."""
    rows = tree.entries if isinstance(tree, _markers.Mapping) else ()
    parts = {
        key: {name: _markers.here(value) for name, value in _markers.here(part).entries}
        for key, part in rows
        if type(key) is str and key in _reach.KEYS
    }
    if not parts:
        return tree, {}
    own = [row for row in rows if type(row[0]) is not str or row[0] not in parts]
    return _markers.Mapping(tree.kind, own, tree.factory), parts


class Reached:
    """The part of a restore's plan. `match_optimizer` plans an inner optimizer."""

    def __init__(self, context: Context, match_optimizer: Callable[[Any, Any, Keys], None]) -> None:
        self._context, self._match_optimizer = context, match_optimizer
        self._links: list[_Link] = []
        #: Functions that return the saved weights of pruned layers, by path.
        self._last_used: dict[str, Callable[[], Any]] = {}
        # This is the first load after those of modules and optimizers, so other objects see it.
        context.loads.add(Load("", self, Stage.HOLDER, self._finish))

    def match(self, parts: Parts, live: Any, keys: Keys) -> None:
        """Call it after the optimizer itself is planned, so that the inner ones load later."""
        context, optimizer = self._context, _optimizers.unnamed(live)
        if not _reach.groups_of(optimizer):
            return
        inner = _reach.inner_optimizers(optimizer)
        self._links += [_Link(optimizer, one) for one in inner.values()]
        lost = []
        for name, tree in parts.get(INNER, {}).items():
            where = (*keys, INNER, name)
            if any(map(context.exclude, ((*keys, "state"), where[:-1], where))):
                continue
            if name in inner and not _optimizers.groups_differ(tree, inner[name]):
                self._match_optimizer(tree, inner[name], where)
            else:
                lost.append(place(where))
        params = _reach.params_of(optimizer) if PARAMS in parts else {}
        for name, saved in (
            () if context.exclude((*keys, PARAMS)) else parts.get(PARAMS, {}).items()
        ):
            if name in params:
                context.match(saved, params[name], (*keys, PARAMS, name), True)
            else:
                lost.append(place((*keys, PARAMS, name)))
        self._warn(lost)
        for path, saved in parts.get(PRUNED, {}).items():
            self._last_used[path] = context.builder.make(saved, (*keys, PRUNED, path))

    def match_weights(self, tree: Any, live: Any, keys: Keys) -> None:
        """For an excluded optimizer. Its master weights are still restored with the model, because
        the first step would otherwise replace that model with the script's initial weights.
        """
        context, is_optimizer = self._context, _reach.groups_of(_optimizers.unnamed(live))
        saved = split(tree)[1].get(PARAMS) if is_optimizer else None
        if not saved or context.exclude((*keys, PARAMS)):
            return
        modules = _reach.objects(context.state)[0]
        if not any(context.include.covers(at) and not context.exclude.covers(at) for at in modules):
            return
        params = _reach.params_of(_optimizers.unnamed(live))
        of_modules = {id(param) for module in modules.values() for param in module.parameters()}
        rows = {(*keys, PARAMS, name): (one, params.get(name)) for name, one in saved.items()}

        def fits(one: Any, param: Any, where: Keys) -> bool:
            is_master = param is not None and id(param) not in of_modules
            is_dense = isinstance(one, _markers.Tensor)
            return is_master and is_dense and context.builder.entry(one, where)[1] == param.shape

        if all(fits(*row, where) for where, row in rows.items()):
            for where, row in rows.items():
                context.match(*row, where, True)
        else:
            self._warn([place((*keys, PARAMS))])

    def _warn(self, lost: list[str]) -> None:
        if lost:
            self._context.differences.warnings.append(
                f"the restore left out {some(lost)}, because the optimizer now has other "
                "parameters or inner optimizers. Create them as before, and then call restore"
            )

    def _finish(self) -> None:
        for link in self._links:
            link.renew()
        self._set_pruned_weights()

    def _set_pruned_weights(self) -> None:
        for module in self._context.pruned:
            for layer in module.modules():
                for hook in _masks.hooks_of(layer).values():
                    hook(layer, ())
        modules = _reach.objects(self._context.state)[0] if self._last_used else {}
        for path, one in _reach.pruned_params(modules).items():
            if path in self._last_used and not self._context.exclude.covers(one.keys):
                weight = getattr(one.layer, one.name.removesuffix(_masks.ORIGINAL))
                if weight.shape == (saved := self._last_used[path]()).shape:
                    weight.detach().copy_(saved)


class _Link:
    """What two optimizers share. torch's `load_state_dict` gives one of them new containers."""

    def __init__(self, outer: Any, inner: Any) -> None:
        self._outer, self._inner = outer, inner
        self._shared = {
            name: value
            for name in ("state", "param_groups")
            if (value := getattr(inner, name, None)) is getattr(outer, name, ())
        }
        numbers = {id(group): index for index, group in enumerate(outer.param_groups)}
        self._groups = [
            (numbers[id(group)], index, group)
            for index, group in enumerate(inner.param_groups)
            if id(group) in numbers
        ]

    def renew(self) -> None:
        for name, old in self._shared.items():
            ours, theirs = getattr(self._outer, name), getattr(self._inner, name)
            if ours is theirs:
                continue
            if ours is old:
                setattr(self._outer, name, theirs)
            elif theirs is old or name == "param_groups":
                setattr(self._inner, name, ours)
        outer, inner = self._outer.param_groups, self._inner.param_groups
        for number, index, old in self._groups:
            if number < len(outer) and index < len(inner):
                outer[number] = inner[index] = (
                    inner[index] if outer[number] is old else outer[number]
                )
