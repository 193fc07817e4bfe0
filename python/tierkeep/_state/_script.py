"""The settings of the script, recorded in every checkpoint, so that a restore can warn
when it undoes a change.

A restore puts back every saved value, also one that a person has changed in the script since then:
a learning rate, the length of a schedule, `vars(args)`. The value alone does not show whether a
person or the training has changed it. So a checkpoint also has the values with which the script
began, and the next start compares its own with them. Steps, epochs, and rates that a scheduler
changes are equal at both starts, so they cause no warning.

The record is in the saved tree under the key `_markers.SCRIPT`. It looks like a `_gaps.Gap`,
because releases that do not know the record skip a `Gap`. The record also has the names of the
optimizers' parameters, because torch saves only their order, and a description of the models
for `tierkeep export`.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import functools
import itertools
import json
import logging
import pathlib
import time
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from tierkeep._base import _advice
from tierkeep._base._advice import some
from tierkeep._state import _gaps, _jax, _markers, _tree, _types
from tierkeep._state._paths import Keys, place
from tierkeep._state._rng import Rng, seeds_now, separate
from tierkeep._state.models._models import Models
from tierkeep._state.torch import _data_position, _tensors, _wrappers
from tierkeep._state.torch._addresses import Options
from tierkeep._state.torch._expanded import stand_in
from tierkeep._state.torch._gradients import Gradients
from tierkeep._state.torch._metrics import Metrics
from tierkeep._state.torch._placement import param_devices
from tierkeep._state.torch._trainable import Trainable
from tierkeep._state.torch._trained import Base, Trained
from tierkeep._tierkeep import join_path

logger = logging.getLogger("tierkeep")

# A state with more plain values than this holds data, not settings that a person has written.
_VALUES_MAX = 2000
_VISITS_MAX = 20_000
_ITEMS_MAX = 32
_TEXT_MAX = 200
# The warning names at most this many changed values.
_LOGGED_MAX = 4
# If the state has more parameters than this outside of modules, their names are not recorded,
# because every save would have to check them.
_LOOSE_MAX = 1000
# torch's schedulers with these settings compute each rate from the previous one. With a new value
# they miss the new schedule, and once a rate is 0, all later ones are.
_OF_RECURSIVE_SCHEDULES = ("T_max", "eta_min", "total_iters", "power", "start_factor", "end_factor")

#: The path in `Record.settings` of the number of ranks.
RANKS = "(ranks)"

Values = dict[str, Any]
#: Descriptions of the model and of the data set (`_job/inputs.py`).
Inputs = dict[str, list[str]]


class Named(NamedTuple):
    """Checksums of the checkpoints that a run's starts have named (`_run/_sources.py`)."""

    first: list[str]
    last: list[str]
    began_unix_ms: int


class Parent(NamedTuple):
    """The run and the step from which a run has branched (`_run/_branch.py`)."""

    run: str
    step: int


class Record(NamedTuple):
    """What a checkpoint records about the script that saved it."""

    #: Maps paths to plain values, as they were when the run began.
    values: Values
    #: Maps the path of each optimizer to the names of its parameters, in its order.
    params: dict[str, list[str]]
    world_size: int | None
    #: The strides of tensors outside modules, by name (`python/src/tree/attributes.rs`).
    strides: dict[str, list[int]]
    requires_grad: list[str]
    #: Pairs of paths that had the same container.
    aliases: list[list[str]]
    #: The rank that saved, and `_rng.seeds_now` from before its restore.
    rank: int | None = None
    seeds: dict[str, int] | None = None
    #: The checksum of `loose_tensors`, from before the restore.
    forms: int | None = None
    #: `Models.sources`.
    sources: dict[str, str] | None = None
    inputs: Inputs | None = None
    #: The stored tree of `_job/loop/progress.py`. Up to release 0.2.2, it was JSON.
    loop: Any = None
    named: Named | None = None
    #: What training has frozen or unfrozen (`_state/torch/_trainable.py`).
    trainable: dict[str, Any] | None = None
    parent: Parent | None = None
    #: `Models.source_files`.
    source_files: dict[str, dict[str, str]] | None = None
    #: `Options.replaced`.
    replaced: dict[str, list[str]] | None = None
    #: Maps each device to the names of its tensors outside modules (`attributes.rs`).
    devices: dict[str, list[str]] | None = None
    #: `_placement.param_devices`, from before the restore.
    param_devices: list[str] | None = None
    #: The stored tree of `Gradients.to_save`.
    gradients: Any = None
    #: The stored tree of `Metrics.to_save`.
    metrics: Any = None
    #: `Models.records`, as JSON.
    models: str = "[]"

    def settings(self) -> Values:
        """`values`, with the number of ranks that they were chosen for."""
        return {RANKS: self.world_size, **self.values} if self.world_size else self.values


