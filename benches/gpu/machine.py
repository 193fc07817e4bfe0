"""Installs the wheel, and describes the machine. As a script, it lists the CUDA devices."""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import os
import platform
import shutil
import subprocess
import sys
import zipfile
from importlib import metadata
from pathlib import Path

from launch import SkippedError
from worker import emit

ROOT = Path(__file__).resolve().parents[2]
LIBRARIES = "tierkeep torch triton transformers peft accelerate lightning jax flax orbax-checkpoint"


def prepend(variable: str, folder: Path) -> str:
    return os.pathsep.join(filter(None, [str(folder), os.environ.get(variable)]))


def install(wheel: Path, target: Path) -> None:
    """Makes all processes that start from now on use the package and the command of `wheel`."""
    if importlib.util.find_spec("pip"):
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*pip, "--no-index", "--no-deps", "--target", target, wheel], check=True)
    else:  # An environment that uv has made has no pip.
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(target)
        (command := target / "bin/tierkeep").parent.mkdir()
        code = "from _tierkeep_launcher import main\nraise SystemExit(main())"
        command.write_text(f"#!{sys.executable}\n{code}\n")
        command.chmod(0o755)
    os.environ["PYTHONPATH"] = prepend("PYTHONPATH", target)
    os.environ["PATH"] = prepend("PATH", target / "bin")
    sys.path.insert(0, str(target))


def require(*modules: str) -> None:
    if missing := [name for name in modules if importlib.util.find_spec(name) is None]:
        raise SkippedError(f"not installed: {', '.join(missing)}")


def _output(*command: str) -> str:
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=15)
        return done.stdout.strip() if done.returncode == 0 else ""
    return ""


def _line(path: str, start: str = "") -> str:
    """The first line of a file that begins with `start`, without its label."""
    with contextlib.suppress(OSError, StopIteration):
        lines = Path(path).read_text().splitlines()
        return next(one for one in lines if one.startswith(start)).split(":")[-1].strip()
    return "unknown"


def _version(library: str) -> str:
    try:
        return f"{library} {metadata.version(library)}"
    except metadata.PackageNotFoundError:
        return f"no {library}"


def describe(commit: str | None, wheel: Path | None) -> dict[str, str]:
    package = "none, the installed tierkeep"
    if wheel:
        package = f"{wheel.name}, SHA-256 {hashlib.sha256(wheel.read_bytes()).hexdigest()[:16]}"
    shm = shutil.disk_usage("/dev/shm")
    driver = _output("nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader")
    commit = commit or _output("git", "describe", "--always", "--dirty", "--exclude=*")
    return {
        "Commit": commit or "unknown",
        "Wheel": package,
        "GPU": "unknown",
        "Driver": driver.partition("\n")[0] or "unknown",
        "CPU": f"{_line('/proc/cpuinfo', 'model name')}, {len(os.sched_getaffinity(0))} cores",
        "Memory": _line("/proc/meminfo", "MemTotal"),
        "Kernel": f"Linux {platform.release()}",
        "/dev/shm": f"{shm.total / 2**30:.1f} GiB, of which {shm.free / 2**30:.1f} GiB are free",
        "Huge pages for shmem": _line("/sys/kernel/mm/transparent_hugepage/shmem_enabled"),
        "Python": platform.python_version(),
        "Libraries": ", ".join(map(_version, LIBRARIES.split())),
    }


if __name__ == "__main__":
    import torch

    import tierkeep

    names = [torch.cuda.get_device_properties(at).name for at in range(torch.cuda.device_count())]
    emit(gpus=names, cuda=torch.version.cuda, package=tierkeep.__file__)
