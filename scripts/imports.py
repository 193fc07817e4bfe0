"""Fails if files of the Python package import each other, also from inside a function.

As in `tidy/imports.rs`, a file may use what the packages around it define.
"""

from __future__ import annotations

import ast
import graphlib
import sys
from collections.abc import Collection, Iterator
from importlib.util import resolve_name
from pathlib import Path

ROOT = Path(__file__).parents[1] / "python"


def dotted(path: Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


def imports(path: Path, modules: Collection[str]) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = resolve_name("." * node.level + (node.module or ""), dotted(path.parent))
            names = (f"{base}.{alias.name}" for alias in node.names)
            yield from (name if name in modules else base for name in names)


def main() -> int:
    files = {dotted(path): path for path in sorted(ROOT.glob("tierkeep/**/*.py"))}
    graph = {
        module: sorted({one for one in imports(path, files) if not module.startswith(f"{one}.")})
        for module, path in files.items()
    }
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        cycle = " -> ".join(reversed(error.args[1]))
        print(f"import cycle: {cycle}. Move what they share into a file of its own")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