def _record(**fields: Any) -> Any:
    """With the name of `Gap`, every release takes the record for an entry without a value."""
    return _with_field(_gaps.Gap, tuple(fields))(**fields)


def split_record(tree: Any) -> tuple[Any, Record | None]:
    """A saved tree without its record, and the record if it has one."""
    stored = None
    if isinstance(tree, _markers.Object):
        inner, record = split_record(tree.tree)
        return _markers.Object(inner), record
    if isinstance(tree, _markers.Mapping):
        # The record is the last entry, unless an older release has saved the state since.
        rows = reversed(tree.entries)
        stored = next((value for key, value in rows if key == _markers.SCRIPT), None)
        ours = {_markers.BEST_FILES, *([_markers.SCRIPT] if _gaps.is_gap(stored) else [])}
        own = [row for row in tree.entries if type(row[0]) is not str or row[0] not in ours]
        if len(own) < len(tree.entries):
            tree = dataclasses.replace(tree, entries=own)
    elif isinstance(tree, _markers.NamedTuple | _markers.Dataclass):
        tree = dataclasses.replace(tree, fields=dict(tree.fields))
        stored = tree.fields.pop(_markers.SCRIPT_FIELD, None)
    elif type(tree) in (list, tuple) and tree and _gaps.is_gap(tree[-1]) and tree[-1].fields:
        tree, stored = tree[:-1], tree[-1]
    return tree, _decoded(getattr(stored, "fields", {}))


def has_room_for_record(state: Any) -> bool:
    """False for a single tensor or object."""
    return _with_record(state, _record(text="")) is not state


def only_record(progress: dict[str, Any]) -> dict[str, Any]:
    """An empty state with `progress` in its record, to see whether that can be stored."""
    return {_markers.SCRIPT: _record(text="", models="", progress=progress)}


def _with_record(state: Any, stored: Any) -> Any:
    """A shallow copy of `state` with the record as its last child."""
    if type(state) in _tree.DICTS:
        state = state.copy()
        state.setdefault(_markers.SCRIPT, stored)
        return state
    if type(state) in (list, tuple):
        return type(state)([*state, stored])
    fields = _tree.children(state)
    if isinstance(fields, dict) and _tree.is_node(state):
        return _jax.node_of({**fields, _markers.SCRIPT: stored})
    if not isinstance(fields, dict):
        return state
    if getattr(state, "__dict__", {}).keys() - fields.keys():
        return state  # The save refuses attributes that are no fields.
    kind: type = type(state)
    return _with_field(kind, (*fields, _markers.SCRIPT_FIELD))(*fields.values(), stored)


@functools.lru_cache
def _with_field(kind: type, names: tuple[str, ...]) -> Any:
    """A class that is stored under the name of `kind`, and has these fields."""
    create: Any = collections.namedtuple if issubclass(kind, tuple) else dataclasses.make_dataclass
    made = create("State", names)
    made.__module__, made.__qualname__ = kind.__module__, kind.__qualname__
    return made


def _decoded(fields: dict[str, Any]) -> Record | None:
    if not fields:
        return None
    try:
        members = json.loads(fields.get("text", "{}"))
        parent = members.get("branch_of")
        return Record(
            members.get("values", {}),
            members.get("params", {}),
            members.get("world_size"),
            json.loads(fields.get("strides", "{}")),
            json.loads(fields.get("requires_grad", "[]")),
            json.loads(fields.get("aliases", "[]")),
            *(members.get(name) for name in ("rank", "seeds", "forms", "sources", "inputs")),
        )._replace(
            loop=fields.get("progress", fields.get("loop")),
            gradients=fields.get(_markers.GRADIENTS),
            metrics=fields.get("metrics"),
            models=fields.get("models", "[]"),
            trainable=members.get("trainable"),
            source_files=members.get("source_files"),
            replaced=members.get("replaced"),
            devices=json.loads(fields.get("devices", "{}")),
            param_devices=members.get("param_devices"),
            parent=Parent(*map(parent.get, Parent._fields)) if parent else None,
            named=Named(*members["named"][:3]) if "named" in members else None,
        )
    except (TypeError, ValueError, AttributeError):
        return None


