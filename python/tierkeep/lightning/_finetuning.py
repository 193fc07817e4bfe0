"""Gives a resumed optimizer the parameter groups that `BaseFinetuning` had added.

That callback adds them again in its `on_fit_start`, from its saved state. Ours comes later, so the
groups come from the optimizer's saved state instead.
"""

from __future__ import annotations

from typing import Any

from tierkeep.lightning import _compat
from tierkeep.torch import OptimizerState


def callbacks(trainer: Any) -> list[Any]:
    """The callbacks that unfreeze parameters during the training."""
    return [one for one in trainer.callbacks if _compat.is_finetuning(one)]


class Unfreezing(OptimizerState):
    """An optimizer that gets more parameter groups during the training."""

    def expect(self, groups: list[list[Any]]) -> None:
        """Adds the saved groups that the optimizer lacks, and unfreezes their parameters."""
        have, params = self.tierkeep_params(), self.model_params()
        for names in groups:
            if names and all(name in params and name not in have for name in names):
                self.optimizer.add_param_group({"params": [params[name] for name in names]})
                _unfreeze(self._model, {id(params[name]) for name in names})


def _unfreeze(model: Any, ids: set[int]) -> None:
    for module in model.modules():
        for param in module.parameters(recurse=False):
            if id(param) in ids:
                param.requires_grad = True
                if _compat.is_batch_norm(module):
                    module.track_running_stats = True
