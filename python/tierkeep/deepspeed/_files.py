"""The small files in the directories that DeepSpeed is given.

DeepSpeed looks for a checkpoint on the file system (`latest`, a directory for each tag, names of
files in it) before it asks its checkpoint engine. So the directory of a tag has a small file under
each name that was saved, and `tierkeep.json`, which says where the checkpoint is. This is a single
file that is replaced atomically, so the files of a tag never come from two steps. None of these
files makes a checkpoint exist: each load asks the run.
"""

from __future__ import annotations

import contextlib
import json
import os
import uuid
from collections.abc import Mapping
from typing import NamedTuple

from tierkeep._tierkeep import is_url
from tierkeep.errors import CheckpointNotFoundError, InvalidError

_ABOUT = "tierkeep.json"


class Place(NamedTuple):
    """The checkpoint that the directory of a tag names."""

    run: str
    step: int


def lay(directory: str, place: Place | None, names: Mapping[str, int]) -> None:
    """Writes a small file under each name, with the rank that saved it, and then
    `tierkeep.json`.
    """
    os.makedirs(directory, exist_ok=True)
    for name, rank in names.items():
        _write(os.path.join(directory, name), json.dumps({"tierkeep": _ABOUT, "rank": rank}))
    if place is not None:
        run = place.run
        if not is_url(run):
            # A relative path, so that a directory that is moved as a whole still finds its run.
            run = os.path.relpath(os.path.realpath(run), os.path.realpath(directory))
        _write(os.path.join(directory, _ABOUT), json.dumps({"run": run, "step": place.step}))


def name_latest(save_dir: str, tag: str) -> None:
    """Writes `latest` as DeepSpeed does, but atomically."""
    _write(os.path.join(save_dir, "latest"), tag)


def is_latest(directory: str) -> bool:
    """Whether `latest` names the tag of `directory`."""
    save_dir, tag = os.path.split(directory)
    try:
        with open(os.path.join(save_dir, "latest"), encoding="utf-8") as file:
            return file.read().strip() == tag
    except FileNotFoundError:
        return False


def place(directory: str) -> Place:
    """The checkpoint that the directory of a tag names."""
    try:
        with open(os.path.join(directory, _ABOUT), encoding="utf-8") as file:
            about = json.load(file)
        run, step = str(about["run"]), int(about["step"])
    except FileNotFoundError:
        raise CheckpointNotFoundError(
            f"{directory} has no {_ABOUT}: use tierkeep.deepspeed.resume for what tierkeep saved. "
            "For files that DeepSpeed saved, call engine.load_checkpoint before "
            "tierkeep.deepspeed.attach"
        ) from None
    except (ValueError, KeyError, TypeError) as error:
        raise InvalidError(
            f"{directory}/{_ABOUT} is damaged: delete it and call tierkeep.deepspeed.resume"
        ) from error
    if not is_url(run):
        run = os.path.normpath(os.path.join(os.path.realpath(directory), run))
    return Place(run, step)


def rank_of(path: str) -> int | None:
    """The rank that has probably saved a file; None if the file does not say."""
    try:
        with open(path, "rb") as file:
            # Read only the beginning, because a torch file may be large.
            return int(json.loads(file.read(200))["rank"])
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _write(path: str, text: str) -> None:
    with contextlib.suppress(OSError, ValueError), open(path, encoding="utf-8") as file:
        if file.read(len(text) + 1) == text:
            return
    beside = f"{path}.{uuid.uuid4().hex}"
    try:
        with open(beside, "w", encoding="utf-8") as file:
            file.write(text)
        os.replace(beside, path)
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(beside)
