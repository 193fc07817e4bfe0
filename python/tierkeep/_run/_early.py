"""Finds the errors of the first save before the training begins.

Otherwise they would come hours after the mistake. So `restore` walks the state as a save does. An
optimizer's moments exist only after its first step, so the state is walked again right after it.
"""

from __future__ import annotations

import logging
import weakref
from typing import Any

from tierkeep._run._session import Session
from tierkeep._state import _jax, _tree, _types
from tierkeep._state.torch._hooks import add_hook, uncompiled
from tierkeep._state.torch._optimizers import unnamed
from tierkeep._tierkeep import memory_left
from tierkeep.errors import InvalidError, TierkeepError

logger = logging.getLogger("tierkeep")

#: A memory limit that leaves room for so many copies of a rank's state is no reason to wait.
_AMPLE_COPIES = 32


def examine(session: Session, state: Any) -> None:
    """Walks `state` as a save does, without reading any tensor.

    Raises:
        InvalidError: something in `state` cannot be stored; the message has its path.
    """
    try:
        complete = _complete(session, state)
        session.state_bytes = session.taken_apart.call(session.handle.examine, complete)
    except InvalidError:
        # A script may restore into shapes alone, and later save the arrays that `restore` returned.
        if not is_abstract(state):
            raise


def is_abstract(state: Any) -> bool:
    """Whether some tensors of `state` have no bytes yet."""
    return any(map(_is_shape_alone, _leaves(state)))


def has_deleted_arrays(state: Any) -> bool:
    """Whether a restore has freed arrays of `state` to make room for the new ones."""
    return any(map(_jax.is_deleted, _leaves(state)))


def prepare(session: Session, state: Any) -> None:
    """Reserves memory for `state`, and again after the first step of each of its optimizers.

    Raises:
        InvalidError: the memory budget is too small for `state`; the message has the sum.
    """
    if any(map(_is_shape_alone, leaves := _leaves(state))):
        return
    optimizers = [leaf for leaf in map(unnamed, leaves) if _types.is_optimizer(leaf)]
    # Gradients, moments and activations do not exist yet, and slots must not take their memory.
    is_deferred = bool(optimizers) and _is_memory_tight(session)
    _prepare(session, state, allocates=not is_deferred)
    for optimizer in optimizers:
        if is_deferred or session.trainable.in_setup or not getattr(optimizer, "state", None):
            _after_first_step(optimizer, session, state)


def _complete(session: Session, state: Any) -> Any:
    session.reach.follow(state)
    return session.reach.added_to(state)


def _is_memory_tight(session: Session) -> bool:
    if session.settings["agent"] is not None and not session.nodes.has_own_agents:
        return False  # The slots are charged to the agent.
    return (left := memory_left()) is not None and left < _AMPLE_COPIES * session.state_bytes


def _prepare(session: Session, state: Any, *, allocates: bool = True) -> None:
    try:
        state = _complete(session, state)
        session.move_to_disk_if_needed(state)
        handle = session.handle
        state = session.store_once.expected(state)
        session.taken_apart.call(handle.prepare if allocates else handle.check_slots, state)
    except InvalidError:
        raise
    except TierkeepError as error:
        # For example, the agent does not answer. The first save tries again.
        logger.info(
            "tierkeep could not reserve memory before the first save, which will try again: %s",
            error,
        )


def _after_first_step(optimizer: Any, session: Session, state: Any) -> None:
    """Calls `_prepare` again after the optimizer's first step, when it has its moments. The
    script's setup is over by then.
    """
    if not hasattr(optimizer, "_optimizer_step_post_hooks"):
        return  # This object wraps an optimizer, and the inner one has the hooks.
    known, left = weakref.ref(session), [state]

    def look(*_: object) -> None:
        # This does not remove the hook, because torch iterates over the hooks right now.
        there = known()
        if left and there is not None and there.is_ours and not there.closed:
            there.trainable.end_setup()
            _prepare(there, left.pop())

    add_hook(session.changes, optimizer.register_step_post_hook, uncompiled(look))


def _leaves(state: Any) -> list[Any]:
    return [leaf for _, leaf in _tree.leaves(state, tensors=False)]


def _is_shape_alone(leaf: Any) -> bool:
    """Whether `leaf` has no bytes yet: a shape of JAX, or a torch module with lazy parameters."""
    jax = _jax.if_imported()
    torch = _types.torch_if_imported()
    if jax is not None and isinstance(leaf, jax.ShapeDtypeStruct):
        return True
    if torch is None or not isinstance(leaf, torch.nn.Module):
        return False
    lazy = torch.nn.parameter.UninitializedTensorMixin
    return any(isinstance(tensor, lazy) for tensor in (*leaf.parameters(), *leaf.buffers()))
