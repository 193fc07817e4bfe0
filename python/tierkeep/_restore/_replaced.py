"""Plans a tensor of the state at whose path the checkpoint has another kind of value."""

from __future__ import annotations

import contextlib
import sys
from typing import Any

from tierkeep._restore._builder import Make
from tierkeep._restore._context import Context
from tierkeep._state import _jax, _jax_refs, _markers, _variables
from tierkeep._state._paths import Keys, place


def planned(context: Context, saved: Any, live: Any, keys: Keys) -> Make:
    """Plans `saved` if training or `allow_pickle` explains it. Otherwise records a difference."""
    is_ref, is_jax = _jax_refs.is_ref(live), _jax.is_array(live)
    is_as_created = keys in context.job.as_created and not is_ref
    is_numpy = not is_jax and not hasattr(live, "detach")
    if saved is None and is_as_created:
        return lambda: None
    if type(saved) in (bool, int, float, complex, _markers.NumpyScalar) and not live.shape:
        # NumPy's arithmetic turns an array without dimensions into a scalar, and `jax.eval_shape`
        # turns a number into an abstract array.
        is_scalar = is_numpy and isinstance(saved, _markers.NumpyScalar)
        is_abstract = is_jax and not is_ref and not hasattr(live, "devices")
        if is_scalar or is_abstract or (is_as_created and not getattr(live, "requires_grad", 0)):
            number = context.builder.leaf(saved, keys)
            if not is_jax:
                context.last.append(lambda: _update_replaced(context, live, number))
            return lambda: number
    if isinstance(saved, _markers.Pickle):
        value = context.builder.leaf(saved, keys)
        if type(value) is type(live):
            fits = (value.dtype, value.shape) == (live.dtype, live.shape)
            if fits and not is_jax and (not is_numpy or live.flags.writeable):
                return lambda: _filled(context, live, value)
            if is_as_created and (is_jax or 0 in live.shape):
                return lambda: value
    context.differences.add(keys, f"saved as {_markers.kind(saved)}, a tensor in the state")
    return lambda: live


def owns_memory(array: Any) -> bool:
    """Whether a NumPy array is no view of memory that something else uses."""
    if type(array.base) is type(array) and sys.getrefcount(array.base) <= 2:  # As after `reshape`.
        array = array.base
    return array.base is None


def warn_of_variables(context: Context, live: Any, keys: Keys, why: str) -> None:
    """For a value that the restore replaces, and that a variable of the script may still have."""
    if name := next((name for name, value in _variables.variables() if value is live), None):
        context.differences.warnings.append(
            f"{place(keys)} {why}. "
            f"The variable `{name}` still has the old one: read it from the state after restore"
        )


def _update_replaced(context: Context, live: Any, number: Any) -> None:
    """The script may read its own variable instead of the state, so the replaced tensor gets the
    number too, unless another path has filled it or it cannot hold the number.
    """
    if not any(live is target for target in context.copies.targets.values()):
        with contextlib.suppress(TypeError, ValueError, OverflowError, RuntimeError):
            live[...] = number.item() if hasattr(number, "item") else number


def _filled(context: Context, live: Any, value: Any) -> Any:
    memory = live.detach() if hasattr(live, "detach") else live
    old = memory.clone() if hasattr(live, "detach") else memory.copy()
    context.loads.backup.add_undo(lambda: memory.__setitem__(..., old))
    memory[...] = value
    return live
