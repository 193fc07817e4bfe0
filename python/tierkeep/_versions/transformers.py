"""The differences between the releases of transformers. The caller has imported it."""

from __future__ import annotations

import collections
import contextlib
import logging
import re
import sys
import types
from collections.abc import Callable, Collection, Iterator
from typing import Any

from tierkeep._hosts._patches import wrapped
from tierkeep._versions import is_before, require_names


def is_version_4() -> bool:
    """Version 4 only renames tensors when it loads or saves a model, and never converts them."""
    return is_before("transformers", "5")


def _modeling() -> Any:
    return sys.modules["transformers.modeling_utils"]


# -- the Trainer -----------------------------------------------------------------------------


def check_trainer(trainer: Any) -> None:
    """Raises if the Trainer lacks a name that the callback replaces."""
    loop = ("_inner_training_loop", "set_initial_training_values", "current_flos")
    files = ("_save_checkpoint", "_load_from_checkpoint", "_load_best_model")
    require_names("transformers", trainer, *loop, *files)
    module = sys.modules["transformers.trainer"]
    if trainer.is_deepspeed_enabled:
        require_names("transformers", module, "deepspeed_load_checkpoint")
    if trainer.is_fsdp_enabled:
        require_names("transformers", module, "load_fsdp_model")


class RunningLoss:
    """The sum of the losses since the last log. Create it when training begins.

    In older releases it is a local variable of the training loop. The loop adds each result of
    `training_step` to it, and passes it to `_maybe_log_save_evaluate` after each step.
    """

    def __init__(self, trainer: Any, undo: contextlib.ExitStack) -> None:
        require_names("transformers", trainer, "_globalstep_last_logged", "_total_loss_scalar")
        self._trainer = trainer
        self._is_local = not hasattr(trainer, "_tr_loss")
        self._seen: Any = None
        #: A restored sum that the loop does not have yet.
        self._pending: Any = None
        if self._is_local:
            require_names("transformers", trainer, "_maybe_log_save_evaluate")
            undo.enter_context(wrapped(trainer, "training_step", self._around_step))
            undo.enter_context(wrapped(trainer, "_maybe_log_save_evaluate", self._around_log))

    def get(self) -> Any:
        """The tensor, or None before the first step."""
        return self._seen if self._is_local else self._trainer._tr_loss

    def restore(self, saved: Any) -> None:
        """Called before the first step."""
        self._pending = saved
        if not self._is_local:
            self._add_pending(self._trainer._tr_loss)

    def _add_pending(self, loss: Any) -> None:
        if self._pending is not None:
            loss.data = loss.data + self._pending.to(loss.device)
            # The `train_loss` at the end is the mean over the steps of this call of `train` only.
            self._trainer._total_loss_scalar = -self._pending.item()
            self._pending = None

    def _around_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        loss = step(*args, **kwargs)
        if self._pending is not None:  # Adding it first gives the same rounding.
            loss = loss.detach()
            self._add_pending(loss)
        return loss

    def _around_log(self, log: Callable[..., Any], tr_loss: Any, *args: Any, **kwargs: Any) -> Any:
        self._add_pending(tr_loss)
        self._seen = tr_loss
        return log(tr_loss, *args, **kwargs)


