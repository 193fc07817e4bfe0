"""`Gradients`: finds the gradients that a checkpoint needs. `_restore/_gradients.py` loads them.

# Invariants

- A gradient is left out only if an optimizer has used it in the newest step, and it is unchanged
  since. An update that calls no hook, such as the replay of a CUDA graph, therefore costs bytes.
- If the script may clear in place, a checkpoint records which parameters have a gradient, because
  an optimizer treats a zero otherwise than None.
- Gradients are read only if they were changed in place after that update, to see if they are zero.
- Nothing here keeps a tensor alive, or refers weakly to a DTensor (see `_tensors.local`).
"""

from __future__ import annotations

import itertools
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from tierkeep._base._changes import Changes
from tierkeep._base.settings._versions import module_if_has
from tierkeep._state import _tree
from tierkeep._state._paths import Keys, place
from tierkeep._state._types import is_copy, is_module
from tierkeep._state._variables import attributes
from tierkeep._state.torch import _ddp, _fsdp2, _optimizers, _reach, _tensors
from tierkeep._state.torch._hooks import add_hook, uncompiled
from tierkeep._state.torch._trained import model_of

#: What a checkpoint has of one parameter's gradient (core/FORMAT.md).
Entry = dict[str, Any]
#: The value of `Gradients._steps` at an update, with any gradient and its version.
_Used = tuple[int, "weakref.ref[Any] | None", int]


class Named(NamedTuple):
    """A parameter with its path in the state."""

    keys: Keys
    param: Any
    #: FSDP2's object for it, or None.
    managed: Any


