"""Finds out which nodes fail together with this one, so that its replicas go elsewhere.

The agents call that the node's rack. `TIERKEEP_LABELS` overrides the result.
"""

from __future__ import annotations

import re
from collections.abc import Mapping


def rack(env: Mapping[str, str], jax_slice: int | None) -> str | None:
    """A TPU slice, or else the switch to which Slurm says that the node is connected."""
    if name := env.get("MEGASCALE_SLICE_ID"):
        return _as_label(f"slice-{name}")
    # Slurm names the switches or the block from the top down, and then the node.
    if switches := env.get("SLURM_TOPOLOGY_ADDR", "").rpartition(".")[0]:
        return _as_label(switches)
    return None if jax_slice is None else f"slice-{jax_slice}"


def _as_label(text: str) -> str:
    return re.sub(r"[^\w.-]", "_", text, flags=re.ASCII)[-63:]
