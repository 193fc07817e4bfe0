"""Reads from the script's source which variables training may assign.

A best loss or a patience counter may first change long after the rehearsed steps, so no comparison
can show that a resume loses it. These names serve only a note, and never decide a verdict.
"""

from __future__ import annotations

import ast
import functools
import linecache
import sys
from collections.abc import Iterator

from tierkeep._state import _variables


def assigned() -> list[str]:
    """The variables and attributes that the running loops assign, and those that functions assign
    outside their own scope.
    """
    names: set[str] = set()
    for frame in _variables.script_frames():
        for node in ast.walk(_parse(frame.f_code.co_filename)):
            if isinstance(node, ast.For | ast.While):
                if node.lineno <= frame.f_lineno <= (node.end_lineno or 0):
                    names.update(_targets(node, with_variables=True))
            elif isinstance(node, ast.FunctionDef) and node.name != "__init__":
                names.update(_targets(node, with_variables=False))
    return sorted(names)


def _targets(block: ast.AST, *, with_variables: bool) -> Iterator[str]:
    for node in ast.walk(block):
        match node:
            case ast.Name(name, ast.Store()) | ast.Subscript(ast.Name(name), _, ast.Store()):
                if with_variables:
                    yield name
            case ast.Attribute(_, name, ast.Store()):
                yield name
            case ast.Global(names) | ast.Nonlocal(names):
                yield from names


@functools.cache
def _parse(file: str) -> ast.Module:
    is_inline = file == "<string>" and sys.argv[:1] == ["-c"]
    try:
        return ast.parse(
            sys.orig_argv[-len(sys.argv)] if is_inline else "".join(linecache.getlines(file))
        )
    except (SyntaxError, RecursionError, IndexError):
        return ast.parse("")
