"""Reads from the script's source which variables a resume may lose without harm.

This decides only about lost variables that have had no effect in the rehearsed steps. A statement
of an unknown kind counts as an effect, and so does every variable without source.
"""

from __future__ import annotations

import ast
import copy
import functools
import linecache
import math
import re
import sys
from collections.abc import Iterable

from tierkeep._state import _variables

_LOGS = re.compile(
    r"print|(\b|_)log(ger|ging|s)?(\b|_)|wandb|plt\.|\.add_scalar|\.set_(postfix|description)"
    r"|\.(write(rows?|lines|_text)?|flush|display|plot|savetxt|to_csv)$|^json\.dump$",
    re.IGNORECASE,
)
_COLLECTS = ("append", "extend", "add", "update", "reset", "clear")

#: (function, name). The function is "<module>" for a global, and "." for an attribute.
_Name = tuple[str, str]
_EFFECT, _LOG = ("", "effect"), ("", "log")


class _Flow:
    """Which names of a file depend on which."""

    def __init__(self, text: str) -> None:
        self._inputs: dict[_Name, set[_Name]] = {}
        #: The names that a loop assigns, each with the line of its scope after which none does.
        self.looped: dict[_Name, float] = {}
        self._loop_end = 0
        #: The names that are read before their loop has assigned them again.
        self._carried: set[_Name] = set()
        self._locals: set[_Name] = set()
        #: The names that a loop or another function reads, and those that functions update.
        self.read: set[_Name] = set()
        self._updated: set[_Name] = set()
        tree = ast.parse(text)
        self._cells = {n for one in ast.walk(tree) if type(one) is ast.Nonlocal for n in one.names}
        classes = (one for one in ast.walk(tree) if isinstance(one, ast.ClassDef))
        methods = (one for cls in classes for one in cls.body if isinstance(one, ast.FunctionDef))
        #: The first parameter of each method, whatever its name is.
        self._selves = {(one.name, arg.arg) for one in methods for arg in one.args.args[:1]}
        #: The results of other functions go to callers that are not in this file.
        self._called = {name for _, name in self._names("<module>", tree)}
        self._visit(tree, "<module>", set(), None)
        temporary = (self.looped.keys() - self._carried) & self.read
        self.used = self._sources(_EFFECT) | self._sources(_LOG) | temporary
        self.needed = self._sources(_EFFECT) - (self.looped.keys() - self._carried)
        # A function that computes a value from its old one is presumably called by a loop.
        for name in self._updated:
            if any(name in self._inputs.get(one, ()) for one in self._sources(name)):
                self.looped[name] = math.inf

    def _sources(self, name: _Name) -> set[_Name]:
        found = {name}
        while more := {one for key in found for one in self._inputs.get(key, ())} - found:
            found |= more
        return found

    def key(self, scope: str, name: str) -> _Name:
        if name in self._cells:  # It is named like an attribute of its function.
            return ".", name
        return (scope, name) if (scope, name) in self._locals else ("<module>", name)

    def _names(self, scope: str, *trees: ast.AST) -> set[_Name]:
        """The names that `trees` read."""
        nodes = [node for tree in trees for node in ast.walk(tree)]
        nodes = [node for node in nodes if type(getattr(node, "ctx", None)) is ast.Load]
        names = {self.key(scope, node.id) for node in nodes if isinstance(node, ast.Name)}
        return names | {(".", node.attr) for node in nodes if isinstance(node, ast.Attribute)}

    def _visit(
        self, node: ast.AST, scope: str, guards: set[_Name], fresh: set[_Name] | None
    ) -> None:
        """`guards` decide whether `node` runs. In a loop, this pass has assigned `fresh`."""
        children = list(ast.iter_child_nodes(node))
        body = [c for c in children if isinstance(c, ast.stmt | ast.excepthandler | ast.match_case)]
        read = self._names(scope, *(one for one in children if one not in body))
        targets = set() if body else self._targets(node, scope)
        read |= targets if isinstance(node, ast.AugAssign) else set()
        # Code before the loop cannot read what the loop assigns.
        known = {one for one in read if one[0] == scope and one not in self.looped}
        known = known if fresh is None else fresh
        self._carried |= read if isinstance(node, ast.While) else read - known
        for target in targets:
            self._inputs.setdefault(target, set()).update(read | guards)
        if fresh is not None:
            self._note_looped(targets, scope)
            self.read |= read
            fresh |= targets
        elif scope != "<module>":
            self.read |= {one for one in read if one[0] != scope}
        if scope not in ("<module>", "__init__"):
            self._updated |= {one for one in targets if one[0] in ("<module>", ".")}
        if isinstance(node, ast.FunctionDef) and scope == "<module>":
            scope, nodes = node.name, list(ast.walk(node))
            own = {n.id for n in nodes if isinstance(n, ast.Name) and type(n.ctx) is ast.Store}
            own -= {name for n in nodes if isinstance(n, ast.Global) for name in n.names}
            self._locals |= {(scope, name) for name in own}
        elif isinstance(node, ast.For | ast.While):
            if fresh is None:
                self._loop_end = node.end_lineno or node.lineno
            fresh = self._targets(node.target, scope) if isinstance(node, ast.For) else set()
            self._note_looped(fresh, scope)
        assigned = {}
        for block in ("body", "orelse", "handlers", "finalbody", "cases"):
            assigned[block] = fresh if isinstance(node, ast.With) else copy.copy(fresh)
            for child in getattr(node, block, ()):
                self._visit(child, scope, read | guards, assigned[block])
        if fresh is not None and isinstance(node, ast.If):
            fresh |= (assigned["body"] or set()) & (assigned["orelse"] or set())

    def _note_looped(self, names: set[_Name], scope: str) -> None:
        for name in names:
            end = self._loop_end if name[0] == scope else math.inf
            self.looped[name] = max(end, self.looped.get(name, 0))

    def _targets(self, node: ast.AST, scope: str) -> set[_Name]:
        """The names that a simple statement, or an assignment to `node`, changes."""
        match node:
            case ast.Assign(targets=parts) | ast.Tuple(elts=parts):
                return {name for part in parts for name in self._targets(part, scope)}
            case ast.AugAssign(target=one) | ast.AnnAssign(target=one):
                return self._targets(one, scope)
            case ast.Expr(ast.Call(function)) if _LOGS.search(ast.unparse(function)):
                return {_LOG}
            case ast.Expr(ast.Call(ast.Attribute(owner, method))) if method in _COLLECTS:
                return self._targets(owner.value if type(owner) is ast.Subscript else owner, scope)
            case ast.Return(ast.expr()) if scope in self._called:
                return {("<module>", scope), (".", scope)}
            case ast.Name(name) | ast.Subscript(ast.Name(name), ast.Name()):
                return {self.key(scope, name)}
            case ast.Attribute(ast.Name(one), name) if (
                scope,
                one,
            ) in self._selves or one == "self":
                return {(".", name)}
            case ast.Expr(ast.Call(ast.Attribute(owner, method))) if method.endswith("_"):
                return self._changed_in_place(owner, scope)
            case ast.Subscript(owner):
                return self._changed_in_place(owner, scope)
        return {_EFFECT}

    def _changed_in_place(self, owner: ast.AST, scope: str) -> set[_Name]:
        """Such a change may also reach the model, so it remains an effect."""
        return {_EFFECT, *(name for name in self._targets(owner, scope) if name[0] == ".")}


