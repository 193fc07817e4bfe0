"""`Modes`: records whether each layer is in train or eval mode, and puts that back.

# Invariants

- A save between two steps has the modes with which the next step begins.
- Any other save may be followed by the script's `model.train()`, which a resume does not run. So it
  has the modes of the last update, unless the script has returned all layers to their first modes.
- A mode that training has not switched stays as the script has set it before the restore, so a
  person can edit it.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator
from typing import Any

from tierkeep._base._changes import Changes
from tierkeep._state._paths import Keys, place
from tierkeep._state.torch import _wrappers
from tierkeep._state.torch._hooks import add_hook, uncompiled
from tierkeep._state.torch._reach import Param, Reach

MODE = "training"


def layers_of(modules: dict[Keys, Any]) -> Iterator[tuple[str, Param]]:
    """The mode of each layer, with its path."""
    for keys, module in modules.items():
        where = place(keys)
        for path, layer in module.named_modules():
            [plain] = _wrappers.plain([name := f"{path}.{MODE}".removeprefix(".")])
            if hasattr(layer, MODE):  # `torch.jit.freeze` removes it.
                yield f"{where}/{plain}", Param((*keys, name), layer, MODE)


class Modes:
    """The record of one Checkpointer."""

    def __init__(self, reach: Reach, changes: Changes) -> None:
        self._reach, self._changes = reach, changes
        #: Whether no code of the script runs between this save and the next step.
        self.is_between_steps = False
        #: Whether training ends with this save. A stage with other modes may follow.
        self.is_last = False
        #: By path: the modes at the first restore, and before the first step. None is unknown.
        self._created: dict[str, bool | None] = {}
        self._set_up: dict[str, bool] = {}
        #: What training had switched before the restore. Hooks of the setup may repeat that.
        self._resumed: dict[str, bool] = {}
        #: The modes of the last update, by the id of the layer.
        self._updated: dict[int, bool] = {}
        self._watched: weakref.WeakSet[Any] = weakref.WeakSet()
        self._pending: list[tuple[Any, bool]] = []
        self._outline: Any = None
        self._record: dict[str, Any] = {}

    def look(self) -> None:
        """Notes the modes of the layers that are new."""
        self._created = self._by_path({}) | self._created

    def watch(self, optimizers: Iterable[Any]) -> None:
        """Notes the modes at each update of these optimizers."""
        for one in optimizers:
            if hasattr(one, "_optimizer_step_post_hooks") and one not in self._watched:
                self._watched.add(one)
                add_hook(self._changes, one.register_step_post_hook, uncompiled(self._note_update))

    def _note_update(self, *_: object) -> None:
        self._updated = self._by_id()

    def resume(self, switched: dict[str, bool], pending: list[tuple[Any, bool]]) -> None:
        """Continues the record of a checkpoint. `pending` has each layer with its saved mode."""
        self._record, self._outline = {"switched": switched} if switched else {}, None
        self._resumed, self._pending = switched, pending

    def end_setup(self) -> None:
        """Call it right before the first step, and before `put_back`, if that moment is known."""
        self._set_up, self._outline = self._by_path({}), None

    def put_back(self) -> None:
        """Gives the layers their restored modes."""
        for layer, mode in self._pending:
            layer.training = mode
        self._pending = []

    def record(self) -> dict[str, Any]:
        """The member `modes` of `trainable` for a save (core/FORMAT.md)."""
        outline = (self._by_id(), self._updated, self.is_between_steps, self.is_last)
        if outline == self._outline or self._pending:
            return self._record
        self._outline, modes = outline, self._by_path({})
        is_as_set_up = modes.items() <= (self._created | self._set_up).items()
        if not self.is_between_steps and not is_as_set_up:
            if not self._updated and not any(modes.values()):
                return self._record  # Without an update, nothing shows in which modes it trains.
            modes = self._by_path(self._updated)
        # A layer that was in eval mode at first sight may have been created in either mode.
        self._created = {path: mode or None for path, mode in modes.items()} | self._created
        goes_on = self.is_between_steps and not self.is_last
        switched = {
            path: mode
            for path, mode in modes.items()
            if mode != self._set_up.get(path, self._created[path])
            or mode == self._resumed.get(path)
            or (goes_on and mode != self._created[path])
        }
        self._record = {"switched": switched} if switched else {}
        if goes_on and modes:
            self._record["eval"] = [path for path, mode in modes.items() if not mode]
        return self._record

    def _by_id(self) -> dict[int, bool]:
        return {id(layer): getattr(layer, MODE, True) for layer in self._reach.layers()}

    def _by_path(self, by_id: dict[int, bool]) -> dict[str, bool]:
        """The modes in `by_id`, and the current ones of all other layers."""
        layers = layers_of(self._reach.modules())
        return {path: bool(by_id.get(id(one.layer), one.layer.training)) for path, one in layers}
