"""The hyperparameters in a Lightning checkpoint.

A checkpoint stores no code, so it omits hyperparameters such as a class or a module. A resume does
not need them, because the script creates the module. The checkpoint records their names, so that a
load that does create the module never uses a default in their place.
"""

from __future__ import annotations

import inspect
import logging
import types
from collections.abc import Collection, Mapping
from typing import Any

from tierkeep._state import _omegaconf, _tree, _types
from tierkeep._tierkeep import encode_tree
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

# The entry of a checkpoint that lists which hyperparameters were configs of OmegaConf. None stands
# for all of them together.
_CONFIGS = "tierkeep_configs"
# The entry that lists the omitted hyperparameters of each owner, each with its `_code_name`.
_OMITTED = "tierkeep_omitted"


def without_code(
    checkpoint: Mapping[str, Any], allow_pickle: Collection[str], warned: set[str]
) -> dict[str, Any]:
    """A checkpoint without hyperparameters that are code or objects. Logs each of them once."""
    kept = dict(checkpoint)
    configs: list[tuple[str, str | None]] = []
    omitted: dict[str, dict[str, str | None]] = {}
    for owner in ("", "datamodule_"):
        key = f"{owner}hyper_parameters"
        given = kept.pop(key, None)
        if isinstance(given, dict):
            kept[key] = stored = _storable(given, owner, allow_pickle, warned)
            configs += [(owner, name) for name in stored if _omegaconf.is_config(stored[name])]
            if len(stored) < len(given):
                omitted[key] = {n: _code_name(given[n]) for n in given if n not in stored}
        elif given is not None:  # A tree of omegaconf, and its class.
            kept.pop(f"{owner}hparams_type", None)
            if _storable({"hyper_parameters": given}, owner, allow_pickle, warned):
                kept[key] = given
                configs += [(owner, None)] if _omegaconf.is_config(given) else []
            elif isinstance(given, Mapping):
                omitted[key] = dict.fromkeys(given)
    records = {_CONFIGS: configs, _OMITTED: omitted}
    return kept | {key: record for key, record in records.items() if record}


def with_configs(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Turns the hyperparameters that were configs of OmegaConf into configs again, in place."""
    configs = checkpoint.pop(_CONFIGS, ())
    if (library := _types.library("omegaconf") if configs else None) is None:
        return checkpoint
    for owner, name in configs:
        parent, key = checkpoint, f"{owner}hyper_parameters"
        if name is not None:
            parent, key = checkpoint[key], name
        if not _omegaconf.is_config(parent[key]):
            parent[key] = library.OmegaConf.create(parent[key], flags={"allow_objects": True})
        if name is None:
            checkpoint[f"{owner}hparams_type"] = type(parent[key])
    return checkpoint


def with_omitted(checkpoint: dict[str, Any], trainer: Any) -> dict[str, Any]:
    """Adds the omitted hyperparameters from the live module and data module, in place."""
    omitted = checkpoint.pop(_OMITTED, {})
    for live in (trainer.lightning_module, trainer.datamodule):
        if live is not None and (names := omitted.get(key := live.CHECKPOINT_HYPER_PARAMS_KEY)):
            found = {name: live.hparams[name] for name in names if name in live.hparams}
            checkpoint.setdefault(key, {}).update(found)
    return checkpoint


def take_omitted(checkpoint: dict[str, Any]) -> list[str]:
    """Removes the record of the omitted hyperparameters, and returns their names."""
    return [name for names in checkpoint.pop(_OMITTED, {}).values() for name in names]


def check_complete(checkpoint: Mapping[str, Any], cls: Any, given: Collection[str]) -> None:
    """Raises if the constructor of `cls` would get another value for an omitted hyperparameter."""
    parameters = inspect.signature(cls.__init__).parameters
    takes_all = checkpoint.get(cls.CHECKPOINT_HYPER_PARAMS_NAME) in parameters or any(
        one.kind is one.VAR_KEYWORD for one in parameters.values()
    )
    missing = []
    for name, code in checkpoint.get(_OMITTED, {}).get(cls.CHECKPOINT_HYPER_PARAMS_KEY, {}).items():
        is_default = code and name in parameters and code == _code_name(parameters[name].default)
        if (takes_all or name in parameters) and name not in given and not is_default:
            missing.append(f"{name}={code.replace(':', '.') if code else '...'}")
    if missing:
        raise InvalidError(
            f"{cls.__name__} was trained with hyperparameters that are code or objects, which the "
            f"checkpoint does not store: pass {', '.join(missing)} to load_from_checkpoint"
        )


def _code_name(value: Any) -> str | None:
    """`module:Name` of a class or a function, if that name identifies it."""
    if not isinstance(value, type | types.FunctionType | types.BuiltinFunctionType):
        return None
    name = f"{value.__module__}:{value.__qualname__}"
    return None if "<" in name else name


def _storable(
    given: dict[str, Any], owner: str, allow_pickle: Collection[str], warned: set[str]
) -> dict[str, Any]:
    kept = {}
    for name, value in given.items():
        # Finding out why an object is refused may take as long as pickling it.
        mark = f"{owner}{name} {id(value)} {type(value)}"
        if mark in warned:
            continue
        why = _refusal(value, allow_pickle)
        if why is None:
            kept[name] = value
            continue
        if f"{owner}{name}" not in warned:
            logger.warning("the hyperparameter %s is not in the checkpoint: %s", name, why)
        warned.update((mark, f"{owner}{name}"))
    return kept


def _refusal(value: Any, allow_pickle: Collection[str]) -> str | None:
    if _tree.is_object(value):
        return "it has a state_dict of its own (save_hyperparameters(ignore=...) leaves it out)"
    try:
        encode_tree({"value": value}, set(allow_pickle))
    except InvalidError as error:
        return str(error)
    return None
