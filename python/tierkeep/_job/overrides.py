"""Finds the code that a script has put in place of a framework's methods."""

from __future__ import annotations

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


def module_of(method: Any) -> str:
    """The module with the code of `method`; empty if it is not a function."""
    function = method.__func__ if inspect.ismethod(method) else method
    if not isinstance(function, FunctionType):
        return ""
    # `functools.wraps` gives a patch the `__module__` of the original.
    return str(function.__globals__.get("__name__", ""))


def _is_of_library(method: Any) -> bool:
    return module_of(method).partition(".")[0] in _LIBRARIES
