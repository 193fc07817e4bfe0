"""The command `tierkeep`, with its part that is written in Python."""

from __future__ import annotations

import signal
import sys

from tierkeep import _tierkeep
from tierkeep._cli.export import _tasks
from tierkeep._weights import _hub


def main() -> int:
    """Runs the command with the arguments of this process; returns its exit code."""
    arguments = sys.argv[1:]
    if _subcommand(arguments) == "rehearse":
        from tierkeep._cli.rehearse import command

        return command.main(arguments)
    if (index := _hub.target(arguments)) is not None:
        return _hub.export(arguments, index)
    if _subcommand(arguments) == "export":
        return _tasks.export(arguments)
    # Python's own handler would act on Ctrl-C only after the command has ended.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    return _tierkeep.command(["tierkeep", *arguments])


def _subcommand(arguments: list[str]) -> str | None:
    pairs = zip(["", *arguments], arguments, strict=False)
    words = (word for before, word in pairs if before not in ("--ram-dir", "--option"))
    return next((word for word in words if not word.startswith("-")), None)
