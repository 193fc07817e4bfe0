"""The entry point of the command `tierkeep`.

The command is written in Rust and needs only the extension module. This module lies outside the
package `tierkeep`, because importing that would cost each command a tenth of a second, and each
agent some 10 MiB.
"""

import os
import signal
import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec


def main() -> int:
    """Runs the command with the arguments of this process; returns its exit code."""
    package = find_spec("tierkeep")
    folders = package.submodule_search_locations if package else None
    spec = PathFinder.find_spec("tierkeep._tierkeep", folders or [])
    at = _subcommand()
    if saves_folder := sys.argv[at : at + 1] in (["run"], ["put"]):
        sys.argv[at + 1 : at + 1] = _folder_flags(folders or [])
    if sys.argv[at : at + 1] == ["doctor"] and "--devices" in sys.argv:
        sys.argv.insert(at + 1, f"--python={sys.executable}")
    # A rehearsal and some steps of an export are written in Python.
    needs_python = {"export", "rehearse"} & set(sys.argv) and not saves_folder
    if spec is None or spec.loader is None or needs_python:
        from tierkeep._cli import command

        return command.main()
    extension = module_from_spec(spec)
    spec.loader.exec_module(extension)
    # Python's own handler would act on Ctrl-C only after the command has ended.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    return int(extension.command(["tierkeep", *sys.argv[1:]]))


def _subcommand() -> int:
    """The index of the first argument after the global options."""
    at = 1
    while at < len(sys.argv) and sys.argv[at].startswith("-"):
        at += 2 if sys.argv[at] in ("--ram-dir", "--option") else 1
    return at


def _folder_flags(folders: list[str]) -> list[str]:
    """What `run` and `put` need from Python: the interpreter, `startup`, and the job's name."""
    startup = os.path.join(os.path.dirname(os.path.abspath(__file__)), "startup")
    flags = [f"--python={sys.executable}", f"--startup={startup}"]
    spec = PathFinder.find_spec("_job_name", [f"{folder}/_base/settings" for folder in folders])
    if spec and spec.loader:
        spec.loader.exec_module(module := module_from_spec(spec))
        if name := module.derived(os.environ):
            flags.append(f"--derived-job={name}")
    return flags
