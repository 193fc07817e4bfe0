"""Applies what `on_load_checkpoint` changes in the weights and optimizer states of a checkpoint.

Lightning calls that hook before it loads them. A restore has already filled the live tensors, so
only what the hook replaces or removes is loaded again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from tierkeep._state.torch._copies import copied
from tierkeep.lightning import _host

_HOOK = "on_load_checkpoint"


class Edits:
    """Create it before the restore: what a hook removes must keep the script's values."""

    def __init__(self, trainer: Any) -> None:
        self._module = module = trainer.lightning_module
        has_hook = any(_host.is_overridden(_HOOK, one) for one in (module, *trainer.callbacks))
        self._optimizers = [
            (one, copied(one.state_dict())) for one in trainer.optimizers if has_hook
        ]
        may_remove = _host.is_overridden(_HOOK, module) and not module.strict_loading
        # Frozen parameters still have the script's values, and may be most of the model.
        frozen = {name for name, param in module.named_parameters() if not param.requires_grad}
        weights = module.state_dict() if may_remove else {}
        self._weights = {name: copied(weights[name]) for name in weights.keys() - frozen}

    @contextlib.contextmanager
    def of_weights(self, checkpoint: dict[str, Any], are_live: bool) -> Iterator[None]:
        """Unless the weights `are_live`, `on_save_checkpoint` has converted them. The hook then
        converts them back, and the restored ones are at least as exact.
        """
        before = dict(checkpoint["state_dict"])
        yield
        after = checkpoint["state_dict"]
        removed = (before.keys() - after.keys()) & self._weights.keys()
        edits = {name: copied(self._weights[name], back=True) for name in removed}
        edits |= {name: new for name, new in after.items() if new is not before.get(name)}
        if edits and are_live:
            self._module.load_state_dict(edits, strict=False)

    @contextlib.contextmanager
    def of_optimizers(self, checkpoint: dict[str, Any]) -> Iterator[None]:
        """An optimizer whose state is removed starts again, as in Lightning."""
        before = [_leaves(state) for state in checkpoint["optimizer_states"] if self._optimizers]
        yield
        states = dict(enumerate(checkpoint.get("optimizer_states", ())))
        for index, (optimizer, initial) in enumerate(self._optimizers):
            state = states[index] if index in states else copied(initial, back=True)
            if list(map(id, _leaves(state))) != list(map(id, before[index])):
                optimizer.load_state_dict(state)


def _leaves(tree: Any) -> list[Any]:
    if not isinstance(tree, dict | list):
        return [tree]
    return [
        leaf for one in (tree.values() if isinstance(tree, dict) else tree) for leaf in _leaves(one)
    ]
