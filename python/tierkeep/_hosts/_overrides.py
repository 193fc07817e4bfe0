"""Finds the code that a script has put in place of a framework's methods."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Iterable
from types import FunctionType
from typing import Any

_LIBRARIES = ("transformers", "lightning", "pytorch_lightning", "tierkeep")


def of(owner: Any, name: str) -> list[Any]:
    """The script's versions of a method: in the object, in subclasses, and patched into a class."""
    found = (vars(one)[name] for one in (owner, *type(owner).__mro__) if name in vars(one))
    return [method for method in found if not _is_of_library(method)]


def names(owners: Iterable[Any], *hooks: str) -> list[str]:
    """`Class.hook` for each of these hooks in which the script has code."""
    return [f"{type(one).__name__}.{hook}" for one in owners for hook in hooks if of(one, hook)]


def extends(owner: Any, name: str) -> bool:
    """Whether the method is overridden, and only by code that refers to the replaced one."""
    calls = [
        originals(owner, method, name)
        or name in (it for it in _used(method) if isinstance(it, str))
        for method in of(owner, name)
    ]
    return bool(calls) and all(calls)


def originals(owner: Any, method: Any, name: str) -> list[Any]:
    """The framework's functions of that name which `method` is, or has kept in a variable or in an
    attribute of `owner`.
    """
    used = _used(method)
    kept = [inspect.getattr_static(owner, it, None) for it in used if isinstance(it, str)]
    used += [it.__func__ if inspect.ismethod(it) else it for it in kept]
    return [it for it in used if _is_of_library(it) and it.__code__.co_name == name]


def _is_of_library(value: Any) -> bool:
    # `functools.wraps` gives a patch the `__module__` of the original.
    module = value.__globals__.get("__name__", "") if isinstance(value, FunctionType) else ""
    return module.partition(".")[0] in _LIBRARIES


def _used(method: Any) -> list[Any]:
    """`method`, and the names and values that it refers to, directly or through helpers."""
    found = [method]
    for value in found:
        found += [part for part in _parts(value) if not any(part is it for it in found)]
    return found


def _parts(value: Any) -> list[Any]:
    if isinstance(value, functools.partial | functools.partialmethod):
        return [value.func, *value.args, *value.keywords.values()]
    if inspect.ismethod(value):
        return [value.__func__]
    if not isinstance(value, FunctionType) or _is_of_library(value):
        return []
    code, scope = value.__code__, value.__globals__
    parts = [*code.co_names, *(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
    for cell in value.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable has no value yet.
            parts.append(cell.cell_contents)
    for named in map(scope.get, code.co_names):
        is_imported = isinstance(named, FunctionType) and named.__globals__ is not scope
        if not is_imported or _is_of_library(named):
            parts.append(named)
    return parts
