"""Removes from parameter names what module wrappers add. With `torch.compile`, `weight` becomes
`_orig_mod.weight`, and with DistributedDataParallel `module.weight`. Activation checkpointing and
FSDP1 add such parts too. PEFT puts `base_model.model.` before all names, and `base_layer.` before
the weights that it adapts.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import Any

_TORCH = r"_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module"
# Of a module in `modules_to_save`, PEFT trains a copy, and that copy is the one that counts.
_PEFT = r"base_layer|modules_to_save\.default"
_OF_TORCH = re.compile(rf"(?<![^./])(?:{_TORCH})\.")
_INSIDE = re.compile(rf"(?<![^./])(?:{_TORCH}|{_PEFT})\.")
_AROUND = ("module.", "base_model.model.")


def plain(names: Iterable[str]) -> dict[str, str]:
    """Maps each name without wrappers to the full name. If two names are then equal, maps
    all names to themselves.
    """
    known = list(names)
    without = [_INSIDE.sub("", name) for name in known]
    for prefix in _AROUND:
        if all(name.startswith(prefix) for name in without):
            without = [name.removeprefix(prefix) for name in without]
    return _unless_equal(without, known)


def as_in_torch(names: Iterable[str]) -> dict[str, str]:
    """The same without torch's own wrappers inside a model, as `get_state_dict` names them."""
    known = list(names)
    return _unless_equal([_OF_TORCH.sub("", name) for name in known], known)


def _unless_equal(short: list[str], full: list[str]) -> dict[str, str]:
    found = dict(zip(short, full, strict=True))
    return found if len(found) == len(full) else {name: name for name in full}


def renames(saved: Collection[Any], live: Collection[Any]) -> dict[Any, Any]:
    """Maps saved names to those that `live` has for the same things, where the two differ in their
    wrappers.
    """
    if list(saved) == list(live):
        return {}
    if not live or all(name in saved for name in live) or all(name in live for name in saved):
        return {}
    if not all(isinstance(name, str) for names in (saved, live) for name in names):
        return {}
    of_saved, of_live = plain(saved), plain(live)
    names = {of_saved[name]: of_live[name] for name in of_saved.keys() & of_live.keys()}
    # A name that both sides have stays as it is.
    return {old: new for old, new in names.items() if old not in live and new not in saved}


def aligned(rows: list[tuple[Any, Any]], live: Collection[Any]) -> list[tuple[Any, Any]]:
    """Renames the rows of a saved module (or of its `state_dict`) to the names that `live` has for
    them. The two may have different wrappers, or none.
    """
    names = renames(dict(rows), live)
    return [(names.get(name, name), value) for name, value in rows] if names else rows
