"""Packs a wheel around an extension module that cargo has already built.

maturin would compile all libraries again, because it selects other packages and features than the
build of the tests does. This wheel is for tests only; `make wheel` and `make dist` use maturin.

    python scripts/pack_wheel.py target/debug/lib_tierkeep.so build/test-wheel
"""

import base64
import hashlib
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent / "python"
PACKAGES = ("tierkeep", "_tierkeep_launcher")


def files_below(folder: Path) -> dict[str, bytes]:
    """The files of a top-level folder of the wheel, by their names in it."""
    return {
        str(path.relative_to(folder.parent)): path.read_bytes()
        for path in sorted(folder.rglob("*"))
        if path.is_file() and path.suffix not in (".pyc", ".so")
    }


def metadata() -> tuple[str, dict[str, bytes]]:
    """The name and the files of the dist-info folder, as maturin writes them for a release."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "maturin", "pep517", "write-dist-info"]
        command += ["--metadata-directory", folder, "--interpreter", sys.executable]
        done = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True)
        if done.returncode != 0:
            sys.exit(f"error: maturin could not write the wheel's metadata:\n{done.stderr}")
        (dist_info,) = Path(folder).glob("*.dist-info")
        return dist_info.name, files_below(dist_info)


def record_line(name: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    return f"{name},sha256={digest},{len(content)}\n"


def pack(extension: Path, out: Path) -> None:
    dist_info, files = metadata()
    for package in PACKAGES:
        files |= files_below(PROJECT / package)
    files["tierkeep/_tierkeep.abi3.so"] = extension.read_bytes()
    record = f"{dist_info}/RECORD"
    files.pop(record, None)
    lines = [record_line(name, content) for name, content in files.items()]
    files[record] = "".join([*lines, f"{record},,\n"]).encode()

    tag = files[f"{dist_info}/WHEEL"].decode().partition("Tag: ")[2].split()[0]
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    with zipfile.ZipFile(out / f"{dist_info.removesuffix('.dist-info')}-{tag}.whl", "w") as wheel:
        for name, content in files.items():
            wheel.writestr(name, content)


if __name__ == "__main__":
    pack(Path(sys.argv[1]), Path(sys.argv[2]))
