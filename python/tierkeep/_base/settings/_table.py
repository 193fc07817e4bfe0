"""Declares each keyword argument of `Checkpointer`, in the order of its signature.

`tests/base/test_settings_table.py` compares the table with the signature, the docstring, the core,
the flags of `tierkeep run` and the manual, and so shows where a new setting is still missing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from tierkeep._base.settings import _checks
from tierkeep._base.settings._checks import at_least_one, boolean, choice, path, size, unsigned
from tierkeep._base.settings._retention import Default

VARIABLE = 1 << 0  # It has the variable `TIERKEEP_<NAME>`.
FLAG = 1 << 1  # `tierkeep run` has a flag with its name.
CORE = 1 << 2  # It goes to the core, which then reads its variable and has its default.
PLACE = 1 << 3  # A reader needs it too, to find the run.
DISK = 1 << 4  # It needs a run with a disk.
BUCKET = 1 << 5  # It needs a run with a bucket.
SCHEDULE = 1 << 6  # It decides which steps `loop` and `step` save.
AUTO = 1 << 7  # It needs `every="auto"`.


class Setting(NamedTuple):
    name: str
    #: Converts a value, or raises. None if the code that uses the value checks it.
    check: Callable[[str, Any], Any] | None = None
    traits: int = 0
    default: Any = None


TOPICS = {
    "Settings that most jobs need": (
        Setting("every", _checks.steps_or_auto, VARIABLE | FLAG | SCHEDULE, default="auto"),
        Setting("disk", None, FLAG),
        Setting("capture", choice("now", "overlap"), VARIABLE, default="now"),
        Setting("init_from", path),
        Setting("fresh", boolean, default=False),
        Setting("keep_last", unsigned, VARIABLE | FLAG | CORE),
        Setting("keep_every", unsigned, VARIABLE | FLAG | CORE),
        Setting("keep_best", unsigned, VARIABLE | FLAG | CORE),
        Setting("metric", None, VARIABLE | FLAG | CORE),
        Setting("mode", None, VARIABLE | FLAG | CORE),
    ),
    "Starting and saving": (
        Setting("resume_from", path, FLAG),
        Setting("resume_step", None, FLAG),
        Setting("job", None, VARIABLE | CORE),
        Setting("every_minutes", _checks.minutes, VARIABLE | FLAG | SCHEDULE, default=0),
        Setting("busy", choice("wait", "skip"), VARIABLE),
        Setting("max_failures", at_least_one, VARIABLE),
        Setting("check_state", boolean, VARIABLE, default=True),
        Setting("allow_pickle", None, VARIABLE | FLAG),
        Setting("threads", unsigned, VARIABLE | CORE),
        Setting("stop_signals"),
        Setting("publish"),
    ),
    "Ranks": (
        Setting("rank", unsigned, CORE),
        Setting("world_size", unsigned, CORE),
        Setting("ranks"),
        Setting("replicated", None, VARIABLE | CORE),  # `Policy` reads the variable.
        Setting("attempt_id", None, CORE),
    ),
    "RAM and other nodes": (
        Setting("ram_dir", path, VARIABLE | FLAG | CORE | PLACE),
        Setting("ram_bytes_max", size, VARIABLE | CORE | PLACE),
        Setting("slots", unsigned, VARIABLE | CORE),
        Setting("agent", None, VARIABLE | CORE),
        Setting("replicas", unsigned, VARIABLE | CORE | PLACE),
        Setting("redundancy", None, VARIABLE | CORE),
    ),
    "Disk and bucket": (
        Setting("disk_every", unsigned, VARIABLE | FLAG | CORE | DISK),
        Setting("disk_replicas", boolean, VARIABLE | CORE | DISK),
        Setting("storage_options", None, CORE | PLACE | BUCKET),
        Setting("object_every", unsigned, VARIABLE | FLAG | CORE | BUCKET),
        Setting("object_every_minutes", unsigned, VARIABLE | FLAG | CORE | BUCKET),
        Setting("object_keep_last", unsigned, VARIABLE | FLAG | CORE | BUCKET),
        Setting("object_keep_every", unsigned, VARIABLE | FLAG | CORE | BUCKET),
        Setting("object_keep_hours", unsigned, VARIABLE | FLAG | CORE | BUCKET),
        Setting("object_bytes_per_second_max", size, VARIABLE | CORE | BUCKET),
        Setting("object_compress", boolean, VARIABLE | CORE | BUCKET),
        Setting("disk_bytes_per_day_max", _checks.quota, VARIABLE | SCHEDULE | AUTO),
        Setting("object_bytes_per_day_max", _checks.quota, VARIABLE | SCHEDULE | AUTO),
    ),
    "Timeouts": (Setting("timeouts_s", _checks.timeouts),),
}
SETTINGS = {it.name: it for topic in TOPICS.values() for it in topic}


def having(trait: int) -> list[str]:
    """The names of the settings with this trait."""
    return [it.name for it in SETTINGS.values() if it.traits & trait]


def passed(trait: int, options: Mapping[str, Any]) -> list[str]:
    """Those of them that have a value in `options`."""
    return [name for name in having(trait) if options.get(name) is not None]


def value(name: str, options: Mapping[str, Any]) -> Any:
    """The checked value of a setting: that in `options`, else its variable's, else its default."""
    _, check, traits, default = SETTINGS[name]
    found = options.get(name)
    if found is None and traits & VARIABLE and not traits & CORE:
        if check is boolean:
            return _checks.switch(_checks.variable(name), default)
        found = _checks.setting(name, None, default)
    elif found is None:
        found = default
    return found if check is None or isinstance(found, Default | None) else check(name, found)
