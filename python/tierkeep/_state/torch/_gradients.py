"""`Gradients`: finds the gradients that no optimizer has used yet. A checkpoint has none.

# Invariants

- An optimizer's step costs a look at one of its gradients.
- Nothing waits for a device if all optimizers have stepped in the script's last step, except for a
  few times in a run.
- Nothing here keeps a tensor alive.
"""

from __future__ import annotations

import itertools
import logging
import sys
import weakref
from collections.abc import Collection, Iterable, Iterator
from typing import Any, NamedTuple

from tierkeep._base._changes import Changes
from tierkeep._state._types import is_module
from tierkeep._state._variables import attributes
from tierkeep._state.torch import _optimizers, _tensors
from tierkeep._state.torch._hooks import add_hook, uncompiled

logger = logging.getLogger("tierkeep")

#: How many saves may read all gradients.
_READS_MAX = 3


class _Seen(NamedTuple):
    """One gradient at one time. It stands for all those of its optimizer."""

    optimizer: weakref.ref[Any]
    #: That of its parameter in the optimizer. See `_tensors.local` for why this is no reference.
    number: int
    gradient: weakref.ref[Any]
    version: int

    @classmethod
    def first(cls, optimizer: Any, start: int = 0, stop: int | None = None) -> _Seen | None:
        for number, param in enumerate(itertools.islice(_params(optimizer), start, stop), start):
            if (gradient := param.grad) is not None:
                own = weakref.ref(_tensors.local(gradient))
                return cls(weakref.ref(optimizer), number, own, gradient._version)
        return None

    def now(self) -> _Seen | None:
        return self.first(self.optimizer(), self.number, self.number + 1)

    def is_same_tensor(self, other: _Seen | None) -> bool:
        return other is not None and self.gradient() is other.gradient()

    def is_unchanged(self) -> bool:
        now = self.now()
        return now is not None and self.is_same_tensor(now) and now.version == self.version


class _Update(NamedTuple):
    """The newest step of an optimizer."""

    optimizer: weakref.ref[Any]
    round: int
    used: _Seen | None


