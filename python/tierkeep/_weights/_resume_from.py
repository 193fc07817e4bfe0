"""`resume_from`: restores a whole training state from the checkpoint of another tool.

The other tool's library reads the checkpoint. This module arranges its content as tierkeep would
have saved the live state, so the plan of an ordinary restore checks it and fills the state.
"""

from __future__ import annotations

import array
import collections
import glob
import logging
import os
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from tierkeep._base import _advice
from tierkeep._base._advice import some
from tierkeep._base._notes import add_note
from tierkeep._restore import _rename
from tierkeep._restore._context import Job
from tierkeep._restore._plan import Plan, RestoreOptions
from tierkeep._state import _encoded, _jax, _markers, _nnx, _omegaconf, _tree, _types
from tierkeep._state._gaps import Gap
from tierkeep._state._paths import Keys, place
from tierkeep._state._rng import Rng
from tierkeep._state._types import MISSING
from tierkeep._state.torch import _data_position, _modules, _optimizers, _wrappers
from tierkeep._state.torch._named_optimizer import NamedOptimizer
from tierkeep._state.torch._optimizers import unnamed
from tierkeep._state.torch._trained import Base, Trained, model_of
from tierkeep._tierkeep import Reader, join_path
from tierkeep._weights import _formats, _live, _matching, _sources, _trees
from tierkeep._weights._files import Weights
from tierkeep._weights._init_from import frozen_error
from tierkeep._weights._module_plans import unloaded_frozen
from tierkeep._weights._view import View
from tierkeep.errors import CheckpointNotFoundError, InvalidError, MismatchError

logger = logging.getLogger("tierkeep")

_STEP = re.compile(r"(global_|train_|completed_|current_)?steps?|iter|iteration|iter_num")


def resume(
    source: str,
    step: int | None,
    state: Any,
    options: RestoreOptions,
    agree: Callable[[str], str],
    threads: int | None,
) -> tuple[str, int, Any]:
    """Fills `state`. Returns the path of the checkpoint, its step and the restored state."""
    path = source if os.path.isfile(source) else _sources.newest(source, agree)
    if path is None:
        raise CheckpointNotFoundError(
            f"{source} has no complete checkpoint of tierkeep, torch.save, DCP, Orbax or the "
            "Trainer: check the path"
        )
    weights = _opened(path, options)
    view, numbers = View(weights), Rng().state_dict()
    step = _step(view, weights.tree, path) if step is None else step
    names = os.listdir(source) if path != source else []
    if newer := [
        n for n in names if (_formats.step_in_name(n) or 0) > (_formats.step_in_name(path) or step)
    ]:
        logger.warning("resume_from skips %s in %s: no complete checkpoint", some(newer), source)
    is_run = os.path.isdir(os.path.join(source, "attempts"))
    if is_run and (ours := _latest(source)) > step:
        raise InvalidError(
            f"{source} has step {ours} of tierkeep, which is newer than {path}. To continue from "
            f"step {ours}, use Checkpointer({source!r}). For step {step}, pass resume_from={path!r}"
        )
    arranged = _Arranged(view, state, options)
    tree = arranged.root(weights.tree, step)
    _check_not_flattened(weights.tree, state, options, path)
    plan = Plan(view, options, Job(params=arranged.params))
    plan.name, plan.loads.numbers, plan.is_new = path, numbers, lambda keys: True
    plan.context.copies.state = state
    plan.context.exclude.add(glob.escape(join_path(keys)) for keys in arranged.kept)
    make = plan.context.match(tree, state, (), False)
    try:
        plan.check()
    except MismatchError as error:
        if arranged.unused:
            add_note(error, f"Unused entries of the checkpoint: {some(arranged.unused, 10)}")
        raise
    view.check(plan.context.copies.targets)
    plan.fill(threads)
    state = plan.finish(make)
    plan.report()
    for names, text in (
        (arranged.unused, "resume_from: %s has entries that the state lacks: %s"),
        (arranged.absent, "resume_from: %s lacks these, so they keep the script's values: %s"),
    ):
        if names and options.include.patterns is None:
            logger.warning(text, path, some(names, 10))
    return path, step, state


