"""The cases of `wide.py`, by name. Each runs in a process of its own."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from wide_cases import commands, integrations, states, tiers, training
from wide_cases.base import Input, Row

CASES: dict[str, Callable[[Input], list[Row]]] = {
    **{f"values: {name}": partial(states.values, name) for name in states.VALUES},
    **{f"tensors: {name}": partial(states.layout, name) for name in states.LAYOUTS},
    "tensors: many": states.many_tensors,
    "arrays of JAX": states.jax_arrays,
    "AdamW": training.adamw,
    "LoRA": training.lora,
    "DDP": training.ddp,
    "README": training.readme_script,
    **{f"through {name}": partial(integrations.trainer, name) for name in integrations.TRAINERS},
    **{name: partial(integrations.library, name) for name in integrations.LIBRARIES},
    "agent": tiers.agent,
    "bucket": tiers.bucket,
    "reading a run": commands.reading,
    "commands": commands.commands,
}
