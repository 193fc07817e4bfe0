"""The shardings of a saved tree, for a restore that has no target to give them.

They are in a file of their own in Orbax's directory. If the file is missing, or this job lacks a
device that it names, arrays come whole to the first device.
"""

from __future__ import annotations

import json
from typing import Any

import jax as _jax_module
import numpy as np
from etils import epath

from tierkeep.orbax._trees import path_text

jax: Any = _jax_module  # Parts of it have no types.

_FILE = "tierkeep-shardings.json"

#: Maps each sharding to the paths of the arrays that have it.
Shardings = dict[Any, list[Any]]


def of(tree: Any) -> Shardings:
    """The shardings of the arrays of `tree` that lie on a mesh."""
    found: Shardings = {}
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        if isinstance(leaf, jax.Array) and isinstance(leaf.sharding, jax.sharding.NamedSharding):
            found.setdefault(leaf.sharding, []).append(path)
    return found


def given(restore_args: Any) -> dict[str, Any]:
    """Maps paths to the shardings in a tree of Orbax's `ArrayRestoreArgs`."""
    found: dict[str, Any] = {}
    for path, leaf in jax.tree_util.tree_leaves_with_path(restore_args):
        sharding = getattr(leaf, "sharding", None)
        if hasattr(sharding, "to_jax_sharding"):
            sharding = leaf.sharding.to_jax_sharding()
        elif sharding is None and getattr(leaf, "mesh", None) is not None:
            sharding = jax.sharding.NamedSharding(leaf.mesh, leaf.mesh_axes)
        if sharding is not None:
            found[path_text(path)] = sharding
    return found


def write(directory: epath.Path, shardings: Shardings) -> None:
    """Writes the file, if any array lies on a mesh."""
    if shardings:
        (directory / _FILE).write_text(json.dumps(rows(shardings), default=str))


def rows(shardings: Shardings) -> list[dict[str, Any]]:
    """The content of the file."""
    return [
        {
            "devices": sharding.mesh.device_ids.tolist(),
            "axes": sharding.mesh.axis_names,
            "types": [kind.name for kind in sharding.mesh.axis_types],
            "spec": list(sharding.spec),
            "arrays": [path_text(path) for path in paths],
        }
        for sharding, paths in shardings.items()
    ]


def read(directory: epath.Path) -> dict[str, Any]:
    """Maps the paths of arrays to their saved shardings."""
    if not (directory / _FILE).exists():
        return {}
    return from_rows(json.loads((directory / _FILE).read_text()))


def from_rows(saved: list[dict[str, Any]]) -> dict[str, Any]:
    """The same, from the content of the file."""
    devices = {device.id: device for device in jax.devices()}
    found: dict[str, Any] = {}
    for row in saved:
        ids = np.array(row["devices"])
        if not devices.keys() >= set(ids.flat):
            return {}
        types = tuple(jax.sharding.AxisType[name] for name in row["types"])
        grid = np.array([devices[number] for number in ids.flat]).reshape(ids.shape)
        mesh = jax.sharding.Mesh(grid, tuple(row["axes"]), axis_types=types)
        spec = (tuple(part) if isinstance(part, list) else part for part in row["spec"])
        sharding = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec(*spec))
        if not sharding.addressable_devices:
            return {}  # This process is new in the job.
        found.update(dict.fromkeys(row["arrays"], sharding))
    return found