def _check_not_flattened(saved: Any, state: Any, options: RestoreOptions, path: str) -> None:
    """Such an optimizer would look absent, and `strict=False` would drop its moments."""
    names = (str(name) for _, part in _parts(saved) for name in _rows(part))
    if any(name.startswith("param_groups.") for name in names) and any(
        _types.is_optimizer(unnamed(live))
        and not (options.exclude and options.exclude.covers(keys))
        for keys, live in _tree.leaves(state, tensors=False)
    ):
        raise InvalidError(
            f"{path} was saved with flatten_optimizer_state_dict, which resume_from cannot match. "
            "Load it once with dcp.load, or keep dcp.load with tierkeep.torch.StorageReader"
        )


def _latest(run: str) -> int:
    try:
        return Reader(run, None, {}).choose()[0][0][1].step
    except CheckpointNotFoundError:
        return 0


def _opened(path: str, options: RestoreOptions) -> Weights:
    tool = _formats.tool_of(path)
    if tool in (_formats.DCP, _formats.ORBAX):
        return _trees.of_folder(path, tool, options.allow_pickle)
    weights = _sources.opened(path, options.allow_pickle)
    if weights is None or (tool != _formats.TRAINER and weights.tree is None):
        raise InvalidError(f"{path} is not a training state. For weights only, use init_from")
    if tool != _formats.TRAINER:
        return weights
    tree = {
        "model": {name: _markers.Tensor(name, "torch", False) for name in weights.tensors},
        "step": _sources.read_json(os.path.join(path, "trainer_state.json"))["global_step"],
    }
    files = {name: f"{name}.pt" for name in ("optimizer", "scheduler", "scaler")}
    files["rng"] = "rng_state.pth" if options.world_size == 1 else f"rng_state_{options.rank}.pth"
    for key, name in files.items():
        if os.path.exists(file := os.path.join(path, name)):
            tree[key] = _trees.torch_load(file, options.allow_pickle)
    rest = _trees.of_tree(tree)
    weights.add(rest, rest.tensors)
    weights.tree, weights.is_per_rank = rest.tree, True
    return weights


# -- the saved tree --------------------------------------------------------------------------


def _rows(saved: Any) -> dict[Any, Any]:
    return dict(_tree.items(saved)) if isinstance(saved, dict | list | tuple) else {}


def _is_optimizer(saved: Any) -> bool:
    return isinstance(saved, dict) and "param_groups" in saved


