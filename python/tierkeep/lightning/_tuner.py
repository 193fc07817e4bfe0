"""Notes whether Lightning has searched for a learning rate in this process.

A script may search with another `Trainer` and another model, before it creates our callback. The
search leaves no trace on the objects that the callback gets, so the import wraps its method.
"""

from __future__ import annotations

import functools
from typing import Any

from tierkeep.lightning import _host

has_found_rate = False

_search = _host.LearningRateFinder.lr_find


@functools.wraps(_search)
def _noted_search(*args: Any, **kwargs: Any) -> Any:
    global has_found_rate
    has_found_rate = True
    return _search(*args, **kwargs)


_host.LearningRateFinder.lr_find = _noted_search
