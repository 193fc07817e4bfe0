"""Warns once about progress that a script's saves leave out.

Two habits lose progress without an error. A script may save between a backward pass and the step of
its optimizer, as while it accumulates gradients: a checkpoint has no gradients. And a script may
put a copy into its state, the dict that `state_dict()` returned before the training, which does not
follow the optimizer.

# Invariants

- A save looks at one parameter, whatever the size of the state. It waits for a device, or walks a
  pytree, at most a few times in a run.
- Nothing here keeps a tensor alive.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

from tierkeep import _jax
from tierkeep._run._changes import Changes
from tierkeep._state import _encoded, _nnx, _tree, _types
from tierkeep._state._paths import Keys, place
from tierkeep._torch import _data_position, _tensors
from tierkeep._torch._hooks import add_hook, uncompiled

logger = logging.getLogger("tierkeep")

#: How often gradients are read to find out whether they are only zeros.
_READS_MAX = 3
#: An AMP scaler skips steps now and then, and the gradients of a skipped step are no loss. So one
#: save with gradients is no sign yet.
_SAVES_BEFORE_WARNING = 2
#: The saves at which the static numbers of pytree nodes are compared with those at the start.
_COMPARED_SAVES = (1, 32, 1024)


def _static(state: Any, keys: Keys) -> Iterator[tuple[Keys, Any]]:
    """The attributes of pytree nodes that are not children, with their paths."""
    for at, node in _tree.leaves(state, keys, tensors=False, is_leaf=_tree.is_node):
        if _tree.is_node(node) and not _nnx.is_variable(node):
            below = dict(_jax.children(node) or ())
            attributes = getattr(node, "__dict__", {}).items()
            names = set(map(str, below))
            if names <= {name for name, _ in attributes}:  # Else the children have other keys.
                yield from (((*at, name), v) for name, v in attributes if name not in names)
            yield from _static(below, at)


def _warn_of_static(keys: Keys, why: str) -> None:
    logger.warning(
        "%s %s, but it is a static attribute of its pytree node, which no checkpoint has. Make it "
        "a leaf (nnx.data, nnx.Variable, or a field that is not static)",
        place(keys),
        why,
    )


def is_copy(live: Any) -> bool:
    """Whether `live` looks like the result of an optimizer's or a scheduler's `state_dict()`."""
    if not isinstance(live, dict):
        return False
    return live.keys() == {"state", "param_groups"} or {"last_epoch", "_step_count"} <= live.keys()


class LeftOut:
    """What the saves of one Checkpointer leave out."""

    def __init__(self, changes: Changes) -> None:
        self._changes = changes
        #: Copies that the state had at the restore, with a part that each new copy makes anew.
        self._copies: list[tuple[Keys, Any]] = []
        self._gradients: _Gradients | None = None
        #: The names at the top of the state that the restore got.
        self._names: set[Any] = set()
        #: The static numbers of pytree nodes at the start, and how many saves have followed.
        self._static: dict[Keys, Any] = {}
        self._saves = 0

    def look(self, state: Any, strict: bool = True, beside: Sequence[Any] = ()) -> None:
        """Called with the state that the training begins with, and the objects that are saved
        beside it. `strict`: every name had to fit.
        """
        self._names = set(state) if strict and isinstance(state, dict) else set()
        torch = _types.torch_if_imported()
        found = _tree.leaves(state, tensors=False, is_leaf=is_copy)
        self._copies = [(keys, _identity(live)) for keys, live in found if is_copy(live)]
        self._static, self._saves = {}, 0
        saved = {id(live) for _, live in found}
        for keys, live in _static(state, ()) if _jax.if_imported() else ():
            if type(live) in (int, float) and live == live:
                self._static[keys] = live
            elif (_encoded.accessors(live) or _tree.is_object(live)) and id(live) not in saved:
                _warn_of_static(keys, "has a state")
        if torch is None:
            return
        others = [*beside, *(one for _, one in found)]
        for keys, live in found:
            is_loader = _data_position.is_loader(live)
            if is_loader and (why := _data_position.inexact(live, others)):
                logger.warning("%s cannot resume exactly: %s", place(keys), why)
        # `training_state` wraps the optimizer.
        inner = [getattr(live, "optimizer", live) for _, live in found if not is_copy(live)]
        optimizers = {id(live): live for live in inner if _types.is_optimizer(live)}
        # With several optimizers, the backward pass for one leaves gradients at the parameters of
        # the others, and nobody needs them.
        if len(optimizers) == 1 and self._gradients is None:
            self._gradients = _Gradients(self._changes, *optimizers.values())

    def has_gradients(self) -> bool:
        """Whether a save now would be between a backward pass and the optimizer's step."""
        return self._gradients is not None and self._gradients.are_waiting()

    def updates(self) -> int:
        """How often the state's optimizer has stepped. It stays 0 unless there is exactly one."""
        return 0 if self._gradients is None else self._gradients.updates

    def report(self, step: int, state: Any) -> None:
        """Called with each state that is saved."""
        for keys, identity in self._copies:
            live = _tree.at(state, keys)
            if is_copy(live) and _identity(live) is identity:
                logger.warning(
                    "%s in the state is a copy that state_dict() returned before the training, and "
                    "does not follow it: put the object itself into the state",
                    place(keys),
                )
        self._copies = []
        self._saves += 1
        if self._static and self._saves in _COMPARED_SAVES:
            for keys, live in _static(state, ()):
                if (
                    type(live) in (int, float)
                    and keys in self._static
                    and self._static[keys] != live
                ):
                    _warn_of_static(keys, "has changed during training")
                    self._static = {}
        if isinstance(state, dict) and (missing := self._names - set(state)):
            logger.warning(
                "step %d was saved without %s, which restore(state) had: a restore of it into the "
                "same state will fail. Give step and save the whole state",
                step,
                ", ".join(sorted(map(repr, missing))),
            )
            self._names = set()
        if self._gradients is not None and self._gradients.are_left_out():
            self._gradients = None
            logger.warning(
                "step %d was saved between a backward pass and optimizer.step(): a checkpoint has "
                "no gradients, so a job that resumes from it loses those. Save right after "
                "optimizer.step()",
                step,
            )


