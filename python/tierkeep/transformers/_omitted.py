"""Finds the parts of a job that tierkeep saves, but that the Trainer's checkpoints lack."""

from __future__ import annotations

import re
from typing import Any

from tierkeep._state.models._kinds import adapters_of, is_transformer
from tierkeep._state.torch import _modules, _reach
from tierkeep.accelerate._common import State, own
from tierkeep.torch._training import unwrapped
from tierkeep.transformers import _reference


class Omitted:
    """Create it before the restore, while the model is as the script has built it."""

    def __init__(self, trainer: Any, saved: State) -> None:
        self._trainer, self._saved = trainer, saved
        self._model = unwrapped(trainer.model)
        self._built = self._trained()

    def _trained(self) -> set[str]:
        """Pruning changes these names too."""
        return {name for name, param in self._model.named_parameters() if param.requires_grad}

    def parts(self) -> list[str]:
        """A description of each part that is omitted now. All ranks get the same."""
        facts = {
            "the reference model": _reference.KEY in self._saved,
            "the choice of the trained parameters": self._trained() != self._built,
            "the weights that are trained beside the adapter": self._trains_base(),
            # It writes such an adapter, and then looks for the complete model.
            "the base model": is_transformer(self._model) and bool(adapters_of(self._model)),
        }
        if not self._trainer.is_deepspeed_enabled:
            optimizer, in_model = own(self._trainer.optimizer), set(self._model.parameters())
            facts["the inner optimizers"] = bool(_reach.inner_optimizers(optimizer))
            params = _reach.params_of(optimizer).values()
            facts["the parameters outside the model"] = not in_model.issuperset(params)
        return [part for part, is_omitted in facts.items() if is_omitted]

    def _trains_base(self) -> bool:
        if not (adapters := adapters_of(self._model)) or self._trainer.is_deepspeed_enabled:
            return False
        of_adapter = re.compile(rf"\.({'|'.join(map(re.escape, adapters))}|original_module)(\.|$)")
        statistics = (n for n in _modules.own_tensors(self._model) if n.endswith(".running_mean"))
        return not all(map(of_adapter.search, [*self._trained(), *statistics]))
