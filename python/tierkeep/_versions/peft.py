"""The differences between the supported releases of PEFT."""

from __future__ import annotations

import contextlib
from typing import Any


def merge_and_unload(adapted: Any) -> Any:
    """The base model with the adapters merged into it. If that separates tied embeddings, older
    releases leave them tied in the config, and `from_pretrained` would drop one of the two.
    """
    model = adapted.merge_and_unload()
    with contextlib.suppress(AttributeError, NotImplementedError):  # It lacks one of them.
        inputs, outputs = model.get_input_embeddings(), model.get_output_embeddings()
        if inputs.weight.data_ptr() != outputs.weight.data_ptr():
            for config in (model.config, model.config.get_text_config()):
                if getattr(config, "tie_word_embeddings", False):
                    config.tie_word_embeddings = False
    return model