class _Gradients:
    """Finds out whether a backward pass has run since the last step of an optimizer."""

    def __init__(self, changes: Changes, optimizer: Any) -> None:
        #: A parameter that gets gradients. It stands for all.
        self._param: weakref.ref[Any] | None = None
        #: Its gradient that the last step used, and the version.
        self._used: tuple[weakref.ref[Any], int] | None = None
        self._reads = self._saves = 0
        self.updates = 0
        known = weakref.ref(self)

        def note(optimizer: Any, *_: object) -> None:
            if (watch := known()) is not None:
                watch.note(optimizer)

        if hasattr(optimizer, "_optimizer_step_post_hooks"):
            add_hook(changes, optimizer.register_step_post_hook, uncompiled(note))

    def note(self, optimizer: Any) -> None:
        self.updates += 1
        gradient = self._gradient()
        if gradient is None:
            params = (param for group in optimizer.param_groups for param in group["params"])
            param = next((param for param in params if param.grad is not None), None)
            if param is None:
                return
            self._param, gradient = weakref.ref(param), param.grad
        self._used = (weakref.ref(gradient), gradient._version)

    def _gradient(self) -> Any:
        param = None if self._param is None else self._param()
        return None if param is None or _tensors.lacks_storage(param.grad) else param.grad

    def are_waiting(self) -> bool:
        """Whether the optimizer has not used the gradients yet. May wait for the device."""
        gradient = self._gradient()
        if gradient is None or self._used is None or self._reads >= _READS_MAX:
            return False
        used, version = self._used
        is_used = used() is gradient
        if is_used and version == gradient._version:
            return False
        # `zero_grad(set_to_none=False)` writes zeros into the same gradient.
        if not bool(gradient.any()):
            self._reads += 1
            return False
        return True

    def are_left_out(self) -> bool:
        """Called at each save. True when it is certain enough that gradients get lost."""
        self._saves += self.are_waiting()
        return self._saves >= _SAVES_BEFORE_WARNING


def _identity(copy: dict[str, Any]) -> Any:
    """A small part of a copy. It is kept in place of the copy, which may hold large tensors."""
    return copy.get("param_groups", copy)
