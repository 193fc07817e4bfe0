"""The cgroups of a node. No existing cgroup is changed."""

from __future__ import annotations

import os
from pathlib import Path

from lab import LabUnavailableError

#: What a kubelet needs of cgroup v2.
CONTROLLERS = {"cpu", "cpuset", "memory", "pids"}


def parents(root: Path, membership: str) -> list[Path]:
    """Where a process with this /proc/self/cgroup creates the cgroups of its nodes."""
    own = dict(line.split(":", 2)[1:] for line in membership.splitlines())
    if not (root / "cgroup.controllers").exists():
        return [root / name / path[1:] for name, path in own.items() if name and "=" not in name]
    # In v2, a cgroup with processes cannot give controllers to children, so look upwards.
    path = Path(own[""][1:])
    for above in (path, *path.parents):
        if set((root / above / "cgroup.subtree_control").read_text().split()) >= CONTROLLERS:
            return [root / above]
    raise LabUnavailableError(
        f"no cgroup above this process delegates {', '.join(sorted(CONTROLLERS))}: "
        "start the command with `systemd-run --scope --property Delegate=yes`"
    )


def create(name: str) -> list[Path]:
    membership = Path("/proc/self/cgroup").read_text()
    made = [parent / name for parent in parents(Path("/sys/fs/cgroup"), membership)]
    for path in made:
        path.mkdir()
        if (path / "cpuset.effective_cpus").exists():  # In v1, a new cpuset is empty.
            for file in ("cpuset.cpus", "cpuset.mems"):
                (path / file).write_text((path.parent / file).read_text())
    return made


def remove(paths: list[Path]) -> bool:
    """Returns False while a process in them is still exiting."""
    try:
        for path in paths:
            for folder, _, _ in os.walk(path, topdown=False):
                os.rmdir(folder)
    except OSError:
        return False
    return True