class Gradients:
    """A *round* lasts from one step of the script to its next."""

    def __init__(self, changes: Changes) -> None:
        self._changes = changes
        self._optimizers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._modules: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        #: Of all optimizers in the process, because a wrapper may only step its inner one.
        self._newest: dict[int, _Update] = {}
        #: By optimizer: the newest saved step that had an unused gradient, and that gradient.
        self._unsaved: dict[int, tuple[int, _Seen]] = {}
        self._round = self._reads = self._updates = 0
        self._is_hooked = self._has_warned = False

    def watch(self, objects: Iterable[Any]) -> None:
        """Called with the objects in the state that the training begins with."""
        for live in objects:
            self._optimizers.update((id(one), one) for one in _optimizers.held_by(live))
            held = (live, *attributes(live).values())
            self._modules.update((id(one), one) for one in held if is_module(one))
        if not self._optimizers or self._is_hooked:
            return
        self._is_hooked, known = True, weakref.ref(self)

        def note(optimizer: Any, *_: object) -> None:
            if (gradients := known()) is not None:
                gradients.note_update(optimizer)

        register = sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook
        add_hook(self._changes, register, uncompiled(note))

    @property
    def modules(self) -> list[Any]:
        """The modules of the state."""
        return list(self._modules.values())

    @property
    def optimizers(self) -> list[Any]:
        """The optimizers of the state."""
        return list(self._optimizers.values())

    def updates(self) -> int:
        """How often the state's optimizers have stepped."""
        return self._updates

    def end_round(self) -> None:
        self._round += 1

    def note_update(self, optimizer: Any) -> None:
        key = id(optimizer)
        self._updates += key in self._optimizers
        if key not in self._newest:
            self._newest = {id(one): update for one, update in self._live_updates()}
        used = _Seen.first(optimizer)
        self._newest[key] = _Update(weakref.ref(optimizer), self._round, used)
        step, unsaved = self._unsaved.pop(key, (0, None))
        if unsaved is not None and unsaved.is_same_tensor(unsaved.now()):
            self._has_warned, self._unsaved = True, {}
            logger.warning(
                "step %d was saved between a backward pass and optimizer.step(): a checkpoint has "
                "no gradients, so a job that resumes from it loses those. Save right after "
                "optimizer.step()",
                step,
            )

    def _live_updates(self) -> list[tuple[Any, _Update]]:
        pairs = ((update.optimizer(), update) for update in list(self._newest.values()))
        return [pair for pair in pairs if pair[0] is not None]

    def waiting(self, ignored: Collection[int] = ()) -> set[int]:
        """The ids of the optimizers and modules with gradients that wait for an update.

        An optimizer that has stepped in the last round has none, because the backward pass for
        another one may leave gradients at its parameters. Modules count if no optimizer has
        stepped: an optimizer may get its gradients only at the update, as with master weights.
        """
        updates = self._live_updates()
        stepped = {id(one) for one, update in updates if update.round >= self._round - 1}
        others = {key: one for key, one in self._optimizers.items() if key not in stepped}
        if not others:
            return set()
        settled = {
            id(param)
            for one, update in updates
            if id(one) in stepped or (update.used is not None and update.used.is_unchanged())
            for param in _params(one)
        }

        def have_gradients(params: Iterable[Any]) -> bool:
            unused = (param.grad for param in params if id(param) not in settled)
            return any(_has_values(one) for one in unused if one is not None)

        found = {key for key, one in others.items() if have_gradients(_params(one))}
        if stepped or found.difference(ignored):
            return found
        settled.update(id(param) for one in others.values() for param in _params(one))
        return found | {
            key
            for key, one in self._modules.items()
            if have_gradients(one.parameters()) or any(map(_has_unreduced, one.modules()))
        }

    def note_save(self, step: int) -> None:
        """Warns later, if an optimizer uses a gradient that this checkpoint lacks. A script drops
        those of a step that a `GradScaler` has skipped, so they are no loss.
        """
        for key, optimizer in () if self._has_warned else self._optimizers.items():
            used = self._newest[key].used if key in self._newest else None
            if used is not None and used.is_unchanged():
                continue
            now = _Seen.first(optimizer) if used is None else used.now()
            if now is None:
                continue
            is_new_tensor = used is not None and not used.is_same_tensor(now)
            if is_new_tensor or self._will_be_used(optimizer):
                self._unsaved[key] = (step, now)

    def _will_be_used(self, optimizer: Any) -> bool:
        """For a script that may clear its gradients in place, which an update cannot notice."""
        if len(self._optimizers) > 1 or self._reads >= _READS_MAX:
            return False
        self._reads += 1
        gradients = [one.grad for one in _params(optimizer) if one.grad is not None]
        return any(map(_has_values, gradients)) and all(map(_is_finite, gradients))


def _params(optimizer: Any) -> Iterator[Any]:
    groups = getattr(optimizer, "param_groups", ())
    return (one for group in groups for one in group.get("params", ()) if hasattr(one, "grad"))


def _local(gradient: Any) -> Any:
    """The values that this rank can read without the others; None if there are none."""
    local = _tensors.local(gradient)
    if local.is_sparse:
        return local.coalesce().values()
    is_dense = local.layout == sys.modules["torch"].strided
    return local if is_dense and not local.is_meta and not _tensors.lacks_storage(local) else None


def _has_values(gradient: Any) -> bool:
    """`zero_grad(set_to_none=False)` leaves zeros."""
    local = _local(gradient)
    return local is not None and bool(local.any())


def _is_finite(gradient: Any) -> bool:
    local = _local(gradient)
    return local is None or bool(local.isfinite().all())


def _has_unreduced(module: Any) -> bool:
    """FSDP2 keeps the gradients out of sight after `set_requires_gradient_sync(False)`."""
    get_state = getattr(type(module), "_get_fsdp_state", None)
    found = attributes(get_state(module)) if get_state else {}
    groups = found.get("_fsdp_param_groups") or [found.get("_fsdp_param_group")]
    return any(
        attributes(param).get("unsharded_accumulated_grad") is not None
        or getattr(attributes(param).get("_unsharded_param"), "grad", None) is not None
        for group in groups
        for param in attributes(group).get("fsdp_params", ())
    )
