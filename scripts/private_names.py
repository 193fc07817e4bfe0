"""Fails if a framework's folder uses a private name outside its `_compat.py`, or if that file uses
one without listing it.

That file checks at the start of a job that the installed release has the listed names. A folder's
own private members are exempt, and so are the methods of named tuples.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

PACKAGE = Path(__file__).parents[1] / "python" / "tierkeep"
FOLDERS = ("accelerate", "deepspeed", "lightning", "orbax", "transformers")
OF_NAMED_TUPLES = {"_asdict", "_fields", "_make", "_replace"}
#: Functions whose second argument names an attribute.
BY_NAME = {"getattr", "hasattr", "setattr", "wrapped", "_wrap"}


def nodes(path: Path) -> Iterator[ast.AST]:
    return ast.walk(ast.parse(path.read_bytes()))


def used(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Attribute) and ast.unparse(node.value) not in ("self", "super()"):
        yield node.attr
    if not isinstance(node, ast.Call):
        return
    function = ast.unparse(node.func).rpartition(".")[2]
    if function == "replaced":
        yield from (keyword.arg for keyword in node.keywords if keyword.arg)
    if function in BY_NAME and isinstance(node.args[1], ast.Constant):
        yield str(node.args[1].value)


def listed(compat: Path) -> set[str]:
    return {str(node.value) for node in nodes(compat) if isinstance(node, ast.Constant)}


def own_members(files: list[Path]) -> set[str]:
    members = set()
    for path in files:
        for node in nodes(path):
            if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self":
                members.add(node.attr)
    return members


def unlisted(folder: Path) -> Iterator[str]:
    files = sorted([*folder.rglob("*.py"), *(PACKAGE / "_attached" / folder.name).rglob("*.py")])
    own = own_members(files) | OF_NAMED_TUPLES
    for path in files:
        is_compat = path.name == "_compat.py"
        known = own | listed(path) if is_compat else own
        advice = "check it at the start of a job" if is_compat else "move that to _compat.py"
        for name in sorted({name for node in nodes(path) for name in used(node)} - known):
            if name.startswith("_") and not name.startswith("__"):
                yield f"{path.relative_to(PACKAGE)} uses {name}: {advice}"


def main() -> int:
    problems = [problem for folder in FOLDERS for problem in unlisted(PACKAGE / folder)]
    for problem in problems:
        print(problem)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
