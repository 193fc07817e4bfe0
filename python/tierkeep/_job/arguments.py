"""Compares a job's training arguments with those in its checkpoint.

# Invariants

- Only a library's argument that is known not to change the weights is skipped (`fields.py`). If no
  step is left, every other change is named.
- A change refuses a finished job, unless an unchanged command may have caused it.
- An argument counts only if both starts have recorded it, so an upgrade may add or remove some.
- It is unchanged if both have one of its descriptions. The first one is the value.
- Strings are never logged, and only a 16-bit checksum is stored. Even that would help to guess a
  weak password, so nothing is stored of credentials, and they are not compared.
"""

from __future__ import annotations

import argparse
import dataclasses
import enum
import hashlib
import numbers
import os
import re
import sys
import types
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from tierkeep._job import fields
from tierkeep._job.edits import Change, Effect
from tierkeep._job.parts import HasParts, parts_of
from tierkeep._state._script import Inputs

_PREFIX = "argument "
_HARDWARE, _CORES = "(hardware)", "(cores)"
#: Begins the checksum that stands for a value with strings.
_HIDDEN = "#"
#: Deeper or longer values are data, and not arguments.
_DEPTH_MAX = 6
_ITEMS_MAX = 1000
_TYPED_DIGITS_MAX = 7

_CREDENTIAL = re.compile(
    r"(secrets?|passw(or)?d|passphrase|credentials?|(api|access|secret)_?key"
    r"|(^|(hf|hub|api|auth|access)_)token)$",
    re.IGNORECASE,
)
_LOGIN_IN_URL = re.compile(r"(?<=://)[^/]*@|(?<=[?&;]password=)[^&;]*")
#: Paths, URLs, addresses, dates and IDs. A match only makes a change `Effect.INCIDENTAL`.
_LOOKS_INCIDENTAL = re.compile(r"^[^<{]*/|0x[0-9a-f]{4}|\d\d[-_:]\d\d[-_:]\d\d|\d{6}|[0-9a-f]{12}")


class Argument(NamedTuple):
    descriptions: list[str]
    effect: Effect


Arguments = dict[str, Argument]


def of_known(values: Mapping[str, Any], effect: Effect, prefix: str = "") -> Arguments:
    """Arguments of a library, whose effect the caller knows."""
    return {prefix + name: Argument([_describe(value)], effect) for name, value in values.items()}


def of_unknown(name: str, value: Any) -> Arguments:
    """An argument that a script has defined. Each entry of a nested config is one argument."""
    entries = _entries(value)
    if entries is None or name.count(".") >= _DEPTH_MAX:
        is_drawn = _may_be_computed(value) and _may_be_drawn(value)
        effect = Effect.INCIDENTAL if _looks_incidental(value) else Effect.UNKNOWN
        effect = Effect.DOUBTFUL if is_drawn else effect
        return {name: Argument([_describe(value)], effect)}
    # This changes if an entry is added or removed.
    found = {name: Argument([_checksum(sorted(entries))], Effect.INCIDENTAL)}
    for key, item in entries.items():
        found.update(of_unknown(f"{name}.{key}", item))
    return found


def of_trainer(args: Any) -> Arguments:
    """The fields of `TrainingArguments` or a subclass, which is where tools keep their own."""
    found = of_hardware(args.world_size, args.device)
    of_libraries = _fields_of_libraries(type(args))
    for field in dataclasses.fields(args):
        name = field.name
        value = getattr(args, name, None)
        effect = _effect_of(name, args) if name in of_libraries else Effect.UNKNOWN
        if effect is None or _CREDENTIAL.search(name):
            continue
        is_number = isinstance(value, numbers.Real)
        if name in fields.SEEDS:
            effect = Effect.DOUBTFUL if _may_be_drawn(value) else effect
        elif effect is Effect.UNKNOWN and is_number:
            effect = Effect.SCALED
        elif effect is Effect.UNKNOWN and _looks_incidental(value):
            effect = Effect.INCIDENTAL
        descriptions = [_describe(value)]
        if isinstance(value, enum.Enum):  # A later release may keep the string.
            descriptions.append(_describe(value.value))
        if _describe(field.default) in descriptions and _has_installed_default(type(args), name):
            descriptions.append("the default")  # An upgrade may change it.
        found[name] = Argument(descriptions, effect)
    return found


def of_hardware(world_size: int, device: torch.device) -> Arguments:
    """What a script may compute its arguments from."""
    kind = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    cores = f"{len(os.sched_getaffinity(0))} of {os.cpu_count()}"
    return {
        _HARDWARE: Argument([f"{world_size} x {kind}"], Effect.INCIDENTAL),
        _CORES: Argument([cores], Effect.INCIDENTAL),
    }


def stored(live: Arguments) -> Inputs:
    """What a checkpoint records."""
    return {_PREFIX + name: argument.descriptions for name, argument in live.items()}


