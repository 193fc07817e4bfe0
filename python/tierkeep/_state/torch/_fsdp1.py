"""Refuses to give a rank of FSDP1 the moments of another rank.

FSDP1 gathers the model for `state_dict()`, so weights fit any job. But its optimizer steps flat
pieces of parameters, and nothing in the optimizer's state says which pieces. So each rank needs
exactly the moments that it saved itself.
"""

from __future__ import annotations

import sys
from typing import Any

from tierkeep._state import _tree
from tierkeep._state._paths import Keys, place
from tierkeep._state._types import is_optimizer
from tierkeep._state.torch._optimizers import unnamed
from tierkeep.errors import InvalidError

WAY_OUT = (
    "use fully_shard (FSDP2), or save FSDP1's SHARDED_STATE_DICT with tierkeep.torch.StorageWriter"
)


def is_flat(optimizer: Any) -> bool:
    """Whether FSDP1 has flattened parameters of `optimizer`."""
    if "torch.distributed.fsdp" not in sys.modules:
        return False
    groups = optimizer.param_groups if is_optimizer(optimizer) else ()
    return any(getattr(p, "_fsdp_flattened", False) for group in groups for p in group["params"])


def sharded_optimizers(state: Any) -> list[Keys]:
    """The paths of the optimizers in `state` whose moments FSDP1 has divided among the ranks."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is None or not hasattr(fsdp, "FullyShardedDataParallel"):
        return []
    torch, leaves = sys.modules["torch"], _tree.leaves(state, tensors=False)
    flat = [keys for keys, live in leaves if is_flat(unnamed(live))]
    models = [live for _, live in leaves if flat and isinstance(live, torch.nn.Module)]
    parts = [part for model in models for part in fsdp.FullyShardedDataParallel.fsdp_modules(model)]
    is_unsharded = parts and all(part.sharding_strategy.name == "NO_SHARD" for part in parts)
    return [] if is_unsharded else flat


def check_savers(state: Any, savers: list[int], world_size: int) -> None:
    """Raises if some ranks would not save their moments."""
    if len(savers) < world_size and (sharded := sharded_optimizers(state)):
        raise InvalidError(
            f"{place(sharded[0])}: FSDP1 gives each rank other moments, and ranks={savers} would "
            "lose those of the others: leave out ranks="
        )
