"""What tierkeep needs of Megatron-LM's modules `training` and `checkpointing`."""

from __future__ import annotations

import contextlib
import inspect
import os
from collections.abc import Callable
from typing import Any

from tierkeep._job.patches import replaced
from tierkeep.errors import InvalidError

#: The parameters that tierkeep reads or sets, by module and function.
_PARAMETERS: dict[str, dict[str, tuple[str, ...]]] = {
    "training": {
        "checkpoint_and_decide_exit": ("iteration", "train_data_iterator"),
        "save_checkpoint_and_time": ("iteration", "checkpointing_context", "non_persistent_ckpt"),
        "load_checkpoint": (
            "record_finetune", "load_dir", "finetune", "load_optim", "load_rng", "ckpt_step",
            "pretrained_checkpoint", "non_persistent_ckpt_type",
        ),
        "maybe_finalize_async_save": ("blocking",),
        "get_run_config": (),
    },
    "checkpointing": {
        "_load_base_checkpoint": ("rank0", "sharded_state_dict"),
        "_get_non_persistent_iteration": ("checkpoint", "checkpointing_context"),
        "checkpoint_exists": (),
        "maybe_save_dataloader_state": (),
        "get_checkpoint_name": (),
        "set_loaded_iteration": (),
    },
    "ft_integration": {"on_checkpointing_end": ("is_async_finalization",)},
}  # fmt: skip

_NON_PERSISTENT = "non_persistent"


def check(training: Any, checkpointing: Any) -> None:
    """Raises `InvalidError` if this release of Megatron lacks something."""
    monitor = getattr(checkpointing, "ft_integration", None)
    modules = {"training": training, "checkpointing": checkpointing, "ft_integration": monitor}
    for name, module in modules.items():
        for function, needed in _PARAMETERS[name].items():
            found = getattr(module, function, None)
            if found is None:
                raise unsupported(f"has no function {name}.{function}")
            for parameter in needed:
                if parameter not in inspect.signature(found).parameters:
                    raise unsupported(f"has no parameter {parameter} in {name}.{function}")


def unsupported(why: str) -> InvalidError:
    return InvalidError(
        f"tierkeep cannot attach to this release of Megatron-LM, which {why}: upgrade tierkeep, "
        "use Megatron-LM 0.21, or start the job with `tierkeep run --folder`"
    )


def reading_with(
    checkpointing: Any, read: Callable[..., Any]
) -> contextlib.AbstractContextManager[None]:
    """Makes `load_checkpoint` get its values from `read`, and not from files."""
    return replaced(checkpointing, _load_base_checkpoint=read)


def without_timing(checkpointing: Any) -> contextlib.AbstractContextManager[None]:
    """A block whose saves do not count for `--calc-ft-timeouts`, which would derive the time limit
    of Megatron's own saves from them. Megatron does not count the end of an asynchronous save.
    """
    monitor = checkpointing.ft_integration
    end = monitor.on_checkpointing_end
    return replaced(monitor, on_checkpointing_end=lambda *_, **__: end(is_async_finalization=True))


def newest_non_persistent(checkpointing: Any, settings: Any, context: Any) -> int | None:
    """The step of the job's own `--non-persistent-ckpt-type`. All ranks call this."""
    folder = settings.non_persistent_global_ckpt_dir
    if not folder and settings.load is None:
        return None  # Megatron would not load it.
    folder = folder or os.path.join(settings.load, _NON_PERSISTENT)
    step: int = checkpointing._get_non_persistent_iteration(folder, settings, context)
    return None if step < 0 else step
