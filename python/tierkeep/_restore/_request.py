"""`Request`: what a caller asks of a restore."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import NamedTuple

from tierkeep._base.settings._checks import flag, switch
from tierkeep._restore._differences import Strict
from tierkeep._restore._rename import Rename
from tierkeep.errors import InvalidError

APPLY_CHANGES = "TIERKEEP_APPLY_CHANGES"


class Request(NamedTuple):
    """The arguments of `Checkpointer.restore` that decide what is filled, and how."""

    read_only: bool = False
    strict: Strict = True
    include: Iterable[str] | None = None
    exclude: Iterable[str] | None = None
    rename: Rename | None = None
    cast: bool = False
    grow: Iterable[str] = ()
    #: See `_run/_new_settings.py`.
    apply_changes: bool | None = None
    #: Whether `init_from` may lack tensors of the state, whatever `strict` is.
    partial_init: bool = False

    def checked(self) -> Request:
        """Converts the arguments as a script has passed them, and adds those of the environment."""
        return self._replace(
            read_only=flag(self.read_only),
            strict=flag(self.strict),
            cast=flag(self.cast),
            grow=patterns(self.grow),
            apply_changes=_applies_changes(self.apply_changes),
        )

    @property
    def expects_other_model(self) -> bool:
        """Whether the script has said that its tensors may differ from the saved ones."""
        return bool(self.exclude or self.rename or self.grow) or self.strict is not True

    @property
    def is_training_state(self) -> bool:
        """Whether the script will save this state. With `include`, it may be only a part."""
        return not self.read_only and self.include is None


def patterns(given: Iterable[str] | None) -> tuple[str, ...]:
    """A script may pass a single pattern in place of a list."""
    return (given,) if isinstance(given, str) else tuple(given or ())


def _applies_changes(argument: object) -> bool | None:
    """The argument `apply_changes`, or else its variable. None if neither is set."""
    if argument is None or (isinstance(argument, str) and not argument):
        return switch(APPLY_CHANGES) if os.environ.get(APPLY_CHANGES) else None
    value = flag(argument)
    is_numpy_bool = type(value).__name__ in ("bool", "bool_")
    if is_numpy_bool or (isinstance(value, int) and value in (0, 1)):
        return bool(value)
    raise InvalidError(
        f"apply_changes = {argument!r:.200}: must be True or False. To change a setting such as "
        "the learning rate, create the optimizer with the new value, and leave out apply_changes"
    )
