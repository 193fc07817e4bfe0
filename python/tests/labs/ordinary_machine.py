"""Runs a command in a copy of the source, under the conditions of a small container.

    python -m ordinary_machine [--python PYTHON] [--keep FOLDER] make demo test

The command has no root, 64 MB of /dev/shm, 8 GB of memory, an empty home folder, no git history and
no access to the Hugging Face Hub. Its PATH has Rust's toolchain, Python and /usr/bin, so neither
nextest nor conda. Setting that up needs root.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import ports
from kube import cgroups
from polling import TimedOutError, until
from repository import ROOT

NOBODY = 65534
MEMORY_BYTES = 8 * 10**9
CLONE_NEWNS = 0x20000
#: The beginnings of the variables that are passed on. They say how to reach the registries.
PASSED_ON = ("PIP_", "UV_", "SSL_", "TORCH_INDEX", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "TERM")


def output(*command: str | Path) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True).strip()


def copy_source(home: Path) -> Path:
    """Copies what a download of the repository has, with the changes of the working tree."""
    source = home / "tierkeep"
    names = output("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    for name in filter(None, names.split("\0")):
        copy = source / name
        copy.unlink(missing_ok=True)  # With --keep, an earlier command has left one.
        if (ROOT / name).exists():
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, copy, follow_symlinks=False)
    output("chown", "--recursive", "--no-dereference", f"{NOBODY}:{NOBODY}", home)
    return source


def enter_mounts(tools: list[Path]) -> None:
    """Gives this process a small /dev/shm, and shows only the `tools` of root's home folder."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS) != 0:
        raise OSError(ctypes.get_errno(), "cannot make a mount namespace, which needs root")
    output("mount", "--make-rprivate", "/")
    output("mount", "-t", "tmpfs", "-o", "size=64m,nosuid,nodev,noexec", "shm", "/dev/shm")
    with tempfile.TemporaryDirectory() as new:
        output("mount", "-t", "tmpfs", "-o", "mode=755", "home", new)
        try:
            for tool in tools:
                if tool.is_relative_to(Path.home()):
                    place = new / tool.relative_to(Path.home())
                    place.mkdir(parents=True)
                    output("mount", "-o", "bind,ro", tool, place)
        finally:
            output("mount", "--move", new, Path.home())


def limit_memory() -> Path:
    """Returns a new control group with the limit."""
    parents = cgroups.parents(Path("/sys/fs/cgroup"), Path("/proc/self/cgroup").read_text())
    (parent,) = (path for path in parents if (path / "memory.stat").exists())
    group = parent / f"tierkeep-ordinary-{os.getpid()}"
    group.mkdir()
    name = "memory.max" if (group / "memory.max").exists() else "memory.limit_in_bytes"
    (group / name).write_text(str(MEMORY_BYTES))
    return group


def remove(group: Path) -> None:
    """Fork servers end a moment after their clients."""
    try:
        until(lambda: cgroups.remove([group]), within=10)
    except TimedOutError:
        print(f"warning: the command has left processes in {group}", file=sys.stderr)


def environment(home: Path, tools: list[Path]) -> dict[str, str]:
    path = ":".join([*(str(tool / "bin") for tool in tools), "/usr/bin", "/bin"])
    for program in ("cargo-nextest", "conda", "mamba", "micromamba"):
        if found := shutil.which(program, path=path):
            sys.exit(f"error: the command must not find {found}: move it to /usr/local/bin")
    kept = {name: value for name, value in os.environ.items() if name.upper().startswith(PASSED_ON)}
    closed_port = f"http://127.0.0.1:{ports.reserve()}"
    return kept | {"HOME": str(home), "PATH": path, "HF_ENDPOINT": closed_port}


def run(command: list[str], home: Path, python: str) -> int:
    tools = [
        Path(output("rustc", "--print", "sysroot")),
        Path(output(python, "-c", "import sys; print(sys.base_prefix)")),
    ]
    source = copy_source(home)
    variables = environment(home, tools)
    enter_mounts(tools)
    group = limit_memory()
    join = ["sh", "-c", 'echo 0 >"$0/cgroup.procs" && exec "$@"', str(group)]
    drop_root = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
    try:
        return subprocess.call([*join, *drop_root, *command], cwd=source, env=variables)
    finally:
        remove(group)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", default=sys.executable)
    parser.add_argument("--keep", type=Path, help="a home folder that stays for the next command")
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="tierkeep-", dir="/var/tmp") as temporary:
        home = (options.keep or Path(temporary)).absolute() / "nobody"
        os.chmod(temporary, 0o755)
        return run(options.command, home, options.python)


if __name__ == "__main__":
    sys.exit(main())