class Script:
    """The settings of the script that this process runs."""

    def __init__(
        self, rank: int, world_size: int, trainable: Trainable, gradients: Gradients
    ) -> None:
        self._rank, self._world_size, self._gradients = rank, world_size, gradients
        #: An adapter calls its `end_setup` when training begins.
        self.trainable = trainable
        self._before: Values | None = None
        self._values: Values = {}
        # Those of optimizers and schedulers, which replace the same paths in `_values`.
        self._settings: Values = {}
        #: `_rng.seeds_now` from before the first restore.
        self.seeds: dict[str, int] = {}
        self._forms: int | None = None
        self._params, self._models = _Params(), Models()
        self._options, self._metrics = Options(), Metrics()
        self._devices: list[str] | None = None
        self._replaced: dict[str, list[str]] = {}
        # Those of the current state, by the model's id.
        self._trained: dict[int, Trained] = {}
        self._stored: dict[str, str] | None = None
        self._has_begun = self.has_saved = self._is_by_clock = False
        self._inputs: Inputs = {}
        self._changes: dict[str, Any] = {}
        #: The requests to go back that the run has carried out. It is changed in place.
        self.rollbacks: set[str] = set()
        self.named = Named([], [], time.time_ns() // 10**6)
        self._parent: Parent | None = None
        self._has_continued = False
        #: That of the restored checkpoint.
        self.saved_record: Record | None = None
        #: Given a state, returns the paths in `record_settings` that no longer describe it.
        self.outdated_settings: Callable[[Any], list[str]] = lambda state: []
        #: Returns `Record.loop` for each save.
        self.loop: Callable[[], dict[str, Any]] | None = None

    def record_inputs(self, inputs: Inputs) -> None:
        """Adds `inputs` to all later saves."""
        self._inputs, self._stored = inputs, None

    def record_named(self, named: Named) -> None:
        """Adds `named` to all later saves."""
        self.named, self._stored = named, None

    def record_parent(self, parent: Parent | None) -> None:
        """Adds `parent` to all later saves, where `ls` reads it."""
        self._parent, self._stored = parent, None

    def continue_record(self, record: Record | None) -> None:
        """Takes over the history of the run from the checkpoint that it resumes."""
        if record is not None and record.named and not self._has_continued:
            self._has_continued = True
            self.record_named(record.named)
            self.record_parent(record.parent)

    def record_clock(self, is_by_clock: bool) -> None:
        """Whether only the clock asks for the next save, which a mean of steps then leaves out."""
        if is_by_clock != self._is_by_clock:
            self._is_by_clock, self._stored = is_by_clock, None

    def record_rollbacks(self, requests: Iterable[str]) -> None:
        """Adds `requests` to those in all later saves, where the core reads them."""
        self.rollbacks.update(requests)
        self._stored = None

    def record_settings(self, values: Values, *, replaces: bool) -> None:
        """Adds `values` to all later saves. A path with the value MISSING is left out of them."""
        self._settings = self._settings | values if replaces else values | self._settings
        self._stored = None

    def look(self, state: Any) -> None:
        """Notes the script's settings before its first restore, because later the state has
        values from the training.
        """
        if not self._has_begun:
            self._before = self._values = plain_values(state)
            self.seeds, self._forms = seeds_now(), loose_tensors(state)[0]
            self._options, self._devices = Options(state), param_devices(state)
            self._models.find(state)

    def follow(self, state: Any) -> None:
        """Notes the state that the training uses from now on, which may replace another."""
        leaves = _tree.leaves(state, tensors=False)
        now = {id(live.model): live for _, live in leaves if isinstance(live, Trained)}
        for key, live in now.items():
            if (earlier := self._trained.get(key, live)) is not live:
                live.follow(earlier)
        self._trained = now
        self._gradients.watch(state)

    def beside(self, state: Any) -> Any:
        """`state` with the record, ready to be saved."""
        self._has_begun = self.has_saved = True
        if not self._params.holds(state):
            self._params = _Params.of(state)
            self.follow(state)
            self._models.find(state)
            outdated = dict.fromkeys(self.outdated_settings(state), _types.MISSING)
            self.record_settings(outdated, replaces=True)
        if (changes := self.trainable.changes(state)) != self._changes:
            self._changes, self._stored = changes, None
        if (replaced := self._options.replaced()) != self._replaced:
            self._replaced, self._stored = replaced, None
        if self._models.update(state):
            self._stored = None
        metrics = self._metrics.to_save(self._gradients.modules)
        more = {"metrics": metrics, _markers.GRADIENTS: self._gradients.to_save()}
        more = {name: part for name, part in more.items() if part}
        has_content = self.loop or self._inputs or self._params.names or self._models.records()
        has_history = self.rollbacks or self._settings or self._changes or self._parent
        if self._before is None and not (has_content or has_history or more):
            return state
        if self._devices is None:
            self._devices = param_devices(state)
        if self._stored is None:
            values = (self._values | self._settings).items()
            members = {
                "values": {path: value for path, value in values if value is not _types.MISSING},
                "params": self._params.names,
                "world_size": self._world_size,
                "rank": self._rank,
                "seeds": self.seeds,
                "forms": self._forms,
                "sources": self._models.sources(),
                "named": self.named,
                **({"source_files": files} if (files := self._models.source_files()) else {}),
                **({"inputs": self._inputs} if self._inputs else {}),
                **({"trainable": self._changes} if self._changes else {}),
                **({"replaced": self._replaced} if self._replaced else {}),
                **({"param_devices": self._devices} if set(self._devices) - {"cpu"} else {}),
                **({"branch_of": self._parent._asdict()} if self._parent else {}),
                **({"by_clock": True} if self._is_by_clock else {}),
                **({"rollbacks": sorted(self.rollbacks)} if self.rollbacks else {}),
            }
            self._stored = {"text": json.dumps(members)}
            if models := self._models.records():
                self._stored["models"] = json.dumps(models, separators=(",", ":"))
        fields: dict[str, Any] = {**self._stored}
        if self.loop is not None:
            fields |= {"models": fields.get("models", "[]"), "progress": self.loop()}
        record = _record(**fields, **more)
        if not (more and _tree.is_object(state)):
            return _with_record(state, record)
        copy = stand_in(state, ())
        vars(copy)["state"] = _with_record(copy.state, record)
        return copy

    def is_new(self, keys: Keys, record: Record | None) -> bool:
        """Whether the script has added the plain value at `keys` since the run began. Called for
        values that a checkpoint lacks. If not, the training had deleted the value before the save.
        """
        if len(keys) == 1:
            return True  # The script decides which entries the state has.
        if not isinstance(keys[-1], str):
            return False  # Data of the training, because settings have names.
        path = join_path(keys)
        known = () if record is None else record.values
        return not self._has_begun and not any(
            one == path or one.startswith(f"{path}/") for one in known
        )

    def restored(
        self, state: Any, record: Record | None, is_handled: Callable[[str], bool] | None = None
    ) -> None:
        """Warns of changed settings that a restore has undone, and notes the settings that apply
        now. `is_handled` tells which paths `_run/_new_settings.py` has dealt with.
        """
        self.saved_record = record
        self.continue_record(record)
        if record is not None and record.sources:
            self._models.find(state)
            self._models.restore_sources(record.sources, record.source_files or {})
        if record is not None and record.seeds and record.rank != self._rank:
            separate(self._rank, self.seeds, record.seeds)
        if self._before is None or self._has_begun:
            return
        before, after = self._before, plain_values(state)
        began = {} if record is None else record.values
        self._has_begun = True
        self._values = before | {
            path: began[path]
            for path, now in after.items()
            if path in began and not _same(before.get(path), now)
        }
        changed: list[tuple[str, Any, Any]] = []
        for path, ours in before.items():
            now = after.get(path, ours)
            # A value that the training has changed since the run began is no setting. Checkpoints
            # of older releases have no record, so they cause no warning.
            is_setting = path in began and _same(began[path], now)
            if is_setting and not _same(ours, now) and not (is_handled and is_handled(path)):
                changed.append((path, ours, now))
        if changed and self._rank == 0:
            warn_of_undone(changed, _how_to_apply([path for path, _, _ in changed], before))


def warn_of_undone(changed: list[tuple[str, Any, Any]], advice: str) -> None:
    """Each change is a path, the script's value and the restored one."""
    shown = describe_undone(changed)
    logger.warning("restore put back saved settings that you have changed: %s%s", shown, advice)


def describe_undone(changed: list[tuple[str, Any, Any]]) -> str:
    """The list in `warn_of_undone`."""
    # A learning rate is in several places: show it once.
    firsts: dict[str, str] = {}
    for path, ours, now in changed:
        may_be_secret = isinstance(ours, str) or isinstance(now, str)
        shown = path if may_be_secret else f"{path} {ours!r} -> {now!r}"
        firsts.setdefault(json.dumps([ours, now]), shown)
    return some([*firsts.values()], _LOGGED_MAX)


def _how_to_apply(paths: list[str], values: Values) -> str:
    """Sentences of advice for changed settings that a restore cannot apply."""
    has_schedule = False
    others = []
    to_reset = None
    for path in paths:
        owner, _, name = path.rpartition("/")
        if "/param_groups/" in path and name in ("amsgrad", "centered"):
            to_reset = path.partition("/param_groups/")[0]  # It lacks the moments for these.
        elif name in _OF_RECURSIVE_SCHEDULES and f"{owner}/last_epoch" in values:
            has_schedule = True
        else:
            others.append(path)
    text = ""
    if to_reset is not None:
        text += _advice.offer_exclusion(". To begin with a new optimizer, use {}", to_reset)
    if has_schedule:
        text += (
            ". This scheduler cannot change its schedule during a run. To follow a new one, "
            "compute the rate from the step, and set it in optimizer.param_groups before each step"
        )
    if others:
        text += _advice.offer(". {} keeps your values at those paths", f"exclude={others}")
    return text


def _same(one: Any, other: Any) -> bool:
    # NaN counts as equal to NaN, and True does not count as equal to 1.
    return type(one) is type(other) and (one == other or (one != one and other != other))


def loose_tensors(state: Any) -> tuple[int | None, set[Keys]]:
    """A checksum of the paths, dtypes and shapes of the tensors outside objects, and these paths.
    None for a state with very many values at its top, which is the `state_dict()` of a model.
    """
    if len(_tree.children(state) or ()) > _LOOSE_MAX:
        return None, set()
    plain = _types.plain_tensor_types()
    forms = {
        keys: (str(live.dtype), tuple(live.shape))
        for keys, live in _tree.leaves(state)
        if type(live) in plain or (_tree.is_tensor(live) and not _tensors.is_lazy(live))
    }
    return zlib.crc32(repr(forms).encode()), set(forms)


# -- plain values ----------------------------------------------------------------------------


def plain_values(state: Any) -> Values:
    """Values that a person may have written in the script: numbers, texts and switches by path,
    also those inside optimizers and schedulers.
    """
    values: Values = {}
    for keys, value in itertools.islice(_visit(state, ()), _VISITS_MAX):
        if isinstance(value, enum.Enum | pathlib.PurePath):
            value = value.name if isinstance(value, enum.Enum) else str(value)
        is_text = type(value) is str and len(value) <= _TEXT_MAX
        if is_text or value is None or type(value) in (bool, int, float):
            values[join_path(keys)] = value
            if len(values) >= _VALUES_MAX:
                break
    return values


def _visit(live: Any, keys: Keys) -> Iterator[tuple[Keys, Any]]:
    yield keys, live
    if len(keys) < _tree.DEPTH_MAX:
        for key, value in _settings_in(live):
            yield from _visit(value, (*keys, key))


def _settings_in(live: Any) -> Iterator[tuple[Any, Any]]:
    """The children of `live` that may be or contain settings."""
    torch, below = _types.torch_if_imported(), _tree.children(live)
    if below is None:
        if _tree.is_object(live) and not (torch and isinstance(live, torch.nn.Module)):
            yield from _of_object(live)
    elif not isinstance(below, dict):
        yield from enumerate(below) if len(below) <= _ITEMS_MAX else ()
    elif "bit_generator" not in below:  # No person writes the state of a generator of numpy.
        tensors = _types.plain_tensor_types()
        for key, value in below.items():
            # The rates of a scheduler are in its optimizer's parameter groups too.
            if type(value) in tensors or key in ("base_lrs", "_last_lr"):
                continue
            if isinstance(key, str | int):
                yield key, value


def _of_object(live: Any) -> Iterator[tuple[Any, Any]]:
    optimizer = live.optimizer if hasattr(live, "tierkeep_params") else live
    if _types.is_optimizer(optimizer):
        for index, group in enumerate(optimizer.param_groups):
            # A scheduler computes `lr` from `initial_lr`, so only `initial_lr` is a setting.
            skipped = {"params", "param_names", "lr" if "initial_lr" in group else ""}
            options = {name: value for name, value in group.items() if name not in skipped}
            yield "param_groups", {index: options}
    elif _data_position.is_loader(live):
        yield _data_position.LENGTH, _data_position.dataset_length(live)
        yield _data_position.REPLICAS, _data_position.replicas(live)
    elif not isinstance(live, Rng | Trained | Base):
        try:
            state = live.state_dict()
        except Exception:  # Saving or restoring this object raises the error.
            return
        if isinstance(state, dict):
            yield from _settings_in(state)


# -- names of parameters ---------------------------------------------------------------------


class _Params:
    """The parameter names of the optimizers in a state, and where the modules, optimizers and
    loose parameters were found.
    """

    def __init__(self) -> None:
        self.names: dict[str, list[str]] = {}
        self._found: list[tuple[Keys, weakref.ref[Any]]] = []
        self._groups: list[tuple[weakref.ref[Any], list[int]]] = []
        self._size = -1

    @classmethod
    def of(cls, state: Any) -> _Params:
        """Finds the parameter names in `state`."""
        params = cls()
        torch = _types.torch_if_imported()
        params._size = len(_tree.children(state) or ())
        if torch is None:
            return params
        kinds = (torch.nn.Module, torch.Tensor, Trained)
        names: dict[int, str] = {}
        loose: list[tuple[Keys, Any]] = []
        optimizers: list[tuple[Keys, Any]] = []
        for keys, live in _tree.leaves(state):
            if not isinstance(live, kinds) and not _types.is_optimizer(live):
                continue
            if isinstance(live, torch.Tensor):
                loose.append((keys, live))
                continue
            params._found.append((keys, weakref.ref(live)))
            if _types.is_optimizer(live):
                optimizers.append((keys, live))
            elif not isinstance(live, Trained):
                of_module = dict(live.named_parameters(remove_duplicate=False))
                for plain, name in _wrappers.plain(of_module).items():
                    names.setdefault(id(of_module[name]), f"{place(keys)}.{plain}")
        if optimizers and len(loose) <= _LOOSE_MAX:
            for keys, live in loose:
                params._found.append((keys, weakref.ref(live)))
                names.setdefault(id(live), place(keys))
        for keys, optimizer in optimizers:
            groups = [group["params"] for group in optimizer.param_groups]
            params._groups.append((weakref.ref(optimizer), [len(group) for group in groups]))
            own = [names.get(id(param)) for group in groups for param in group]
            if None not in own and len(set(own)) == len(own):
                params.names[place(keys)] = [name for name in own if name is not None]
        return params

    def holds(self, state: Any) -> bool:
        """Whether all these objects are where they were, with parameter groups of the
        same sizes.
        """
        return (
            len(_tree.children(state) or ()) == self._size
            and all(_tree.at(state, keys) is found() for keys, found in self._found)
            and all(_sizes(optimizer()) == sizes for optimizer, sizes in self._groups)
        )


def param_names(state: Any) -> dict[str, list[str]]:
    """Maps the path of each optimizer to the names of its parameters. A name is the
    parameter's path in `state`.
    """
    return _Params.of(state).names


def _sizes(optimizer: Any) -> list[int]:
    return [] if optimizer is None else [len(group["params"]) for group in optimizer.param_groups]
