"""`tierkeep rehearse`: tests whether a training script resumes exactly.

In the command's process, `command` starts the script several times (`start`) and compares their
reports (`verdict`). In the script's processes, `hooks` and `hosts` redirect every run to a scratch
run (`scratch`), and report checksums of the state (`digest`).

# Invariants

- Without the variable `PLAN`, a script imports only this file.
- No real run is opened for writing, and nothing is published.
- The first start stores no step after its checkpoint, so all others resume from that one.
"""

from __future__ import annotations

import os

#: The environment variable with the `scratch.Plan` of this start, as JSON.
PLAN = "_TIERKEEP_REHEARSAL"
IS_ACTIVE = PLAN in os.environ


def install(package: str) -> None:
    """Called at the end of the import of tierkeep, and of adapters whose framework writes files."""
    if IS_ACTIVE:
        from tierkeep._rehearse import hooks, hosts

        {"tierkeep": hooks.install, **hosts.INSTALLERS}[package]()


def for_reading(run: str, lists: bool) -> str:
    """The run that a reader of `run` opens. See `scratch.for_reading`."""
    if not IS_ACTIVE:
        return run
    from tierkeep._rehearse import scratch

    return scratch.for_reading(run, lists)
