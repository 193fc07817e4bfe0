"""Names the trainer's output folder to `tierkeep run`, which restores and stores its files.

Only the first rank calls this. `node-agent/src/run/results.rs` reads the messages.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tierkeep._base.settings import _address
from tierkeep._job import launcher
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.parts import parts_of


class Output(NamedTuple):
    """Names and patterns in the folder, as in `node-agent/src/run/others/output.rs`."""

    checkpoints: Sequence[str]
    kept: Sequence[str] = ()
    shared: Sequence[str] = ()
    own: Sequence[str] = ()


def begin(
    ckpt: Checkpointer,
    step: int,
    folder: Path,
    output: Output,
    outdated: Sequence[str] = (),
    *,
    is_finished: bool = False,
    storage_options: Mapping[str, str] | None = None,
) -> None:
    """Returns when `folder` has the files of earlier starts, except for the `outdated` patterns."""
    _send(
        "begin",
        folder=str(folder),
        step=step,
        attempt=parts_of(ckpt).session.handle.attempt or 0,
        destination=ckpt.settings["destination"],
        agent=ckpt.settings["agent"],
        storage_options=dict(storage_options) if storage_options else None,
        output=output._asdict(),
        outdated=outdated,
        is_finished=is_finished,
    )


def end(
    step: int, output: Output, replaceable: Sequence[Path] = (), model_extras: Path | None = None
) -> None:
    """Reports what to store if the command succeeds: also `replaceable` files that change.

    The first call marks the end of training, and the arguments of the last one count. With
    `model_extras`, a command that writes no model gets an export of `step`, with the files there.
    """
    _send(
        "end",
        step=step,
        output=output._asdict(),
        replaceable=replaceable,
        model_extras=model_extras,
    )


def names_in(folder: Path, paths: Iterable[str | Path | None]) -> list[str]:
    """The relative names of those `paths` that are inside `folder`, which has no links."""
    real = (Path(path).resolve() for path in paths if path)
    return [str(path.relative_to(folder)) for path in real if path.is_relative_to(folder)]


def _send(kind: str, **fields: Any) -> None:
    if _address.redirect is not None:  # A rehearsal must not change the real run.
        return
    # The launcher may be on another node.
    with contextlib.suppress(FileNotFoundError, ConnectionError), contextlib.ExitStack() as stack:
        reports = os.open(launcher.reports(), os.O_RDONLY)
        stack.callback(os.close, reports)
        connection = stack.enter_context(socket.socket(socket.AF_UNIX))
        connection.settimeout(None)
        connection.connect(f"/proc/self/fd/{reports}/socket")
        connection.sendall(f"{json.dumps({kind: fields}, default=os.fspath)}\n".encode())
        connection.recv(1)
