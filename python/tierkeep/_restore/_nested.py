"""Calls the loader of an object whose state contains other objects.

tierkeep restores these inner objects itself, and the loader gets them as `state_dict()` returned
them. A loader may also expect their dicts, as in `self.inner.load_state_dict(state["inner"])`.
Catching its exception is not enough: a data loader accepts any argument and fails later, and some
schedulers advance each time they load. So the inner objects' method is wrapped during the call.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

from tierkeep._restore._loads import Loads, is_same, state_of
from tierkeep._state import _tree, _types
from tierkeep._state.torch._copies import cloned, counters
from tierkeep.errors import InvalidError

_wrapping = threading.RLock()


def load(loads: Loads, live: Any, state: Any, loader: Callable[[Any], Any]) -> None:
    """Calls `loader(state)`, which loads `live`. If it fails because it uses an inner object as a
    dict, calls it again with dicts.
    """
    inner = []
    with contextlib.suppress(InvalidError):  # A pickled value may contain itself.
        inner = [one for _, one in _tree.leaves(state, tensors=False) if _tree.is_object(one)]
    if not inner:
        loader(state)
        return
    #: The dict that was last made of each object, by the object's id.
    dicts: dict[int, Any] = {}

    def as_dict(one: Any) -> Any:
        if loads.is_pending(one):
            raise TypeError(f"expected a dict, but the state has a {type(one).__name__}")
        dicts[id(one)] = _mapped(cloned(one.state_dict()), as_dict)
        return dicts[id(one)]

    def load_inner(method: Any, one: Any, given: Any, *rest: Any, **options: Any) -> Any:
        is_own_dict = given is dicts.get(id(one), _types.MISSING)
        if given is one or (is_own_dict and is_same(given, one.state_dict())):
            return _success(one)
        is_inner = type(given) is type(one) and one is not live
        return method(as_dict(given) if is_inner else given, *rest, **options)

    unchanged = _mapped(state, lambda one: one)  # The loader may remove entries.
    with _wrapping, contextlib.ExitStack() as stack:
        for cls in set(map(type, inner)):
            # An extension's class cannot be changed, and a proxy's class lacks the method.
            with contextlib.suppress(TypeError, AttributeError):
                stack.enter_context(_wrapped(cls, load_inner))
        try:
            loader(state)
        except (TypeError, AttributeError):
            loader(_mapped(unchanged, as_dict))
            if counters(state_of(live)) != counters(unchanged):
                raise  # Both calls have advanced it.


@contextlib.contextmanager
def _wrapped(cls: Any, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Passes calls of `load_state_dict` to `wrapper`, with the bound method and its object."""
    method, is_own = inspect.getattr_static(cls, "load_state_dict"), "load_state_dict" in vars(cls)

    def load_state_dict(self: Any, /, *arguments: Any, **options: Any) -> Any:
        bound = method.__get__(self, type(self))
        call = inspect.signature(bound).bind(*arguments, **options)
        return wrapper(bound, self, *call.args, **call.kwargs) if call.args else bound(**options)

    cls.load_state_dict = load_state_dict
    try:
        yield
    finally:
        if is_own:
            cls.load_state_dict = method
        else:
            del cls.load_state_dict


def _success(live: Any) -> Any:
    """What `live.load_state_dict` returns if everything fits."""
    return sys.modules["torch"].nn.Module().load_state_dict({}) if _types.is_module(live) else None


def _mapped(tree: Any, convert: Callable[[Any], Any]) -> Any:
    """`tree` in new containers, with its objects converted."""
    if type(tree) in _tree.DICTS:
        same = copy.copy(tree)
        for key, value in tree.items():
            same[key] = _mapped(value, convert)
        return same
    if type(tree) in (list, tuple):
        return type(tree)(_mapped(one, convert) for one in tree)
    return convert(tree) if _tree.is_object(tree) else tree
