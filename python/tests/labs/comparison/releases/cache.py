"""Keeps observations until the program, the build, the libraries or the way to observe change."""

from __future__ import annotations

import functools
import hashlib
import importlib.metadata
import json
import platform
import sys
from pathlib import Path

import launching

from comparison.releases import starts
from comparison.releases.program import Program


@functools.cache
def _surroundings(package: Path) -> str:
    libraries = [f"{it.name} {it.version}" for it in importlib.metadata.distributions()]
    libraries = sorted(it for it in libraries if not it.startswith("tierkeep "))
    # Another machine may round differently.
    digest = hashlib.sha256(repr((platform.node(), sys.version, libraries)).encode())
    files = [Path(launching.__file__)]
    for name in ("facts.py", "frameworks.py", "probe.py", "starts.py"):
        files.append(Path(__file__).with_name(name))
    for name in ("tierkeep", "_tierkeep_launcher"):
        files += sorted(it for it in (package / name).rglob("*") if it.suffix in (".py", ".so"))
    for file in files:
        digest.update(file.read_bytes())
    return digest.hexdigest()


def observe(
    program: Program, tree: Path, package: Path, folder: Path, *, fresh: bool
) -> list[starts.Observation]:
    """`starts.observe`, with its result stored in `folder`."""
    text = program.text(tree)
    siblings = sorted(program.path(tree).parent.glob("*.py"))
    imported = [file.read_text() for file in siblings if file.stem in text.split()]
    key = repr((program, text, imported, _surroundings(package)))
    file = folder / f"{hashlib.sha256(key.encode()).hexdigest()[:16]}.json"
    if fresh or not file.exists():
        folder.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(starts.observe(program, tree, package), indent=1))
    return [starts.Observation(*fields) for fields in json.loads(file.read_text())]
