"""Reads, writes and locks of small local files."""

import os
import uuid
from pathlib import Path
from typing import IO


def nearest(path: Path) -> Path:
    """`path`, or the nearest folder above it that exists."""
    return next(folder for folder in (path, *path.parents) if os.path.isdir(folder))


def has_steps(ram_dir: str | bytes) -> bool:
    """Whether a run's directory in the RAM tier has a file of some step."""
    try:
        return any(Path(os.fsdecode(ram_dir)).glob("[0-9]*/*/*"))
    except PermissionError:  # The tier belongs to an agent that runs as another user.
        return False


def read(path: Path) -> str | None:
    """The text of a file, if it can be read."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return None


def replace(path: Path, text: str) -> None:
    """Writes a file so that a reader finds the old text or the new one."""
    staged = path.with_name(f".{path.name}.{uuid.uuid4().hex}")
    try:
        with staged.open("w") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        staged.replace(path)
    finally:
        staged.unlink(missing_ok=True)


def sync(path: Path) -> None:
    """Makes a file, or the entries of a folder, durable."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def is_locked(file: IO[bytes]) -> bool:
    """Whether another process has a POSIX lock on the file."""
    try:
        os.lockf(file.fileno(), os.F_TEST, 0)
    except (BlockingIOError, PermissionError):
        return True
    return False
