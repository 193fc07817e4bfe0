"""Converts between the trees of Orbax's users and those that tierkeep stores.

tierkeep never fills a target: a restored tree is new, with new containers. Typed random keys are
stored as their data (`jax.random.key_data`), just as users of a `Checkpointer` store them.
"""

from __future__ import annotations

import glob
from collections.abc import Collection, Mapping
from typing import Any

import jax as _jax_module
import numpy as np
from orbax.checkpoint import RestoreArgs

from tierkeep._restore._builder import Builder, Make, Source
from tierkeep._state import _encoded, _jax_dtypes, _markers, _types
from tierkeep._state._jax import key_impl, path_key
from tierkeep._state._paths import Exclude, Keys
from tierkeep._tierkeep import join_path

jax: Any = _jax_module  # Parts of it have no types.


def without_keys(tree: Any) -> tuple[Any, dict[str, str]]:
    """The tree with its typed random keys replaced by their data, and a map from paths to kinds."""
    kinds = {
        path_text(path): key_impl(leaf)
        for path, leaf in jax.tree_util.tree_leaves_with_path(tree)
        if _is_key(leaf)
    }
    if not kinds:
        return tree, {}
    return jax.tree.map(lambda x: jax.random.key_data(x) if _is_key(x) else x, tree), kinds


def with_keys(tree: Any, kinds: Mapping[str, str]) -> Any:
    """The tree with its typed random keys again."""
    if not kinds:
        return tree

    def key(path: Any, leaf: Any) -> Any:
        kind = kinds.get(path_text(path))
        if kind is None:
            return leaf
        if isinstance(leaf, jax.ShapeDtypeStruct):
            return jax.eval_shape(lambda data: jax.random.wrap_key_data(data, impl=kind), leaf)
        return jax.random.wrap_key_data(jax.numpy.asarray(leaf), impl=kind)

    return jax.tree_util.tree_map_with_path(key, tree)


def own(target: Any) -> tuple[Any, dict[str, str]]:
    """A copy of a target that may be filled, and a map from the paths of its random
    keys to kinds.
    """
    kinds: dict[str, str] = {}

    def leaf(path: Any, value: Any) -> Any:
        if isinstance(value, np.ndarray):
            return np.empty_like(value)
        if not _is_key(value):
            return value
        data = jax.eval_shape(jax.random.key_data, value)
        kinds[path_text(path)] = key_impl(value)
        return jax.ShapeDtypeStruct(data.shape, data.dtype, sharding=value.sharding)

    return jax.tree_util.tree_map_with_path(leaf, target), kinds


def part(tree: Any, like: Any) -> Any:
    """The part of `tree` that `like` has too."""
    leaves = {path_text(path): leaf for path, leaf in jax.tree_util.tree_leaves_with_path(tree)}
    return jax.tree_util.tree_map_with_path(lambda path, _: leaves[path_text(path)], like)


def has_arrays(tree: Any) -> bool:
    """Whether `tree` is a tree with an array, or with the abstract form of one."""
    try:
        leaves = jax.tree.leaves(tree)
    except (TypeError, ValueError):
        return False
    return any(isinstance(x, jax.Array | jax.ShapeDtypeStruct | np.ndarray) for x in leaves)


class Abstract(Builder):
    """Makes a tree with a `jax.ShapeDtypeStruct` for each tensor, and reads no tensor."""

    def __init__(self, found: Source, allow_pickle: Collection[str]) -> None:
        super().__init__(found, allow_pickle)
        self._narrow: dict[Keys, Any] = {}

    def make(self, saved: Any, keys: Keys, *args: Any, **options: Any) -> Make:
        if _encoded.kind_of(saved) is _encoded.Widened:
            self._narrow[keys] = _jax_dtypes.named(_markers.here(saved.fields["dtype"]))
            saved = saved.fields["values"]
        return super().make(saved, keys, *args, **options)

    def make_tensor(self, saved: _markers.Tensor, keys: Keys) -> Make:
        dtype, shape = self.entry(saved, keys)
        known = {**_types.NUMPY_DTYPES, **_types.ML_DTYPES}
        abstract = jax.ShapeDtypeStruct(
            shape, jax.numpy.dtype(self._narrow.get(keys, known[dtype]))
        )
        return lambda: abstract


class Target(Abstract):
    """Makes a target for a saved tree. `saved` and `given` map paths to shardings."""

    def __init__(
        self,
        found: Source,
        allow_pickle: Collection[str],
        saved: Mapping[str, Any],
        given: Mapping[str, Any],
    ) -> None:
        super().__init__(found, allow_pickle)
        self._saved, self._given = saved, given
        self._arrays: dict[str, Any] = {}

    def make_tensor(self, saved: _markers.Tensor, keys: Keys) -> Make:
        like, path = super().make_tensor(saved, keys)(), "/".join(map(str, keys))
        sharding = self._given.get(path, self._saved.get(path))
        if saved.lib == "jax" or sharding is not None:
            self._arrays[path] = jax.ShapeDtypeStruct(like.shape, like.dtype, sharding=sharding)
        else:
            self._arrays[path] = np.empty(like.shape, like.dtype)
        return lambda: self._arrays[path]

    def complete(self, target: Any, tree: Any) -> Any:
        """`target` with the given shardings, and with the arrays of the saved `tree` where it has
        only a stand-in. Without a target, the whole saved tree.
        """
        make = self.make(tree, ())

        def leaf(path: Any, value: Any) -> Any:
            text = path_text(path)
            if text in self._given and hasattr(value, "shape"):
                return jax.ShapeDtypeStruct(value.shape, value.dtype, sharding=self._given[text])
            if is_stand_in(value) or (text in self._given and value is not ...):
                return self._arrays.get(text, value)
            return value

        return make() if target is None else jax.tree_util.tree_map_with_path(leaf, target)


def is_stand_in(leaf: Any) -> bool:
    """Whether a leaf of a target says only that there is a value, as Orbax allows."""
    return type(leaf) is object or isinstance(leaf, RestoreArgs)


def has_stand_ins(target: Any) -> bool:
    """Whether any leaf of `target` is a stand-in."""
    return any(map(is_stand_in, jax.tree.leaves(target)))


def placeholders(target: Any) -> Exclude:
    """The paths at which `target` has Orbax's `PLACEHOLDER`: a restore reads nothing for them."""
    leaves = jax.tree_util.tree_leaves_with_path(target)
    paths = (tuple(map(path_key, path)) for path, leaf in leaves if leaf is ...)
    return Exclude([glob.escape(join_path(keys)) for keys in paths], "PLACEHOLDER")


def _is_key(leaf: Any) -> bool:
    return hasattr(leaf, "dtype") and jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def path_text(path: Any) -> str:
    """A path of JAX's as text."""
    return "/".join(str(path_key(entry)) for entry in path)
