"""The containers of OmegaConf, which Hydra uses. They are stored as plain dicts and lists.

This module never imports omegaconf.
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Mapping
from typing import Any

from tierkeep._state._types import is_a

#: An interpolation that has no other one inside.
_INNERMOST = re.compile(r"\$\{\s*(\.*)([^${}]*?)\s*\}")


def is_config(value: Any) -> bool:
    """Whether `value` is a container of OmegaConf."""
    return is_a(value, "omegaconf", "Container")


def plain(config: Any) -> Any:
    """The values of a config, with its references to other entries resolved. A value stays as it is
    written if it fails or needs a resolver, because any resolver may read a secret.
    """
    if not is_config(config):
        return config
    library = sys.modules["omegaconf"]
    written = library.OmegaConf.to_container(config)
    if "${" not in repr(written) or isinstance(written, str):
        return written
    values = written if isinstance(written, dict) else dict(enumerate(written))
    for key, value in values.items():
        with contextlib.suppress(library.errors.OmegaConfBaseException, LookupError, ValueError):
            if "${" in repr(value) and not _needs_resolver(config, key):
                values[key] = plain(config[key])
    return values if isinstance(written, dict) else type(written)(values.values())


def _needs_resolver(config: Any, key: Any, visiting: tuple[int, ...] = ()) -> bool:
    """Follows the references of `config[key]`, and calls no resolver. True also for references that
    lead nowhere or in a circle.
    """
    node = config._get_node(key)  # noqa: SLF001
    if node is None or id(node) in visiting:
        return True
    if not isinstance(text := node._value(), str):  # noqa: SLF001
        return False
    while match := _INNERMOST.search(text):
        dots, path = match.groups()
        if ":" in path:
            return True
        target = config if dots else config._get_root()  # noqa: SLF001
        for _ in dots[1:]:
            target = target if target is None else target._get_parent()  # noqa: SLF001
        for name in re.findall(r"[^.\[\]]+", path):
            if not is_config(target):
                return True
            is_key = isinstance(target, Mapping) and name in target.keys()  # noqa: SIM118
            part = name if is_key else int(name)
            if _needs_resolver(target, part, (*visiting, id(node))):
                return True
            target = target[part]
        # The result may be a part of an outer reference, as in `${models.${name}}`.
        result = "" if is_config(target) else str(target).replace("$", "")
        text = text[: match.start()] + result + text[match.end() :]
    return "${" in text


def updated(config: Any, values: Any) -> Any:
    """Gives a config these plain values, in place if it is mutable and of the same kind. Entries
    that have the value already keep their interpolation.
    """
    library, old = sys.modules["omegaconf"], plain(config)
    if repr(old) == repr(values):
        return config
    if type(old) is not type(values) or type(old) is tuple:
        return values
    with library.flag_override(config, ["readonly", "struct"], False):
        if isinstance(values, list):
            if len(old) != len(values):
                config.clear()
                config.extend(values)
                return config
            old, values = dict(enumerate(old)), dict(enumerate(values))
        for key in old.keys() - values.keys():
            del config[key]
        for key, value in values.items():
            is_nested = type(value) in (dict, list) and type(old.get(key)) is type(value)
            if is_nested and not library.OmegaConf.is_interpolation(config, key):
                updated(config[key], value)
            elif key not in old or not _has(config, key, old[key], value):
                config[key] = value
    return config


def _has(config: Any, key: Any, old: Any, value: Any) -> bool:
    """Whether `config[key]`, whose plain value is `old`, has `value`. Releases up to 0.3.0 have
    stored the results of resolvers.
    """
    if repr(old) == repr(value) or "${" not in repr(old):
        return repr(old) == repr(value)
    library = sys.modules["omegaconf"]
    try:
        result = config[key]
        if is_config(result):
            result = library.OmegaConf.to_container(result, resolve=True)
    except library.errors.OmegaConfBaseException:
        return False
    return repr(result) == repr(value)