class Gradients:
    """Follows the updates of one Checkpointer's script."""

    def __init__(self, changes: Changes) -> None:
        self._changes = changes
        #: More of the state, which this rank trains and another one saves.
        self.shared: Any = None
        self._modules: weakref.WeakValueDictionary[Keys, Any] = weakref.WeakValueDictionary()
        self._optimizers: weakref.WeakValueDictionary[Keys, Any] = weakref.WeakValueDictionary()
        self._sharded: list[weakref.ref[Any]] = []
        self._wrappers: list[weakref.ref[Any]] | None = None
        #: From a restore until training goes on: see `_restore/_gradients.py`.
        self.put_again: Callable[[], None] | None = None
        #: The ids of the optimizers' parameters, and the layers that have other parameters.
        self._trained: set[int] = set()
        self._other_layers: list[weakref.ref[Any]] = []
        #: By the id of a parameter: its last update.
        self._used: dict[int, _Used] = {}
        #: The last result of `to_save` that had only zeros, with the ids of their parameters.
        self._zeros: tuple[list[int], dict[str, Any]] = [], {}
        #: Whether two updates have used the same gradient tensor. None until two have used any.
        self._reuses: bool | None = None
        self._updates = self._steps = 0
        self._is_hooked = False
        self._add_hook()

    def _add_hook(self) -> None:
        """For all optimizers in the process, because a wrapper may only step its inner one."""
        module = module_if_has("torch.optim.optimizer", "register_optimizer_step_post_hook")
        if module is None or self._is_hooked:
            return
        self._is_hooked, known = True, weakref.ref(self)

        def note(optimizer: Any, *_: object) -> None:
            if (gradients := known()) is not None:
                gradients.note_update(optimizer)

        add_hook(self._changes, module.register_optimizer_step_post_hook, uncompiled(note))

    def watch(self, state: Any) -> None:
        """Call it with the state that training begins with, and if its objects have changed."""
        self._add_hook()
        self._zeros, self._wrappers = ([], {}), None
        self._modules.clear()
        self._optimizers.clear()
        for part in (self.shared, state) if self._is_hooked else ():
            for keys, live in _tree.leaves(part, tensors=False, is_leaf=is_copy):
                held = () if is_copy(live) else enumerate(_optimizers.held_by(live))
                self._optimizers.update(((*keys, number), one) for number, one in held)
                if is_module(module := model_of(live)):
                    self._modules[keys] = module
                    continue
                members = attributes(live).items()
                self._modules.update(((*keys, k), one) for k, one in members if is_module(one))
        layers = {id(one): one for top in self._modules.values() for one in top.modules()}.values()
        self._trained = {id(param) for one in self.optimizers for param in _params(one)}
        self._sharded = list(map(weakref.ref, filter(_fsdp2.is_sharded, layers)))
        self._other_layers = [weakref.ref(one) for one in layers if self._others_of(one)]

    @property
    def modules(self) -> dict[Keys, Any]:
        """The modules of the state, also those in attributes of its objects."""
        return dict(self._modules)

    @property
    def optimizers(self) -> list[Any]:
        """The optimizers of the state."""
        return list({id(one): one for one in self._optimizers.values()}.values())

    @property
    def sharded(self) -> list[Any]:
        """The modules of FSDP2, in the same order on all ranks."""
        return [module for ref in self._sharded if (module := ref()) is not None]

    def updates(self) -> int:
        """How often the state's optimizers have stepped."""
        return self._updates

    def note_update(self, optimizer: Any) -> None:
        self._updates += any(optimizer is one for one in self._optimizers.values())
        self.put_again = None
        self.note_used(itertools.chain(_params(optimizer), self._other_params()))

    def note_used(self, params: Iterable[Any]) -> None:
        """No checkpoint needs the gradients that these parameters have now."""
        used, now = self._used, self._steps
        for param in params:
            if (gradient := param.grad) is None:
                used[id(param)] = now, None, 0
                continue
            local, (_, seen, _) = _tensors.local(gradient), used.get(id(param), (0, None, 0))
            if seen is not None and not self._reuses:
                self._reuses = seen() is local
            used[id(param)] = now, weakref.ref(local), _version(gradient)

    def end_step(self) -> None:
        """Training has reached a new step."""
        self._steps += 1
        self.put_again = None

    def continue_epoch(self) -> None:
        """A restored loader continues within its epoch. To get there, the script has repeated the
        epoch's beginning, where it may clear its gradients.
        """
        put, self.put_again = self.put_again, None
        if put is not None:
            put()

    def _others_of(self, layer: Any) -> list[Any]:
        params = attributes(layer).get("_parameters", {}).items()
        return [one for _, one in params if one is not None and id(one) not in self._trained]

    def _other_params(self) -> Iterator[Any]:
        """Those that no optimizer has, such as the model's beside master weights."""
        return (param for ref in self._other_layers for param in self._others_of(ref()))

    def _recent(self) -> dict[int, _Used]:
        """The updates in the newest step."""
        used = {key: one for key, one in self._used.items() if one[0] >= self._steps - 1}
        trained = filter(None, (list(map(id, _params(one))) for one in self.optimizers))
        if any(map(used.keys().isdisjoint, trained)):
            for param in self._other_params():  # That optimizer may yet get these gradients.
                used.pop(id(param), None)
        return used

    def changed(self) -> tuple[list[Any], list[Any]]:
        """The parameters whose gradients no update has used as they are. The second list has those
        whose gradients were changed in place after the update.
        """
        used, new, edited = self._recent(), [], []
        for param in itertools.chain(self._other_params(), *map(_params, self.optimizers)):
            if (gradient := param.grad) is None:
                continue
            _, seen, version = used.get(id(param), (0, None, 0))
            if seen is None or seen() is not _tensors.local(gradient):
                new.append(param)
            elif version != _version(gradient):
                edited.append(param)
        return list(filter(_has_memory, new)), list(filter(_has_memory, edited))

    def are_pending(self) -> bool:
        """Whether a backward pass may have followed the last update."""
        return any(self.changed()) or bool(_fsdp2.unreduced(self.sharded))

    def named(self) -> dict[str, Named]:
        """The parameters under all their names. Those in modules come first."""
        managed = _fsdp2.managed(self.sharded)
        of_modules = _reach.named_params(self.modules).items()
        found = {name: (one.keys, one.value) for name, one in of_modules}
        for keys, optimizer in self._optimizers.items():
            found |= {place((*keys, n)): (keys, one) for n, one in enumerate(_params(optimizer))}
        return {
            name: Named(keys, getattr(one := managed.get(id(param)), "sharded_param", param), one)
            for name, (keys, param) in found.items()
        }

    def to_save(self) -> dict[str, Any] | None:
        """An `Entry` or 0 for each parameter. None if a checkpoint needs no gradient."""
        (new, edited), unreduced = self.changed(), _fsdp2.unreduced(self.sharded)
        if not (new or edited or unreduced) and self._reuses is False:
            return None
        # For all of them together, because one rank's part of a single gradient may well be zero.
        zeros = list(map(id, edited)) if edited and are_zero(one.grad for one in edited) else []
        stored = set(map(id, new if zeros else new + edited))
        if self._reuses is not False:
            params = itertools.chain(self._other_params(), *map(_params, self.optimizers))
            zeros = [id(one) for one in params if _is_dense(one.grad) and id(one) not in stored]
        if stored or unreduced:
            return self._entries(stored, set(zeros), unreduced)
        if zeros and zeros != self._zeros[0]:
            self._zeros = zeros, self._entries(stored, set(zeros), unreduced)
        return self._zeros[1] if zeros else None

    def _unsynced(self) -> set[int]:
        if self._wrappers is None:
            self._wrappers = list(map(weakref.ref, _ddp.wrappers()))
        wrappers = [one for ref in self._wrappers if (one := ref()) and _ddp.is_unsynced(one)]
        return {id(param) for one in wrappers for param in one.parameters()}

    def _entries(
        self, stored: set[int], zeros: set[int], unreduced: dict[int, Any]
    ) -> dict[str, Any]:
        entries: dict[str, Any] = {}
        updated, unsynced = self._recent(), self._unsynced() if stored else ()
        firsts = {id(one.param): (name, one.param) for name, one in reversed(self.named().items())}
        for key, (name, param) in firsts.items():
            entry: Entry = {}
            if key in stored:
                is_like_param = _placements(param.grad) == _placements(param) != ()
                entry = {"sharded": param.grad} if is_like_param else _of_rank(param.grad)
                entry |= _form(param.grad)
            if key in unreduced:
                own = unreduced[key]
                entry |= {"is_lost": True} if own is None else _form(own) | entry | _of_rank(own)
            if entry:
                entry |= {"is_waiting": key not in updated, "is_unsynced": key in unsynced}
            if entry or key in zeros or param.requires_grad:
                entries[name] = entry or (0 if key in zeros else {})
        return entries


