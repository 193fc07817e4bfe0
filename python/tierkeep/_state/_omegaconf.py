"""The containers of OmegaConf, which Hydra uses. They are stored as plain dicts and lists.

This module never imports omegaconf.
"""

from __future__ import annotations

import contextlib
import sys
from typing import Any


def is_config(value: Any) -> bool:
    """Whether `value` is a container of OmegaConf."""
    return isinstance(value, getattr(sys.modules.get("omegaconf"), "Container", ()))


def plain(config: Any) -> Any:
    """The values of a config, with its interpolations resolved. Those that fail stay as they are
    written, and so do environment variables, which may be secrets. Other values are not changed.
    """
    if not is_config(config):
        return config
    library = sys.modules["omegaconf"]
    written = library.OmegaConf.to_container(config)
    if "${" not in repr(written) or isinstance(written, str):
        return written
    values = written if isinstance(written, dict) else dict(enumerate(written))
    for key, value in values.items():
        if not (isinstance(value, str) and "${oc.env:" in value):
            with contextlib.suppress(library.errors.OmegaConfBaseException):
                values[key] = plain(config[key])
    return values if isinstance(written, dict) else type(written)(values.values())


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
            config.clear()
            config.extend(values)
            return config
        for key in old.keys() - values.keys():
            del config[key]
        for key, value in values.items():
            is_nested = type(value) in (dict, list) and type(old.get(key)) is type(value)
            if is_nested and not library.OmegaConf.is_interpolation(config, key):
                updated(config[key], value)
            elif key not in old or repr(old[key]) != repr(value):
                config[key] = value
    return config