@contextlib.contextmanager
def planning_resume(
    trainer: Any,
    is_finished: Callable[[str, int], bool],
    position: Callable[[Any, str], tuple[int, int]],
) -> Iterator[None]:
    """Gives `train` no epochs if `is_finished(checkpoint, max_steps)`. A callback cannot do that,
    because the Trainer reads `should_training_stop` only after a step.

    The Trainer assumes that data without a length is in its first epoch. This makes it resume at
    `position(args, checkpoint)`: an epoch, and the steps in it that are done.
    """
    path: str | None = None

    def note_path(loop: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        nonlocal path  # The script may pass another one than the callback has returned.
        path = args[2] if len(args) > 2 else kwargs.get("resume_from_checkpoint")
        return loop(*args, **kwargs)

    def change_plan(plan: Callable[..., Any], *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        nonlocal path
        epochs, steps_per_epoch, *rest, max_steps = plan(*args, **kwargs)
        if path and is_finished(path, max_steps):
            epochs = 0
        elif path and epochs == sys.maxsize and (at := position(trainer.args, path))[0] > 0:
            steps_per_epoch = _StepsPerEpoch(steps_per_epoch)
            steps_per_epoch.position = at
        path = None
        return (epochs, steps_per_epoch, *rest, max_steps)

    with (
        wrapped(trainer, "_inner_training_loop", note_path),
        wrapped(trainer, "set_initial_training_values", change_plan),
    ):
        yield


class _StepsPerEpoch(int):
    """The Trainer divides its step by this to get its position. Older releases do so in the middle
    of the training loop, so no method can be replaced.
    """

    position = (0, 0)

    def __rfloordiv__(self, step: int) -> int:
        return self.position[0]

    def __rmod__(self, step: int) -> int:
        return self.position[1]


@contextlib.contextmanager
def expecting_lost(best_checkpoint: str) -> Iterator[None]:
    """Newer releases warn at a resume that they ignore a best checkpoint which is gone."""

    def is_true(record: logging.LogRecord) -> bool:
        return not str(record.msg).startswith(f"The best checkpoint {best_checkpoint} ")

    (logger := logging.getLogger("transformers.trainer")).addFilter(is_true)
    try:
        yield
    finally:
        logger.removeFilter(is_true)


# -- loading a model -------------------------------------------------------------------------


def renamed_by_version_4(
    model: Any, names: dict[str, str], live: Collection[str], rules: bool
) -> dict[str, str]:
    """`names` with the keys under which `from_pretrained` loads them into the tensors `live`."""
    renamed, prefix = {}, f"{model.base_model_prefix}."
    if rules and hasattr(model, "_get_key_renaming_mapping"):
        mapping = getattr(model, "_checkpoint_conversion_mapping", None)
        renamed = model._get_key_renaming_mapping(list(names), mapping)
    found: dict[str, str] = {}
    for key, name in names.items():
        new = renamed.get(key, key)
        choices = (new, prefix + new, new.removeprefix(prefix), key)
        found.setdefault(next((one for one in choices if one in live), new), name)
    return found


def reported(model: Any, missing: Collection[str], unused: Collection[str]) -> Any:
    """The `missing_keys` and `unexpected_keys` that the loader of `model` would report."""
    info = types.SimpleNamespace(missing_keys=set(missing), unexpected_keys=set(unused))
    with contextlib.suppress(AttributeError, TypeError):  # Other libraries and releases: all.
        adjust = model._adjust_missing_and_unexpected_keys
        if is_version_4():
            info.missing_keys, info.unexpected_keys = map(set, adjust(missing, unused, False))
        else:
            adjust(info)
    return info


def was_loaded(model: Any) -> bool:
    """Whether `from_pretrained` is known to have made `model`. Version 4 leaves no sign of it."""
    return "_weight_conversions" in vars(model)


def no_init_weights() -> Any:
    """A context in which new models get no initial values."""
    return sys.modules.get("transformers.initialization", _modeling()).no_init_weights()


def fp32_patterns(model: Any, dtype: Any) -> Collection[str]:
    """Patterns for the tensors that `from_pretrained(dtype=dtype)` keeps in float32."""
    if hasattr(model, "_get_dtype_plan"):
        return list(model._get_dtype_plan(dtype))
    names = list(getattr(model, "_keep_in_fp32_modules_strict", None) or ())
    if dtype != sys.modules["torch"].bfloat16:
        names += getattr(model, "_keep_in_fp32_modules", None) or ()
    return [rf"(^|\.){name}($|\.)" for name in names]


# -- saving a model --------------------------------------------------------------------------


def without_tied(model: Any, tensors: dict[str, Any]) -> dict[str, Any]:
    """`tensors` without the further names of tied weights, which `save_pretrained` leaves out."""
    if not is_version_4():
        return dict(_modeling().remove_tied_weights_from_state_dict(dict(tensors), model))
    patterns, groups = _modeling()._get_tied_weight_keys(model), collections.defaultdict(list)
    for name, param in model.named_parameters(remove_duplicate=False):
        if name in tensors:
            groups[id(param)].append(name)
    omitted: list[str] = []
    for names in groups.values():
        declared = [name for name in names if any(re.search(one, name) for one in patterns)]
        omitted += sorted(declared)[: len(names) - 1]
    return {name: tensor for name, tensor in tensors.items() if name not in omitted}


def as_in_files(model: Any, tensors: dict[str, Any]) -> dict[str, Any]:
    """`tensors` with the names and the layout that `from_pretrained` expects in files."""
    if is_version_4():
        return tensors
    return dict(_modeling().revert_weight_conversion(model, dict(tensors)))
