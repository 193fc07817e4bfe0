"""Opens a run so that it keeps the step that the training framework considers the best.

The framework writes that model to a file of its own, which is lost with the node.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tierkeep._checkpointer import Checkpointer, driver
from tierkeep._settings._checks import setting
from tierkeep.errors import InvalidError


def is_chosen_by_user(options: Mapping[str, Any]) -> bool:
    """Whether the user has set `keep_best`, which then applies in place of the default."""
    return any(setting(name, options.get(name), "") != "" for name in ("keep_best", "metric"))


def open_run(
    options: Mapping[str, Any], metric: str | None, mode: str, state: Any = None
) -> Checkpointer:
    """`Checkpointer(**options)`. By default it keeps the best step by `metric`, if there is one."""
    if metric is None or is_chosen_by_user(options):
        return Checkpointer(**options)
    best: dict[str, Any] = {"keep_best": 1, "metric": metric, "mode": mode}
    ckpt = Checkpointer(**{**options, **best})
    driver(ckpt).best.may_be_misspelt = False
    if state is not None:
        driver(ckpt).place_near(state)
    try:
        driver(ckpt).reader()
    except InvalidError as error:  # An agent of release 0.1 refuses the setting.
        if "keep_best" not in str(error):
            raise
        return Checkpointer(**options)
    return ckpt
