"""Gives parts of a saved tree new names, before the tree is compared with the live state."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from tierkeep._state import _markers
from tierkeep._tierkeep import join_path, split_path
from tierkeep.errors import InvalidError

logger = logging.getLogger("tierkeep")

Rename = Mapping[str, str] | Callable[[str], str]


def renamed(tree: Any, how: Rename | None) -> Any:
    """Renames parts of `tree`. `how` maps saved paths to live ones: a mapping with the paths of any
    parts, or a function that gets the path of each tensor. Leaves out moves that the tree does not
    need: a script keeps its names when it goes on from its own checkpoints.
    """
    if how is None:
        return tree
    moves = {path: how(path) for path, _ in tensors(tree)} if callable(how) else dict(how)
    moves = {old: new for old, new in moves.items() if old != new}
    places = _Places(tree)
    done = [new for old, new in moves.items() if places.has(new) and not places.has(old)]
    if done and not callable(how):
        logger.info("rename: the checkpoint has the new names already: %s", ", ".join(done))
    moves = {old: new for old, new in moves.items() if new not in done}
    # Take all parts out before putting one in, because two parts may swap their names.
    taken = [(new, places.take(old)) for old, new in moves.items()]
    for new, part in taken:
        places.put(new, part)
    places.done()
    return tree


def rename_paths(paths: Iterable[str], how: Rename | None) -> dict[str, str]:
    """Maps the new paths of tensors to their old ones."""
    paths = list(paths)
    if how is None:
        return {path: path for path in paths}
    if not callable(how):
        known = {top for path in paths for top in _tops(path)}
        for old in how:
            if old not in known:
                raise InvalidError(f"rename: the source has no {old}")
    renamed: dict[str, str] = {}
    for path in paths:
        if renamed.setdefault(new := new_path(path, how), path) != path:
            raise InvalidError(f"rename: {renamed[new]} and {path} would both become {new}")
    return renamed


def _tops(path: str) -> Iterator[str]:
    """The path itself, and the paths of all containers around it."""
    yield path
    while "/" in path:
        path = path.rpartition("/")[0]
        yield path


def new_path(path: str, how: Rename) -> str:
    """The path of a tensor after the renaming."""
    if callable(how):
        return how(path)
    old = next((top for top in _tops(path) if top in how), None)
    return path if old is None else how[old] + path[len(old) :]


def new_path_if_known(path: str, how: Rename | None) -> str:
    """The path of any value after the renaming. A function need only know those of tensors."""
    try:
        return path if how is None else new_path(path, how)
    except LookupError:
        return path


def tensors(saved: Any, path: str = "") -> Iterator[tuple[str, _markers.Tensor]]:
    """Every tensor of a tree, with its path. A tied tensor comes once for each of its paths."""
    if isinstance(saved, _markers.Object | _markers.Foreign):
        yield from tensors(saved.tree, path)
    elif isinstance(saved, _markers.Tensor):
        yield path, saved
    else:
        for key, value in _rows(saved):
            yield from tensors(value, f"{path}/{key}" if path else key)


def _rows(saved: Any) -> list[tuple[str, Any]]:
    """The children of a container, with the last component of their path."""
    if isinstance(saved, _markers.Mapping):
        return [(_component(key), value) for key, value in saved.entries]
    return [(_component(key), value) for key, value in (_markers.children(saved) or {}).items()]


def _component(key: Any) -> str:
    # Keys that are markers (an enum, or a tuple with one) cannot be renamed.
    return join_path((key,)) if isinstance(key, str | int) else ""


def _bare(tree: Any) -> Any:
    while isinstance(tree, _markers.Object | _markers.Foreign):
        tree = tree.tree
    return tree


class _Places:
    """Finds the containers of a tree by path. Indexes each container only once,
    however many parts move.
    """

    def __init__(self, tree: Any) -> None:
        self._tree = tree
        #: Maps the `id` of a container to the container and its rows, by path component.
        self._known: dict[int, tuple[Any, dict[Any, tuple[Any, Any]]]] = {}

    def _rows(self, container: Any) -> dict[Any, tuple[Any, Any]]:
        """Maps path components to (key, value). Keys that are markers have no
        component, and stay.
        """
        if id(container) not in self._known:
            if isinstance(container, _markers.Mapping):
                rows = {
                    _component(row[0]) or index: row for index, row in enumerate(container.entries)
                }
            else:
                rows = {name: (name, value) for name, value in _rows(container)}
            self._known[id(container)] = container, rows
        return self._known[id(container)][1]

    def _parent(self, path: str) -> tuple[Any, str]:
        """The container of the value at `path`, and the last component of `path`."""
        tree = self._tree
        *way, last = path.split("/")
        for component in way:
            rows = self._rows(_bare(tree))
            if component not in rows:
                raise InvalidError(f"rename: the checkpoint has no {component} for {path}")
            tree = rows[component][1]
        return _bare(tree), last

    def has(self, path: str) -> bool:
        """Whether the tree has a part at `path`."""
        try:
            parent, last = self._parent(path)
        except InvalidError:
            return False
        return last in self._rows(parent)

    def take(self, path: str) -> Any:
        """Removes the part at `path` from its dict, and returns it."""
        parent, last = self._parent(path)
        rows = self._rows(parent)
        if not isinstance(parent, _markers.Mapping) or last not in rows:
            raise InvalidError(f"rename: the checkpoint has no dict entry {path}")
        return rows.pop(last)[1]

    def put(self, path: str, part: Any) -> None:
        """Adds a part to the dict that `path` names."""
        parent, last = self._parent(path)
        keys = split_path(last)
        if not isinstance(parent, _markers.Mapping) or len(keys) != 1 or isinstance(keys[0], tuple):
            raise InvalidError(f"rename: {path} would not be an entry of a dict")
        rows = self._rows(parent)
        if last in rows:
            raise InvalidError(f"rename: the checkpoint already has {path}")
        rows[last] = keys[0], part

    def done(self) -> None:
        """Writes the changed rows back into the containers."""
        for container, rows in self._known.values():
            if isinstance(container, _markers.Mapping):
                container.entries = list(rows.values())