def _params(optimizer: Any) -> Iterator[Any]:
    groups = getattr(optimizer, "param_groups", ())
    return (one for group in groups for one in group.get("params", ()) if hasattr(one, "grad"))


def _is_dense(gradient: Any) -> bool:
    return gradient is not None and not gradient.is_sparse


def _has_memory(param: Any) -> bool:
    """A script may free the storage of a gradient that it has used."""
    local = _tensors.local(param.grad)
    return not (local.is_meta or _tensors.lacks_storage(local))


def _version(gradient: Any) -> int:
    """FSDP2 adds to the shard of a DTensor, and `zero_grad` writes to the DTensor itself."""
    version: int = gradient._version + _tensors.local(gradient)._version
    return version


def _placements(tensor: Any) -> tuple[Any, ...]:
    return tuple(getattr(tensor, "placements", ()))


def _form(gradient: Any) -> Entry:
    return {"shape": list(gradient.shape), "dtype": str(gradient.dtype).removeprefix("torch.")}


def _of_rank(gradient: Any) -> Entry:
    """For a gradient that the ranks may have yet to reduce."""
    if not (placements := _placements(gradient)):
        return {"local": gradient.detach()}
    partial = [getattr(one, "reduce_op", None) for one in placements]
    return {"local": _tensors.local(gradient).detach(), "partial": partial}


def are_zero(gradients: Iterable[Any]) -> bool:
    """`zero_grad(set_to_none=False)` leaves zeros. This waits once for each device."""
    torch, groups = sys.modules["torch"], dict[Any, list[Any]]()
    for local in map(_tensors.local, gradients):
        if local.layout != torch.strided:
            return False
        groups.setdefault((local.device, local.dtype), []).append(local)
    with torch.no_grad():
        return not any(torch.stack(torch._foreach_norm(one, 1)).any() for one in groups.values())