@functools.cache
def _flow(file: str) -> _Flow:
    is_inline = file == "<string>" and sys.argv[:1] == ["-c"]
    try:
        return _Flow(
            sys.orig_argv[-len(sys.argv)] if is_inline else "".join(linecache.getlines(file))
        )
    except (SyntaxError, RecursionError, IndexError):
        return _Flow("")


def roles(names: Iterable[str]) -> dict[str, list[str]]:
    """Classifies variables of the calling functions. "harmless": it only feeds logs, or the loop
    assigns it before each use. "looped": any other that a running or later loop assigns. "read":
    any other that a loop may read.
    """
    scopes = {
        (_flow(frame.f_code.co_filename), frame.f_code.co_name): frame.f_lineno
        for frame in _variables.script_frames()
    }
    found: dict[str, list[str]] = {"harmless": [], "looped": [], "read": []}
    for name in names:
        root, *attributes = re.sub(r"\[.*?\]", "", name).split(".")
        parts = [[(flow, flow.key(scope, root)) for flow, scope in scopes]]
        parts += [[(flow, (".", one)) for flow, _ in scopes] for one in attributes]
        needs = ([key in flow.needed for flow, key in part if key in flow.used] for part in parts)
        if any(one and not any(one) for one in needs):
            found["harmless"].append(name)
        elif any(
            flow.looped.get(key, 0) >= scopes.get((flow, key[0]), 1) for flow, key in parts[-1]
        ):
            found["looped"].append(name)
        elif any(key in flow.read for flow, key in parts[-1]):
            found["read"].append(name)
    return found
