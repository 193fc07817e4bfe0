"""`Context`: the data that the parts of one restore's plan share."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from tierkeep._restore._builder import Builder, Key, Make
from tierkeep._restore._copy_plan import CopyPlan
from tierkeep._restore._differences import Differences
from tierkeep._restore._loads import Loads
from tierkeep._restore._saved_shards import SavedShards
from tierkeep._state._paths import Exclude, Include, Keys
from tierkeep._state.torch._data_position import WorldSizes


class Job(NamedTuple):
    """How the job that saved the checkpoint differs from this one."""

    #: This rank, if it saves now and the checkpoint has no shard of it.
    new_rank: int | None = None
    #: This rank, if it never saves: it restores what another one has saved.
    guest: int | None = None
    worlds: WorldSizes | None = None
    #: Maps the path of each optimizer to the names of its parameters, in order: as
    #: saved, and as they are now.
    saved_params: Mapping[str, list[str]] = MappingProxyType({})
    params: Mapping[str, list[str]] = MappingProxyType({})
    #: The paths of the optimizers whose moments FSDP1 has divided among the ranks.
    flat: Container[Keys] = ()
    #: Another set of ranks saved the checkpoint.
    is_resized: bool = False
    #: The settings that the checkpoint records, by path.
    saved_settings: Mapping[str, Any] = MappingProxyType({})
    #: The paths of the tensors outside objects, if the script creates them as it did before. Then
    #: training has caused any other dtype or shape in the checkpoint.
    as_created: Container[Keys] = ()
    #: A plain dict has saved the checkpoint, and the state is that of `training_state`.
    is_from_dict: bool = False


@dataclass(slots=True)
class Context:
    """The request, and the results of the planning so far."""

    include: Include
    exclude: Exclude
    job: Job
    differences: Differences
    builder: Builder
    copies: CopyPlan
    loads: Loads
    shards: SavedShards
    #: The live state.
    state: Any = None
    #: Removes what the planning has added to the live state, if the restore fails.
    undo: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    #: The modules that were saved with pruning masks.
    pruned: list[Any] = field(default_factory=list)
    #: Plans any value (`Containers.match`). Objects and containers can contain each other.
    match: Callable[[Any, Any, Keys, bool], Make] = field(init=False)
    #: Called after the planning, for comparisons that depend on other parts of the state.
    checks: list[Callable[[], Any]] = field(default_factory=list)
    #: Called after everything else is restored. The random number generators load here, because
    #: other objects may draw random numbers while they load.
    last: list[Callable[[], Any]] = field(default_factory=list)
    #: The ids of the parameters whose module will give them their saved shape.
    resized: set[int] = field(default_factory=set)
    #: The ids of the parameters that their module has replaced while it loaded, with their paths.
    replaced: dict[int, str] = field(default_factory=dict)
    #: The tensors that the plan has allocated for moments, by id. They are filled in place.
    allocated: dict[int, Any] = field(default_factory=dict)
    #: The new tensors that replace live ones, by the saved name and the id of the live tensor.
    placed: WeakValueDictionary[tuple[Key, int], Any] = field(default_factory=WeakValueDictionary)
    #: For optimizers inside other objects: maps the id of the "state" in their `state_dict()` to a
    #: function of the saved optimizer and its path, which returns it with memory for new moments.
    held: dict[int, Callable[[Any, Keys], Any]] = field(default_factory=dict)
