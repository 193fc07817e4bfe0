"""Checks arguments. Each error says what the argument must be."""

from __future__ import annotations

import contextlib
import math
import operator
import os
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from tierkeep._base.settings._address import absolute
from tierkeep._tierkeep import parse_boolean, size_in_bytes
from tierkeep.errors import InvalidError

_OF_32_BITS = ("rank", "world_size", "replicas", "attempt")


def integer(name: str, value: Any) -> int:
    """A whole number, also if it is written as `3.0`, `1e5` or `"3"`."""
    number = value
    with contextlib.suppress(TypeError, ValueError):
        if isinstance(value, str):
            number = int(value) if value.strip().isdecimal() else float(value)
        is_integer_float = isinstance(number, float) and number.is_integer()
        return int(number) if is_integer_float else operator.index(number)
    raise InvalidError(f"{name} = {value!r:.200}: must be a whole number")


def count(name: str, value: Any) -> int | None:
    """`unsigned` for an optional argument."""
    return None if value is None else unsigned(name, value)


def unsigned(name: str, value: Any) -> int:
    """A whole number that fits an unsigned integer."""
    number = integer(name, value)
    if number < 0:
        raise InvalidError(f"{name} = {number}: must not be negative")
    if number >> (bits := 32 if name in _OF_32_BITS else 64):
        raise InvalidError(f"{name} = {number}: must be less than 2**{bits}")
    return number


def timeouts(name: str, value: Any) -> Any:
    if value and not isinstance(value, Mapping):
        raise TypeError(f'{name} = {value!r}: must be a dict, as in {{"lock_wait_s": 60}}')
    return value


def seconds(name: str, value: Any) -> float:
    """A timeout. A negative one has already expired."""
    if not hasattr(value, "__float__"):
        raise TypeError(f"{name} = {value!r}: must be a number of seconds")
    return float(value)


def variable(name: str) -> str:
    return f"TIERKEEP_{name.upper()}"


def setting(name: str, given: Any, default: Any) -> Any:
    """The given value, else that of the setting's environment variable, else the default."""
    return given if given is not None else os.environ.get(variable(name)) or default


def switch(variable: str, default: bool = False) -> bool:
    """Whether an environment variable is on; `default` if it is not set."""
    value = os.environ.get(variable, "")
    is_on = parse_boolean(value) if value else default
    if is_on is None:
        raise InvalidError(f"{variable} = {value!r}: must be 1 or 0")
    return is_on


def flag(value: Any) -> Any:
    """A Boolean argument. Text such as "false", as from a variable, becomes what it says."""
    is_on = parse_boolean(value) if isinstance(value, str) else None
    return value if is_on is None else is_on


def boolean(_: str, value: Any) -> Any:
    return flag(value)


def path(name: str, value: str | os.PathLike[str]) -> str:
    if value == "":  # It would mean the working directory.
        raise InvalidError(f"{name} is empty: pass a path, or None to leave it out")
    return absolute(os.fsdecode(value))


def at_least_one(name: str, value: int | str) -> int:
    number = integer(name, value)
    if number < 1:
        raise InvalidError(f"{name} = {number}: must be at least 1")
    return number


def steps_or_auto(name: str, value: int | str) -> int | str:
    return value if isinstance(value, str) and value == "auto" else at_least_one(name, value)


def size(name: str, value: int | float | str) -> int:
    """A size in bytes: a number, or text such as `"2GiB"`, `"500MB"` and `"1.5 TiB"`."""
    if isinstance(value, str):
        return size_in_bytes(name, value)
    try:
        number = operator.index(int(value) if isinstance(value, float) else value)
    except (TypeError, ValueError, OverflowError):
        raise InvalidError(
            f'{name} = {value!r}: must be a size, as in "2GiB" or 2_000_000'
        ) from None
    return unsigned(name, number)


def quota(name: str, value: int | float | str) -> int:
    return at_least_one(name, size(name, value))


def choice(*allowed: str) -> Callable[[str, Any], str]:
    """The check that a value is one of `allowed`."""

    def check(name: str, value: Any) -> str:
        if value not in allowed:
            raise InvalidError(
                f"{name} = {value!r}: must be one of {', '.join(map(repr, allowed))}"
            )
        return allowed[allowed.index(value)]

    return check


def words(name: str, words: Iterable[str]) -> list[str]:
    if isinstance(words, str):
        raise InvalidError(f"{name} = {words!r}: must be a list, as in [{words!r}]")
    return list(words)


def numbers(metrics: Mapping[str, Any] | None) -> dict[str, float]:
    """Metrics as floats. Leaves out None, because an epoch without an evaluation has no value."""
    if not isinstance(metrics, Mapping | None):
        raise InvalidError(f'metrics = {metrics!r}: must be a dict, as in {{"val_loss": 0.3}}')
    found = {}
    for name, value in (metrics or {}).items():
        if value is None:
            continue
        try:
            # torch warns if a loss becomes a number while it is part of a graph.
            found[name] = float(value.detach() if hasattr(value, "detach") else value)
        except (TypeError, ValueError, RuntimeError) as error:
            raise InvalidError(f"metrics: {name} = {value!r} is not a number") from error
    return found


def names(allow_pickle: Iterable[str | type]) -> set[str]:
    """`allow_pickle` as `module:Name` strings. If it is empty, those of its variable."""
    if isinstance(allow_pickle, str | type) or not isinstance(allow_pickle, Iterable):
        raise InvalidError(
            f'allow_pickle = {allow_pickle!r}: must be a list, as in ["module:Name"]'
        )
    names = set(map(_pickled_name, allow_pickle))
    names = names or set(setting("allow_pickle", None, "").replace(",", " ").split())
    for name in names:
        if ":" not in name:
            raise InvalidError(f'allow_pickle has {name!r}: must be "module:Name"')
    return names


def _pickled_name(given: Any) -> str:
    if isinstance(given, str):
        return given
    if not (callable(given) and hasattr(given, "__qualname__") and hasattr(given, "__module__")):
        raise InvalidError(f'allow_pickle has {given!r}: must be a class or "module:Name"')
    return f"{given.__module__}:{given.__qualname__}"


def minutes(name: str, value: Any) -> float:
    try:
        number = float(value)
    except ValueError:
        number = -1
    except TypeError:
        raise TypeError(f"{name} = {value!r}: must be a number of minutes") from None
    if not 0 <= number < math.inf:
        raise InvalidError(f"{name} = {value!r}: must be a number of minutes, 0 or more")
    return number
