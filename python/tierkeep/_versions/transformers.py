"""The differences between the releases of transformers. The caller has imported it."""

from __future__ import annotations

import collections
import contextlib
import inspect
import logging
import re
import sys
import types
from collections.abc import Callable, Collection, Iterator
from typing import Any

from tierkeep._versions import is_before


def is_version_4() -> bool:
    """Version 4 only renames tensors when it loads or saves a model, and never converts them."""
    return is_before("transformers", "5")


def _modeling() -> Any:
    return sys.modules["transformers.modeling_utils"]


# -- the Trainer -----------------------------------------------------------------------------


def running_loss(trainer: Any) -> Any:
    """The tensor with the sum of the losses since the last log, or None. Call it from a callback:
    in older releases it is a local variable of the training loop.
    """
    return trainer._tr_loss if hasattr(trainer, "_tr_loss") else _loop_variable("tr_loss")


def _loop_variable(name: str) -> Any:
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "_inner_training_loop":
        frame = frame.f_back
    return None if frame is None else frame.f_locals.get(name)


def plan_resume(
    trainer: Any,
    is_finished: Callable[[str, int], bool],
    position: Callable[[Any, str], tuple[int, int]],
) -> None:
    """Gives the next `train` no epochs if `is_finished(checkpoint, max_steps)`. A callback cannot
    do that, because the Trainer reads `should_training_stop` only after a step.

    The Trainer assumes that data without a length is in its first epoch. This makes it resume at
    `position(args, checkpoint)`: an epoch, and the steps in it that are done.
    """
    plan = trainer.set_initial_training_values

    def plan_once(*args: Any, **kwargs: Any) -> tuple[Any, ...]:
        trainer.set_initial_training_values = plan
        epochs, steps_per_epoch, *rest, max_steps = plan(*args, **kwargs)
        path = _loop_variable("resume_from_checkpoint")
        if path and is_finished(path, max_steps):
            epochs = 0
        elif path and epochs == sys.maxsize and (at := position(trainer.args, path))[0] > 0:
            steps_per_epoch = _StepsPerEpoch(steps_per_epoch)
            steps_per_epoch.position = at
        return (epochs, steps_per_epoch, *rest, max_steps)

    trainer.set_initial_training_values = plan_once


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