def _parts(saved: Any, keys: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    """The values near the top of a saved tree, where scripts and trainers put their objects."""
    yield keys, saved
    if len(keys) < 3 and not _is_optimizer(saved):
        for key, value in _rows(saved).items():
            yield from _parts(value, (*keys, key))


def _value(view: View, saved: Any) -> Any:
    """A small saved value, with its tensors read."""
    if isinstance(saved, _markers.Tensor):
        return view.tensor(saved.name, saved.lib)
    if isinstance(saved, dict):
        return {key: _value(view, value) for key, value in saved.items()}
    return [_value(view, one) for one in saved] if isinstance(saved, list | tuple) else saved


def _count(view: View, saved: Any) -> int | None:
    if isinstance(saved, dict) and list(saved) == ["value"]:  # A variable of NNX.
        saved = saved["value"]
    if isinstance(saved, _markers.Tensor) and view.tensors[saved.name][1] in ((), (1,)):
        saved = _value(view, saved)
    saved = saved.item() if hasattr(saved, "item") else saved
    return int(saved) if type(saved) in (int, float) and saved >= 0 and saved % 1 == 0 else None


def _step(view: View, tree: Any, path: str) -> int:
    """The step that the checkpoint's content and its name agree on."""
    parts = dict(_parts(tree))
    found = {
        keys: count
        for keys, saved in parts.items()
        # A nested "steps" is usually the total in a configuration.
        if keys and _STEP.fullmatch(str(keys[-1])) and (len(keys) == 1 or keys[-1] != "steps")
        if (count := _count(view, saved)) is not None
    }
    depth = min(map(len, found), default=0)
    steps = {place(keys): count for keys, count in found.items() if len(keys) == depth}
    if (named := _formats.step_in_name(path)) is not None:
        steps["its name"] = named
    updates = {
        count
        for saved in filter(_is_optimizer, parts.values())
        for moments in list(_rows(saved.get("state")).values())[:1]
        if (count := _count(view, _rows(moments).get("step"))) is not None
    }
    if len(set(steps.values())) != 1:
        facts = [f"{where}: {step}" for where, step in steps.items()]
        facts += [f"updates of the optimizer: {count}" for count in updates]
        raise InvalidError(
            f"the step of {path} is not clear ({', '.join(facts) or 'it records none'}). Pass "
            "resume_step= with the number of completed steps"
        )
    [step] = set(steps.values())
    if updates == {step + 1}:
        logger.warning(
            "%s records step %d, but its optimizer has made %d updates. tierkeep counts completed "
            "steps: to avoid repeating one, pass resume_step=%d",
            *(path, step, step + 1, step + 1),
        )
    return step


# -- arranging it like the state -------------------------------------------------------------


class _Arranged:
    """Builds the stored tree for a live state."""

    def __init__(self, view: View, state: Any, options: RestoreOptions) -> None:
        self._view, self._state, self._options = view, state, options
        #: The names of the parameters of each optimizer that was saved by name.
        self.params: dict[str, list[str]] = {}
        #: The paths that keep their live value.
        self.kept: list[Keys] = []
        #: For warnings: what only the checkpoint has, and what only the state has.
        self.unused: list[str] = []
        self.absent: list[str] = []

    def root(self, tree: Any, step: int) -> Any:
        """Finds each entry of the state in `tree`: by `rename`, by its key, or by its content."""
        parts, state, rename = dict(_parts(tree)), self._state, self._options.rename
        entries: dict[Keys, Any] = {(): state}
        if _tree.children(state) is not None and not _tree.is_node(state):
            entries = {(key,): live for key, live in _tree.items(_tree.children(state))}
        paths = {join_path(keys): keys for keys in parts if keys}
        moves = dict(rename) if isinstance(rename, Mapping) else {}
        if callable(rename):
            moves = {path: rename(path) for path, keys in paths.items() if len(keys) == 1}
        homes = {new: paths[old] for old, new in moves.items() if old in paths and old != new}
        chosen = {at: homes[join_path(at)] for at in entries if join_path(at) in homes}
        for at, live in entries.items():
            # A script may save the name of its architecture as "model".
            is_name = isinstance(parts.get(at), str) and _tree.is_object(live)
            if at and at in parts and at not in (*chosen, *chosen.values()) and not is_name:
                chosen[at] = at
        taken = list(chosen.values())
        for at, live in entries.items():
            if at not in chosen and not self._is_left_out(at):
                free = {k: v for k, v in parts.items() if not any(k[: len(t)] == t for t in taken)}
                if (home := self._search(free, at, live)) is not None:
                    if rivals := [place(other) for other in chosen if chosen[other] == home]:
                        how = f"rename={{{place(home)!r}: {rivals[0]!r}}}"
                        raise _matching.ambiguous(place(home), [*rivals, place(at)], how)
                    chosen[at] = home
        self._note_unused(tree, (), list(chosen.values()))
        saved: dict[Keys, Any] = {("step",): step, ("global_step",): step}
        saved |= {at: parts[home] for at, home in chosen.items()}
        rows = {at: self._like(saved.get(at, MISSING), live, at) for at, live in entries.items()}
        if () in rows:
            return rows[()] if chosen else self._like(tree, state, ())
        if not chosen:
            what = (
                f"no entry of the state is among those of the checkpoint: {some(self.unused, 10)}"
            )
            raise MismatchError(what + _advice.offer(". Map them with {}", "rename=..."), [what])
        return _container(state, {at[0]: row for at, row in rows.items()})

    def _is_left_out(self, keys: Keys) -> bool:
        return self._options.exclude is not None and self._options.exclude.covers(keys)

    def _search(self, parts: dict[Keys, Any], at: Keys, live: Any) -> Keys | None:
        found = [keys for keys in parts if at and type(at[0]) is str and keys[-1:] == at]
        if type(live) not in _tree.SCALARS and not _tree.is_tensor(live):
            fits = self._test_for(live)
            fitting = [keys for keys, saved in parts.items() if fits(saved)]
            found = [keys for keys in found if keys in fitting] or fitting
        else:
            found = [keys for keys in found if len(keys) <= 2]
        if len(found) > 1:
            how = _matching.suggested_rename([place(one) for one in found if one], join_path(at))
            raise _matching.ambiguous(join_path(at), list(map(place, found)), how)
        return found[0] if found else None

    def _test_for(self, live: Any) -> Callable[[Any], bool]:
        """A test for whether a saved value looks like the state of `live`."""
        if _types.is_optimizer(live) or isinstance(live, NamedOptimizer):
            return _is_optimizer
        if isinstance(live, Rng):
            return lambda saved: self._is_generator(saved) or "python" in _rows(saved)
        now = live.state_dict() if _tree.is_object(live) else _tree.children(live)
        ours = _wrappers.plain(map(str, _rows(now))).keys()

        def fits(saved: Any) -> bool:
            theirs = _wrappers.plain(map(str, _rows(saved))).keys()
            if _live.is_module(live):
                is_converted = (
                    saved is _rows(self._file.tree).get("model") and self._file.is_published
                )
                known = {*theirs} | _matching.endings(theirs)
                return bool(ours) and (is_converted or 2 * len(ours & known) > len(ours))
            return 2 * len(ours & theirs) > len(ours | theirs)

        return fits

    @property
    def _file(self) -> Weights:
        assert isinstance(self._view.base, Weights)
        return self._view.base

    def _note_unused(self, saved: Any, keys: Keys, used: list[Keys]) -> None:
        if keys in used:
            return
        if not keys or any(home[: len(keys)] == keys for home in used):
            for key, value in _rows(saved).items():
                self._note_unused(value, (*keys, key), used)
        elif (_rows(saved) or isinstance(saved, _markers.Tensor)) and not _STEP.fullmatch(
            str(keys[-1])
        ):
            self.unused.append(place(keys))

    def _like(self, saved: Any, live: Any, keys: Keys) -> Any:
        """The stored form of `saved`, with the containers and the keys of `live`. DCP and Orbax
        turn keys into strings and named tuples into dicts, and drop empty containers.
        """
        if isinstance(live, Rng):
            return self._generators(saved, live, keys)
        if isinstance(live, Base):
            return _markers.Object(_mapping(live.state_dict()))
        if saved is MISSING:
            return self._lacking(live, keys)
        if _live.is_module(live) and isinstance(saved, dict):
            return self._module(saved, live, keys)
        if _is_optimizer(saved) and (_types.is_optimizer(live) or isinstance(live, NamedOptimizer)):
            return self._optimizer(saved, live, keys)
        if _tree.is_object(live):
            if _data_position.is_loader(live) and self._options.world_size != 1:
                logger.warning("resume_from: all ranks get the one saved state of %s", place(keys))
            return _markers.Object(self._like(saved, live.state_dict(), keys))
        if live is not MISSING and (accessors := _encoded.accessors(live)) is not None:
            fields = {"type_name": "", "state": self._like(saved, accessors.state_dict(), keys)}
            return _markers.NamedTuple("tierkeep:State", fields)
        live = _omegaconf.plain(live)
        below = _tree.children(live)
        if _nnx.is_variable(live) and not isinstance(saved, dict):
            saved = dict.fromkeys(_rows(below), saved)
        if _jax.is_array(live) and not live.shape and type(saved) in (int, float):
            return self._stored(_types.library("numpy").asarray(saved, live.dtype), keys)
        if not isinstance(saved, dict | list | tuple):
            is_dropped = saved is None and below is not None and not _tree.leaves(live)
            if not is_dropped or (type(live) in (dict, list) and below):
                return saved
        now = _rows(below)
        names = {str(key): key for key in now}
        rows = {names.get(str(key), key): value for key, value in _rows(saved).items()}
        absent = {key: value for key, value in now.items() if key not in rows}
        absent.pop(_data_position.UNSTARTED, None)
        is_shorter = rows.keys() == set(range(len(rows))) and _has_values(absent)
        if isinstance(below, dict) or not is_shorter:
            rows |= dict.fromkeys(absent, MISSING)
        rows = {k: self._like(v, now.get(k, MISSING), (*keys, k)) for k, v in rows.items()}
        return _container(saved if below is None else live, rows)

    def _lacking(self, live: Any, keys: Keys) -> Any:
        """The stored form of a value that the checkpoint lacks."""
        if live is None or (_tree.children(live) is not None and not _has_values(live)):
            return None if live is None else self._like({}, live, keys)
        if _encoded.is_code(live) or (_tree.is_object(live) and not live.state_dict()):
            self.kept.append(keys)
            return None
        if len(keys) == 1 and not _tree.leaves(live):
            self.absent.append(place(keys))
        return MISSING

    def _stored(self, value: Any, keys: Keys) -> Any:
        """The stored form of a value in memory."""
        if _tree.is_tensor(value):
            [name] = self._view.add({place(keys): value}, lambda: {place(keys): value}, []).values()
            return _markers.Tensor(name, _live.library(value), False)
        if not isinstance(value, dict | list | tuple):
            return value
        return _container(value, {k: self._stored(v, (*keys, k)) for k, v in _rows(value).items()})

    def _module(self, saved: dict[Any, Any], live: Any, keys: Keys) -> Any:
        module = model_of(live)
        now, prefix = _modules.module_state(module), f"{join_path(keys)}/" if keys else ""
        if (how := self._options.rename) is not None:
            saved = {
                _rename.new_path(f"{prefix}{key}", how).rpartition("/")[2]: value
                for key, value in saved.items()
            }
        names = {key: one.name for key, one in saved.items() if isinstance(one, _markers.Tensor)}
        found = _matching.match(self._view, names, module, now)
        if isinstance(live, Trained) and (differ := unloaded_frozen(self._view, found, live)):
            error = frozen_error([prefix + name for name in differ])
            if self._options.strict:
                raise error
            logger.warning("%s", error)
        # tierkeep stores a tied weight once. Other tools repeat it, or omit its other names.
        first = {id(now[key]): name for key, name in found.names.items()}
        rows = dict(found.unused)
        for key, tensor in now.items():
            name = first.get(id(tensor))
            if key in getattr(live, "frozen", ()):
                continue
            if name is not None:
                own = found.names.get(key, name)
                rows[key] = name if self._view.are_equal(own, name) else own
            elif key in found.optional:
                self.kept.append((*keys, key))
                self.absent += [prefix + key] if found.optional[key] else []
        extra = {
            key: self._like(value, now.get(key, MISSING), (*keys, key))
            for key, value in saved.items()
            if key not in names and (key in now or saved is not self._file.tree)
        }
        tensors = {key: _markers.Tensor(name, "torch", False) for key, name in rows.items()}
        return _markers.Object(_mapping(tensors | extra))

    def _optimizer(self, saved: dict[Any, Any], live: Any, keys: Keys) -> Any:
        optimizer = _optimizers.unnamed(live)
        ids = {str(one): one for group in saved["param_groups"] for one in group["params"]}
        moments = {ids.get(str(key), key): one for key, one in saved.get("state", {}).items()}
        tree = self._like({**saved, "state": moments}, MISSING, keys)
        params = _optimizers.params_by_index(optimizer)
        if self._is_left_out(keys):
            return tree
        if any(isinstance(one, str) for one in ids.values()):
            if live is optimizer:
                self.params[place(keys)] = self._names(list(params.values()), ids, keys)
        elif live is not optimizer:
            # Saved by position, so only the sizes can show that the parameters are others.
            difference = _optimizers.groups_differ(tree, optimizer)
            for index, param in params.items():
                for name in _rows(moments.get(index)).keys() & _optimizers.MOMENTS:
                    entry = self._view.tensors.get(getattr(moments[index][name], "name", ""))
                    if (
                        entry
                        and entry[1] != param.shape
                        and _optimizers.has_known_moments(optimizer)
                    ):
                        difference = difference or f"parameter {index} was saved with another shape"
            if difference:
                what = f"{place(keys)}: {difference}"
                raise MismatchError(f"{what}. Create the optimizer as the old script did", [what])
            tree = _optimizers.by_name(tree, list(live.tierkeep_params())) or tree
        return _markers.Object(tree)

    def _names(self, params: list[Any], saved: Mapping[str, Any], keys: Keys) -> list[str]:
        """The names that `get_state_dict` has given to these parameters."""
        for live in _live.modules(self._state).values():
            named = dict(model_of(live).named_parameters())
            renames = _wrappers.renames(named, saved)
            names = {id(param): renames.get(name, name) for name, param in named.items()}
            found = [names.get(id(param), "") for param in params]
            if all(found) and not saved.keys().isdisjoint(found):
                return found
        what = f"{place(keys)}: no module of the state has its parameters under their saved names"
        raise MismatchError(f"{what}, such as {some(list(saved))}", [what])

    def _is_generator(self, saved: Any) -> bool:
        torch = _types.torch_if_imported()
        entry = self._view.tensors[saved.name] if isinstance(saved, _markers.Tensor) else None
        return bool(torch and entry and entry == ("U8", tuple(torch.get_rng_state().shape)))

    def _generators(self, saved: Any, live: Rng, keys: Keys) -> Any:
        """Reads the Trainer's form, tierkeep's own, and `torch.get_rng_state()`."""
        rows = {"torch": saved} if self._is_generator(saved) else _rows(saved)
        cpu = [one for one in rows.values() if self._is_generator(one)]
        # One rank's numbers must not replace those of all ranks.
        is_own = self._options.world_size == 1 or self._file.is_per_rank
        if not is_own or not (cpu or "python" in rows):
            self.kept.append(keys)
            self.absent.append(place(keys))
            return MISSING
        old = _value(self._view, rows)
        state = {"python": old.get("python", live.state_dict()["python"])}
        if isinstance(state["python"], list):
            version, words, gauss = state["python"]
            packed = array.array("I", words).tobytes()
            state["python"] = {"version": version, "words": packed, "gauss": gauss}
        if "numpy" in old:
            generator = _types.library("numpy").random.RandomState()
            generator.set_state(old["numpy"])
            state["numpy"] = generator.get_state(legacy=False)
        if cpu:
            state["torch"] = _value(self._view, cpu[0])
        if _tree.is_tensor(old.get("cuda")):
            state |= {"cuda": [old["cuda"]], "cuda_device": 0}
        elif old.get("cuda"):
            state |= {"cuda": old["cuda"], "cuda_device": old.get("cuda_device")}
        return _markers.Object(self._stored(state, keys))


def _has_values(live: Any) -> bool:
    below = _tree.children(live)
    return live is not None if below is None else any(map(_has_values, _rows(below).values()))


def _mapping(rows: Mapping[Any, Any], kind: str = "dict") -> _markers.Mapping:
    return _markers.Mapping(kind, [row for row in rows.items() if row[1] is not MISSING], None)


def _container(like: Any, rows: dict[Any, Any]) -> Any:
    """The stored form of a container of the same kind as `like`."""
    if not isinstance(like, dict):  # A gap keeps the live value, and is reported if it has tensors.
        gap = _markers.NamedTuple(_types.name_of(Gap), {})
        rows = {key: gap if value is MISSING else value for key, value in rows.items()}
    if type(like) in _tree.SEQUENCES and rows.keys() == set(range(len(rows))):
        items = [rows[index] for index in range(len(rows))]
        is_deque = type(like) is collections.deque
        return _markers.Deque(like.maxlen, items) if is_deque else type(like)(items)
    fields = _rows(_tree.children(like))
    if isinstance(like, dict) or _tree.is_node(like) or fields.keys() != rows.keys():
        return _mapping(rows, "Counter" if type(like) is collections.Counter else "dict")
    kind = _markers.NamedTuple if isinstance(like, tuple) else _markers.Dataclass
    return kind(_types.name_of(type(like)), {key: rows[key] for key in fields})
