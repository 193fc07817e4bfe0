"""Stores a tree of arrays, and returns from it what Orbax would return.

Orbax matches leaves by their paths, and stores no classes. So a tree is stored as nested dicts of
its leaves. Its outline has the lists and empty nodes, for a restore without a target.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import jax as _jax_module
import numpy as np

from tierkeep._state import _jax, _markers
from tierkeep._tierkeep import Found
from tierkeep.errors import MismatchError
from tierkeep.orbax import _shardings, _trees

jax: Any = _jax_module  # Parts of it have no types.

Path = tuple[str, ...]


def _flatten(tree: Any) -> dict[Path, Any]:
    leaves = jax.tree_util.tree_leaves_with_path(tree)
    return {tuple(str(_jax.path_key(entry)) for entry in path): leaf for path, leaf in leaves}


def _nested(leaves: Iterable[tuple[Path, Any]]) -> Any:
    root: dict[str, Any] = {}
    for path, leaf in leaves:
        if not path:
            return leaf
        node = root
        for key in path[:-1]:
            node = node.setdefault(key, {})
        node[path[-1]] = leaf
    return root


def _outline(node: Any) -> Any:
    """`node` as JSON, with 0 for each leaf."""
    children = _jax.children(node)
    if children is None:
        return 0
    if type(node) in (list, tuple):
        return [_outline(child) for _, child in children]
    if not children and not isinstance(node, dict):
        return None
    return {str(key): _outline(child) for key, child in children}


def _sequences(tree: Any) -> list[Path]:
    """The paths of the nodes without keys. The outline has a dict for each, and Orbax a list."""
    found = set()
    for path, _ in jax.tree_util.tree_leaves_with_path(tree, is_leaf=_is_empty):
        for depth, entry in enumerate(path):
            if isinstance(entry, jax.tree_util.FlattenedIndexKey):
                found.add(tuple(str(_jax.path_key(above)) for above in path[:depth]))
    return sorted(found)


def _is_empty(node: Any) -> bool:
    return _jax.children(node) == []


class Encoder:
    """Encodes one item at each save. Describes it again only if its form has changed."""

    def __init__(self) -> None:
        self._form: Any = None
        self._paths: list[Path] = []
        self._description = ""

    def encode(self, tree: Any) -> tuple[Any, str]:
        """The tree to store, and the description for `Saved`."""
        leaves, structure = jax.tree.flatten(tree)
        form = structure, [getattr(leaf, "sharding", None) for leaf in leaves]
        if form != self._form:
            stored, keys = _trees.without_keys(tree)
            shardings = _shardings.rows(_shardings.of(stored))
            description = {
                "outline": _outline(tree),
                "sequences": _sequences(tree),
                "keys": keys,
                "shardings": shardings,
            }
            self._description = json.dumps(description, default=str)
            self._paths = list(_flatten(tree))
            self._form = form
        stored = [_jax.key_data(leaf) if _jax.is_key(leaf) else leaf for leaf in leaves]
        return _nested(zip(self._paths, stored, strict=True)), self._description


@dataclass(frozen=True, slots=True)
class Target:
    """What a script asks of one tree."""

    #: The structure of the result. None: as it was saved.
    tree: Any = None
    #: A tree of arrays, abstract arrays, numbers or `RestoreArgs` that describes the leaves.
    leaves: Any = None
    #: Whether either side may have leaves that the other lacks.
    is_partial: bool = False


def target_like(tree: Any) -> Target:
    """Asks for a tree like this one, without keeping its arrays alive."""

    def abstract(leaf: Any) -> Any:
        if isinstance(leaf, jax.Array):
            return jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=leaf.sharding)
        return np.ndarray if isinstance(leaf, np.ndarray) else leaf

    like = jax.tree.map(abstract, tree)
    return Target(like, like)


class Saved:
    """The tree `name` of a checkpoint."""

    def __init__(self, found: Found, name: str, description: str) -> None:
        self._name = f"{name!r} of step {found.step}"
        known = json.loads(description)
        self._outline = known["outline"]
        self._keys: dict[str, str] = known["keys"]
        builder = _trees.Target(found, (), _shardings.from_rows(known["shardings"]), {})
        #: Abstract JAX arrays, empty numpy arrays, and plain values.
        self._leaves = _flatten(builder.make(_markers.at(found.tree, name), ())())

    def metadata(self) -> Any:
        """The tree with abstract arrays."""
        leaves = [self._leaves[path] for path in _flatten(self._outline)]
        return _trees.with_keys(jax.tree.structure(self._outline).unflatten(leaves), self._keys)

    def is_covered_by(self, target: Target) -> bool:
        """Whether a restore returns exactly the saved leaves."""
        for path, like in _flatten(target.leaves).items():
            saved = getattr(self._leaves.get(path), "dtype", None)
            dtype = getattr(like, "dtype", None)
            if dtype is not None and "/".join(path) not in self._keys and dtype != saved:
                return False
        if target.tree is None:
            return True
        wanted = {path for path, leaf in _flatten(target.tree).items() if leaf is not ...}
        return wanted == self._leaves.keys()

    def plan(self, target: Target) -> tuple[Any, Callable[[Any], Any]]:
        """A state for tierkeep to fill, and a function that makes the result of the filled one.

        Raises:
            MismatchError: the paths or shapes differ.
        """
        tree = self._outline if target.tree is None else target.tree
        wanted = _flatten(tree)
        likes = _flatten(target.leaves)
        self._check(wanted, likes, is_partial=target.is_partial)
        paths = [path for path, leaf in wanted.items() if leaf is not ... and path in self._leaves]

        def result(state: Any) -> Any:
            filled = _flatten(state)
            leaves = {path: self._converted(path, filled[path], likes.get(path)) for path in paths}
            return jax.tree.structure(tree).unflatten((wanted | leaves).values())

        return _nested(
            (path, _memory(self._leaves[path], likes.get(path))) for path in paths
        ), result

    def _check(self, wanted: dict[Path, Any], likes: dict[Path, Any], *, is_partial: bool) -> None:
        differences = []
        for path in () if is_partial else sorted(wanted.keys() ^ self._leaves.keys()):
            side = "target" if path in wanted else "checkpoint"
            differences.append(f"only the {side} has {'/'.join(path)}")
        for path, like in likes.items():
            if path not in self._leaves or isinstance(like, type) or "/".join(path) in self._keys:
                continue
            shape = getattr(like, "shape", None)
            saved = getattr(self._leaves[path], "shape", ())
            if shape is not None and _is_for_jax(like) and tuple(shape) != saved:
                differences.append(f"{'/'.join(path)} has the shape {saved}, and not {shape}")
        if differences:
            text = "; ".join(differences[:8])
            raise MismatchError(f"{self._name} does not fit its target: {text}", differences)

    def _converted(self, path: Path, value: Any, like: Any) -> Any:
        if (kind := self._keys.get("/".join(path))) is not None:
            return jax.random.wrap_key_data(jax.numpy.asarray(value), impl=kind)
        if isinstance(value, str | bytes):
            return value
        if (kind_of_number := _type_of(like)) in (int, float, bool):
            return kind_of_number(value)
        dtype = None if isinstance(like, type) else getattr(like, "dtype", None)
        if _is_for_jax(like) and not isinstance(value, jax.Array):
            return jax.device_put(np.asarray(value, dtype), _sharding_of(like))
        if _type_of(like) is np.ndarray:
            return np.asarray(value, dtype)
        has_other_dtype = dtype is not None and getattr(value, "dtype", dtype) != dtype
        return value.astype(dtype) if has_other_dtype else value


def _type_of(like: Any) -> Any:
    return like if isinstance(like, type) else getattr(like, "restore_type", type(like))


def _sharding_of(like: Any) -> Any:
    return None if isinstance(like, type) else _shardings.given(like).get("")


def _is_for_jax(like: Any) -> bool:
    return _jax.is_array(like) or _sharding_of(like) is not None


def _memory(saved: Any, like: Any) -> Any:
    """What tierkeep fills for one leaf. It has the saved dtype."""
    if not isinstance(saved, jax.ShapeDtypeStruct | np.ndarray):
        return saved
    if _type_of(like) in (np.ndarray, int, float, bool):
        return np.empty(saved.shape, saved.dtype)
    if isinstance(saved, np.ndarray) or (sharding := _sharding_of(like)) is None:
        return saved
    return jax.ShapeDtypeStruct(saved.shape, saved.dtype, sharding=sharding)
