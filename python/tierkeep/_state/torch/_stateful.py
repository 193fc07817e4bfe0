"""Checks and loads objects other than modules and optimizers: schedulers, scalers, loaders."""

from __future__ import annotations

import contextlib
import logging
import sys
from typing import Any

from tierkeep._base._notes import add_note
from tierkeep._state import _markers, _types
from tierkeep._state._rng import Rng
from tierkeep._state.torch import _loader_start

logger = logging.getLogger("tierkeep")


def _with_saved_dtypes() -> contextlib.AbstractContextManager[None]:
    """Makes torch's optimizers keep the saved dtype of moments, if this version of torch can."""
    optim = sys.modules.get("torch.optim")
    keeping = getattr(optim, "preserve_state_dtype_on_load", contextlib.nullcontext)
    context: contextlib.AbstractContextManager[None] = keeping()
    return context


def load(live: Any, tree: Any, where: str) -> None:
    """Calls `live.load_state_dict(tree)`. Adds the path `where` to an exception."""
    try:
        with _with_saved_dtypes():
            live.load_state_dict(tree)
        _loader_start.defer(live)
    except Exception as error:
        add_note(error, f"(while restoring {where})")
        raise


def keep_scaler(scaler: Any, where: str) -> None:
    """Keeps the scaler's own scale, because the checkpoint has none: the scaler
    was off when it was saved.
    """
    logger.info(
        "%s: this GradScaler was off when it was saved and is on now: it starts with a scale of %s",
        where,
        scaler.get_scale(),
    )


def object_differs(saved: Any, live: Any, now: Any) -> str | None:
    """Why `saved` cannot be a state of `live`, whose current state is `now`;
    None if no reason is known.

    An object may have any tree as its state. Schedulers accept any dict, and
    then fail during training.
    """
    tree = _markers.bare(saved)
    if tree is saved and not isinstance(saved, _markers.Mapping):
        return f"saved as {_markers.kind(saved)}, an object with state_dict in the state"
    keys = {key for key, _ in tree.entries} if isinstance(tree, _markers.Mapping) else set()
    is_scheduler = _types.is_a(live, "torch.optim.lr_scheduler", "LRScheduler")
    if is_scheduler and "last_epoch" in now and "last_epoch" not in keys:
        return "saved as something other than a scheduler"
    if isinstance(live, Rng) and "python" not in keys:
        return "saved as something other than random numbers"
    return None
