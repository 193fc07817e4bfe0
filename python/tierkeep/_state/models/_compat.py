"""How each release of transformers loads and saves a model. The caller has imported it."""

from __future__ import annotations

import collections
import contextlib
import re
import sys
import types
from collections.abc import Collection
from typing import Any

from tierkeep._base.settings._versions import is_before


def is_version_4() -> bool:
    """Version 4 only renames tensors when it loads or saves a model, and never converts them."""
    return is_before("transformers", "5")


def _modeling() -> Any:
    return sys.modules["transformers.modeling_utils"]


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
    # Dequantizing deletes the first attribute, and leaves the second.
    return "_weight_conversions" in vars(model) or (
        "is_quantized" in vars(model) and not is_version_4()
    )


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
