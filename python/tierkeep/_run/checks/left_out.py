"""Warns once about progress that a script's saves leave out.

A script may put a copy into its state, the dict that `state_dict()` returned before the training,
which does not follow the optimizer.

# Invariants

- A save walks a pytree at most a few times in a run.
- Nothing here keeps a tensor alive.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

from tierkeep._run.checks.base import Check, Facts, Saved
from tierkeep._state import _encoded, _jax, _nnx, _tree, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state._types import is_copy
from tierkeep._state.torch import _data_position

logger = logging.getLogger("tierkeep")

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


class LeftOut(Check):
    """What the saves of one Checkpointer leave out."""

    def __init__(self, facts: Facts) -> None:
        super().__init__(facts)
        #: Copies that the state had at the restore, with a part that each new copy makes anew.
        self._copies: list[tuple[Keys, Any]] = []
        #: The names at the top of the state that the restore got.
        self._names: set[Any] = set()
        #: The static numbers of pytree nodes at the start, and how many saves have followed.
        self._static: dict[Keys, Any] = {}
        self._saves = 0

    def training(self, step: int, state: Any, *, is_strict: bool) -> None:
        self._names = set(state) if is_strict and isinstance(state, dict) else set()
        found = _tree.leaves(state, tensors=False, is_leaf=is_copy)
        self._copies = [(keys, _identity(live)) for keys, live in found if is_copy(live)]
        self._static, self._saves = {}, 0
        saved = {id(live) for _, live in found}
        for keys, live in _static(state, ()) if _jax.if_imported() else ():
            if type(live) in (int, float) and live == live:
                self._static[keys] = live
            elif (_encoded.accessors(live) or _tree.is_object(live)) and id(live) not in saved:
                _warn_of_static(keys, "has a state")
        if _types.torch_if_imported() is None:
            return
        others = [*self.facts.beside, *(one for _, one in found)]
        for keys, live in found:
            is_loader = _data_position.is_loader(live)
            if is_loader and (why := _data_position.inexact(live, others)):
                logger.warning("%s cannot resume exactly: %s", place(keys), why)

    def saved(self, save: Saved) -> None:
        step, state = save.step, save.state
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


def _identity(copy: dict[str, Any]) -> Any:
    """A small part of a copy. It is kept in place of the copy, which may hold large tensors."""
    return copy.get("param_groups", copy)