def changes(saved: Inputs | None, live: Arguments) -> dict[str, Change]:
    """The changed arguments by name."""
    texts = {}
    for name, (now, _) in live.items():
        before = (saved or {}).get(_PREFIX + name, now)
        if set(before).isdisjoint(now):
            is_hidden = before[0].startswith(_HIDDEN) or now[0].startswith(_HIDDEN)
            texts[name] = name if is_hidden else f"{name} ({before[0]} -> {now[0]})"
    has_moved = texts.pop(_HARDWARE, None) is not None
    has_other_cores = texts.pop(_CORES, None) is not None
    found = {}
    for name, text in texts.items():
        effect = live[name].effect
        if effect is Effect.SCALED:
            effect = Effect.INCIDENTAL if has_moved else Effect.TRAINING
        elif effect is Effect.UNKNOWN and (has_moved or has_other_cores):
            effect = Effect.DOUBTFUL
        found[name] = Change(text, effect)
    return found


def agreed_changes(job: HasParts, saved: Inputs | None, live: Arguments) -> list[Change]:
    """The `changes` of the first rank, because an argument may depend on the rank."""
    decided = parts_of(job).session.decide(None, lambda _: changes(saved, live))
    return [Change(text, Effect(effect)) for text, effect in decided.values()]


def _fields_of_libraries(kind: type) -> set[str]:
    """A field that a script adds may have the name of a library's field, and another meaning."""
    names: set[str] = set()
    for base in kind.__mro__:
        if base.__module__.partition(".")[0] in fields.LIBRARIES:
            names.update(getattr(base, "__dataclass_fields__", ()))
    return names


def _effect_of(name: str, args: Any) -> Effect | None:
    """The effect of a library's field, or None if it has none."""
    if name in fields.NEUTRAL:
        return None
    if name in fields.BEST:
        return Effect.TRAINING if args.load_best_model_at_end else None
    is_estimated = name in fields.ESTIMATED and getattr(args, "sample_packing", False)
    if is_estimated or name in fields.SETUP:
        return Effect.INCIDENTAL
    if name in fields.SCALED:
        return Effect.SCALED
    return Effect.TRAINING if name in fields.TRAINING else Effect.UNKNOWN


def _has_installed_default(kind: type, name: str) -> bool:
    """Whether an installed package has the field's default. A user may edit any other."""
    owner = next((one for one in kind.__mro__ if name in vars(one)), kind)
    file = getattr(sys.modules.get(owner.__module__), "__file__", None) or ""
    return "/site-packages/" in file or "/dist-packages/" in file


def _looks_incidental(value: Any) -> bool:
    items = value[:_ITEMS_MAX] if isinstance(value, list | tuple) else [value]
    strings = (str(item) for item in items if isinstance(item, str | os.PathLike))
    return any(map(_LOOKS_INCIDENTAL.search, strings))


def _may_be_computed(value: Any) -> bool:
    """Whether this is the seed, the process id, or a number that is too long to have been typed,
    such as the time or a mean of random rows.
    """
    if isinstance(value, bool) or not isinstance(value, int | float):
        return False
    digits = f"{value:.11e}".partition("e")[0].strip("-0").replace(".", "")
    is_known = type(value) is int and value in (torch.initial_seed(), os.getpid())
    return is_known or len(digits) > _TYPED_DIGITS_MAX


def _may_be_drawn(seed: Any) -> bool:
    """A script without a seed draws a new one at each start. One on the command line is meant."""
    return not any(word.rpartition("=")[2] == str(seed) for word in sys.argv[1:])


def _unresolved(value: Any) -> Any:
    """A config of OmegaConf without running its resolvers, which may fail or read the clock."""
    library = sys.modules.get("omegaconf")
    if library is not None and library.OmegaConf.is_config(value):
        return library.OmegaConf.to_container(value)
    return value


def _entries(value: Any) -> dict[str, Any] | None:
    """The entries of a config, without credentials. None for any other value."""
    value = _unresolved(value)
    if isinstance(value, argparse.Namespace | types.SimpleNamespace):
        value = vars(value)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = {it.name: getattr(value, it.name, None) for it in dataclasses.fields(value)}
    if not isinstance(value, Mapping) or len(value) > _ITEMS_MAX:
        return None
    keys = (key for key in value if isinstance(key, str | int))
    return {str(key): value[key] for key in keys if not _CREDENTIAL.search(str(key))}


def _describe(value: Any, depth: int = 0) -> str:
    """A text that is the same in every process. Data and other objects have only their class."""
    if isinstance(value, enum.Enum):
        return str(value.name).lower()
    if value is None or isinstance(value, bool | torch.dtype | numbers.Integral):
        return str(value)
    if isinstance(value, numbers.Real):
        return f"{float(value):.12g}"
    if isinstance(value, type | types.FunctionType | types.BuiltinFunctionType):
        return value.__name__
    if isinstance(value, str | os.PathLike):
        return _checksum(_LOGIN_IN_URL.sub("", str(value)))
    if depth > _DEPTH_MAX:
        return type(value).__name__
    value = _unresolved(value)
    if (entries := _entries(value)) is not None:
        rows = [f"{key}={_describe(item, depth + 1)}" for key, item in entries.items()]
        return _checksum(sorted(rows)) if rows else str(None)
    if not isinstance(value, list | tuple | set | frozenset) or len(value) > _ITEMS_MAX:
        return type(value).__name__
    items = [_describe(item, depth + 1) for item in value]
    if isinstance(value, set | frozenset) or any(item.startswith(_HIDDEN) for item in items):
        return _checksum(sorted(items))  # A list of names often comes from a set.
    return f"[{', '.join(items)}]"


def _checksum(value: object) -> str:
    return _HIDDEN + hashlib.sha256(ascii(value).encode()).hexdigest()[:4]
