"""Which checkpoint the flags of a Megatron job ask for. Pure functions."""

from __future__ import annotations

import enum
from typing import NamedTuple


class Flags(NamedTuple):
    """The folders are absolute."""

    load: str | None
    save: str | None
    ckpt_step: int | None
    finetune: bool
    #: Whether `load` has a checkpoint.
    can_load: bool


class Asked(enum.Enum):
    #: The newest step of the job, whether tierkeep or Megatron has saved it.
    NEWEST = enum.auto()
    #: The job's own step `ckpt_step`.
    STEP = enum.auto()
    #: A checkpoint of another job, which the run does not descend from.
    OTHER = enum.auto()


def source(flags: Flags) -> str | None:
    """Names the checkpoint that the job takes its first weights from, if that is not its own."""
    is_own_folder = flags.load == flags.save and not flags.finetune
    if is_own_folder or flags.load is None:
        return None
    return f"{flags.load} at step {flags.ckpt_step}" if flags.ckpt_step else flags.load


def asked(flags: Flags, recorded_source: str | None) -> Asked:
    """The same command must resume its job, although its flags still name the first weights. So
    those count only if they differ from the ones that the run has recorded.
    """
    if source(flags) is not None:
        is_new = flags.can_load and source(flags) != recorded_source
        return Asked.OTHER if is_new else Asked.NEWEST
    return Asked.STEP if flags.ckpt_step else Asked.NEWEST
