"""Warns at the first save if the script trains with an object that its state lacks.

The check prefers silence to a false alarm: `tierkeep rehearse` is the proof.

# Invariants

- It warns once, and calls no `state_dict`, which may be a collective.
- It reads no tensor on a device, and keeps no object of the script alive.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import random
import re
import sys
import weakref
from collections.abc import Iterable
from typing import Any

from tierkeep._base.settings._versions import module_if_has
from tierkeep._run.checks.base import Check, Facts, Saved
from tierkeep._state import _encoded, _tree, _types, _variables
from tierkeep._state._rng import Rng, gpus_in_use, plain
from tierkeep._state._variables import attributes, kind_of
from tierkeep._state.torch import _data_position

logger = logging.getLogger("tierkeep")

_RANDOM = "random number generator"
#: Keys that show that the state has a copy of an object's state, with the kind of that object.
_COPIES = {
    "param_groups": "optimizer",
    "exp_avg": "optimizer",
    "opt_state": "optimizer",
    "last_epoch": "scheduler",
    "_growth_tracker": "gradient scaler",
    "_iterator_finished": "data loader",
    "bit_generator": _RANDOM,
}
_RANDOM_NAME = re.compile(r"rng|random|get_?state", re.IGNORECASE)
#: The lengths of the states of Python's, NumPy's and PyTorch's generators.
_RANDOM_SHAPES = ((625,), (624,), (5056,))
_SEEDS_MAX = 1000
_KEYS_MAX = 256
_VALUES_MAX = 2000

#: A script may divide its state among several runs, or save only its best weights to a second one.
_checks: weakref.WeakSet[MissingState] = weakref.WeakSet()


class MissingState(Check):
    """Only the first rank warns. The others note the state, for the checks of other Checkpointers
    in their process.
    """

    def __init__(self, facts: Facts) -> None:
        super().__init__(facts)
        self._is_due = facts.policy.check_state
        self._first_step = 0
        #: Set if an optimizer or a scheduler had not stepped: the step of the next check.
        self._again_at: int | None = None
        #: The positions of generators, optimizers and loaders before training, by `_identity`.
        self._globals: dict[str, tuple[Any, Any]] = {}
        self._positions: dict[tuple[str, int], Any] = {}
        self.contents: _Contents | None = None
        _checks.add(self)

    def opened(self) -> None:
        self.training(0, None, is_strict=False)  # A script may train without a restore.

    def training(self, step: int, state: Any, *, is_strict: bool) -> None:
        if not self._is_due or self.facts.is_packed:
            return
        found = _variables.training_objects()
        self._positions = {_identity(n, kind, v): _position(kind, v) for n, kind, v in found}
        for name, kind, value in found:  # A new object may get the id of one that was freed.
            with contextlib.suppress(TypeError):  # Generators have no weak references.
                weakref.finalize(value, self._positions.pop, _identity(name, kind, value), None)
        self._first_step, self._again_at = step, None
        self.contents = None if state is None else _Contents(state)
        # Otherwise the script has yet to create its model, which draws random numbers too.
        if state is not None or any(kind == "optimizer" for _, kind, _ in found):
            self._globals = _global_generators()

    def saved(self, save: Saved) -> None:
        if not self._is_due or self.facts.is_packed or not self.facts.session.is_first:
            return
        if save.step <= self._first_step or save.step < (self._again_at or 0):
            return
        self._is_due, framework = False, self.facts.framework
        if missing := self._missing(save.step, save.state):
            self._is_due = False
            fix = "Add {} to the state" if framework is None else framework.fix
            logger.warning(
                "the state of step %d lacks %s, so a resumed run will differ from this one. %s. "
                "`tierkeep rehearse` tests a resume, and %s turns this warning off",
                save.step,
                " and ".join(missing),
                fix.format(", ".join(missing.values())),
                "check_state=False" if framework is None else "TIERKEEP_CHECK_STATE=0",
            )

    def closing(self) -> None:
        _checks.discard(self)

    def _missing(self, step: int, state: Any) -> dict[str, str]:
        """Maps the description of each missing object to what the script has to add."""
        framework = self.facts.framework
        if (of_framework := [] if framework is None else framework.saves()) is None:
            return {}
        before, own = self.contents, _Contents(state)
        beside = [one() if type(one) is weakref.ref else one for one in self.facts.beside]
        own.add([*beside, *of_framework])
        self.contents = own
        if before is not None and before.modules != own.modules:
            self._globals = {}  # A new model has drawn its weights.
        states = [check.contents for check in _checks if check.contents is not None]
        found = _variables.training_objects()
        missing, is_first = {}, self._again_at is None
        for name, kind, value in found:
            key, may_step_later = _key(name), kind in ("optimizer", "scheduler")
            if not (is_first or may_step_later) or any(one.has(key, kind, value) for one in states):
                continue
            if self._is_used(name, kind, value, own):
                entry = f'"{key}": {name}' if framework is None else name
                missing[f"the {kind} `{name}` ({type(value).__name__})"] = entry
                own.add(value)  # Its parts need no entry of their own.
            elif may_step_later and not _is_plain_sgd(value):
                # Gradients may accumulate, a scaler skip steps, or a scheduler step once an epoch.
                self._is_due, self._again_at = True, 2 * step - self._first_step
        if framework is not None:  # It saves all trained parameters, and the global generators.
            return missing
        if is_first and not any(saved.has_global_generators for saved in states):
            now, seeds = _global_generators(), _worker_seeds(found, step - self._first_step)
            used = [key for key, old in self._globals.items() if _has_drawn(old, now[key], seeds)]
            if used:
                missing[f"the random state of {', '.join(used)}"] = '"rng": tierkeep.Rng()'
        return missing

    def _is_used(self, name: str, kind: str, value: Any, saved: _Contents) -> bool:
        now = _position(kind, value)
        has_moved = bool(self._positions.get(_identity(name, kind, value), now) != now)
        if self.facts.framework is not None and self.facts.framework.is_trainer:
            # The trainer of an earlier stage still has its optimizer for the same model.
            return has_moved and kind in ("optimizer", "scheduler")
        if kind == "optimizer":
            return has_moved or (bool(now) and saved.is_trained_by(value))
        if kind == "scheduler":  # One that steps once in an epoch has not moved yet.
            return has_moved or saved.is_trained_by(value.optimizer)
        if kind == "gradient scaler":
            return attributes(value).get("_scale") is not None
        if _data_position.is_loader(value):  # A validation loader is at its end.
            return _data_position.is_iterating(value)
        return has_moved


def unsaved(state: Any) -> list[tuple[str, str, bool]]:
    """(name, kind, whether the state has another of that kind) for the script's objects that are
    not in `state`, whether or not training has used them.
    """
    saved = _Contents(state)
    found = [one for one in _variables.training_objects() if not _is_plain_sgd(one[2])]
    lacks = {name: kind for name, kind, value in found if not saved.has(_key(name), kind, value)}
    kinds = {kind for name, kind, _ in found if name not in lacks}
    return [(name, kind, kind in kinds) for name, kind in lacks.items()]


def _key(name: str) -> str:
    """The key that the state would have for the variable `name`."""
    return re.sub(r"\W+", "_", name.rpartition(".")[2]).strip("_")


def _is_plain_sgd(value: Any) -> bool:
    """SGD without momentum never gets a state."""
    is_sgd = type(value) is getattr(sys.modules.get("torch.optim"), "SGD", None)
    return is_sgd and not any(group["momentum"] for group in value.param_groups)


class _Contents:
    """What a state contains, or may contain through the `state_dict` of one of its objects."""

    def __init__(self, state: Any) -> None:
        self._ids: set[int] = set()
        #: Kinds of which the state has a copy, and names that it uses.
        self._copies: set[str] = set()
        self._names: set[str] = set()
        self.modules: list[weakref.ref[Any]] = []
        self._addresses: set[int] = set()
        self.has_global_generators = False
        self.add(state)

    def add(self, state: Any) -> None:
        pending = [state]
        for value in itertools.islice(pending, _VALUES_MAX):
            self._note(value)
            if (below := _tree.children(value)) is not None:
                for key, child in itertools.islice(_tree.items(below), _KEYS_MAX):
                    if isinstance(key, str):
                        self._note_key(key, child)
                    if type(child) not in _tree.SCALARS:
                        pending.append(child)
        objects = [("", live) for _, live in _tree.leaves(state, tensors=False)]
        self._ids.update(id(live) for _, live in objects)
        for _, part in _variables.reachable(objects, _may_save_attributes):
            self._note(part)

    def _note_key(self, key: str, value: Any) -> None:
        if key in _COPIES:
            self._copies.add(_COPIES[key])
        if kind_of(value) in (None, "tensor"):
            self._names.add(key)
            if _RANDOM_NAME.search(key) and type(value) in (dict, list, tuple, bytes):
                self._note_random_copy()

    def _note_random_copy(self) -> None:
        self._copies.add(_RANDOM)
        self.has_global_generators = True

    def _note(self, value: Any) -> None:
        self._ids.add(id(value))
        torch, kind = _types.torch_if_imported(), kind_of(value)
        if type(value) is Rng or (torch and value is torch.default_generator):
            self.has_global_generators = True
        elif type(value) is tuple and (len(value),) in _RANDOM_SHAPES:
            self._note_random_copy()
        elif kind == "tensor" or type(value).__name__ == "ndarray":
            if "uint" in str(value.dtype) and tuple(value.shape) in _RANDOM_SHAPES:
                self._note_random_copy()
            elif type(value) in _types.plain_tensor_types() and value.layout == torch.strided:
                self._addresses.add(value.data_ptr())
        elif kind == "scheduler":  # It saves the schedulers in its attributes.
            members = attributes(value)
            for part in (*members.get("_schedulers", ()), *members.values()):
                if kind_of(part) == kind and id(part) not in self._ids:
                    self._note(part)
        elif kind == "module" and hasattr(type(value), "named_parameters"):
            self.modules.append(weakref.ref(value))
        elif kind == "object":  # Its `state_dict` may read global variables.
            code = getattr(type(value).state_dict, "__code__", None)
            names = (*code.co_names, *code.co_freevars) if code else ()
            self._names.update(() if _variables.is_ours(value) else names)
            self.has_global_generators |= isinstance(value, Rng)
            self.has_global_generators |= any(map(_RANDOM_NAME.search, names))

    def has(self, name: str, kind: str, value: Any) -> bool:
        # A copy of a loader of the script's own class has no known keys.
        is_copied = kind == "data loader" and any(
            re.search("loader|data|sampler|pos", key) for key in self._names if "." not in key
        )
        if is_copied and not _data_position.is_loader(value):
            return True
        return id(value) in self._ids or kind in self._copies or name in self._names

    def is_trained_by(self, optimizer: Any) -> bool:
        """Whether the state has parameters of `optimizer`."""
        groups = attributes(optimizer).get("param_groups", ())
        first = [param for group in groups for param in group["params"][:1]]
        plain = (param for param in first if type(param) in _types.plain_tensor_types())
        if id(optimizer) in self._ids or any(p.data_ptr() in self._addresses for p in plain):
            return True
        ids, modules = set(map(id, first)), (module() for module in self.modules)
        return any(id(p) in ids for one in modules if one is not None for p in one.parameters())


def _may_save_attributes(value: Any) -> bool:
    """A scheduler refers to its optimizer, but does not save it. Nor does an ordinary module."""
    kind = kind_of(value)
    if kind == "module":
        methods = (getattr(type(value), name, None) for name in ("state_dict", "get_extra_state"))
        return any(not getattr(method, "__module__", "").startswith("torch.") for method in methods)
    return kind not in ("scheduler", "tensor")


def _identity(name: str, kind: str, value: Any) -> tuple[str, int]:
    """A loop over optimizers gives them a second name. A new generator may get an old one's id."""
    return name if kind == _RANDOM else kind, id(value)


def _position(kind: str, value: Any) -> Any:
    """A small value that changes when training uses the object."""
    members = attributes(value)
    if kind == _RANDOM and (accessors := _encoded.accessors(value)):
        return plain(accessors.state_dict())
    if kind == "optimizer" and "opt_state" in members:  # Flax replaces the array at each step.
        return [id(leaf) for leaf in sys.modules["jax"].tree.leaves(value)[-8:]]
    if kind == "optimizer":  # SGD without momentum has no state.
        states = itertools.islice(members.get("state", {}).values(), _KEYS_MAX)
        return any(v is not None for one in states if type(one) is dict for v in one.values())
    if kind == "scheduler" or (kind == "data loader" and hasattr(type(value), "state_dict")):
        return [member for member in members.values() if type(member) is int]
    return None


def _global_generators() -> dict[str, tuple[Any, Any]]:
    """Maps the name of each process-wide generator to its seed, if that is known, and its state."""
    found: dict[str, tuple[Any, Any]] = {"Python's random": (None, random.getstate())}
    if numpy := module_if_has("numpy.random", "get_state"):
        found["numpy.random"] = None, plain(numpy.get_state(legacy=False))
    if torch := _types.torch_if_imported():
        found["torch"] = torch.initial_seed(), plain(torch.get_rng_state())
        for kind, gpus in gpus_in_use(torch).items():
            for index, one in enumerate(gpus.default_generators):
                found[f"{kind}:{index}"] = one.initial_seed(), plain(one.get_state())
    return found


def _worker_seeds(found: Iterable[tuple[str, str, Any]], steps: int) -> int:
    """How many numbers loaders may have drawn from torch without an effect on training: in each
    epoch, each one draws a seed for its workers. A shuffling one also draws a seed that matters.
    """
    data = module_if_has("torch.utils.data", "DataLoader")
    loaders = [value for _, _, value in found if data and isinstance(value, data.DataLoader)]
    samplers = [one.sampler if one.batch_sampler is None else one.batch_sampler for one in loaders]
    if any(getattr(getattr(one, "sampler", one), "generator", 0) is None for one in samplers):
        return 1
    with contextlib.suppress(Exception):  # There is no loader, or one has no length.
        return min(len(loaders) * (1 + steps // max(map(len, samplers))), _SEEDS_MAX)
    return max(len(loaders), 1)


def _has_drawn(before: tuple[Any, Any], now: tuple[Any, Any], seeds: int) -> bool:
    if before == now or before[0] != now[0]:  # A script that seeds each step needs no state.
        return False
    if before[0] is None or (len(before[1]),) not in _RANDOM_SHAPES:  # Not torch's on the CPU.
        return True
    torch = sys.modules["torch"]
    generator = torch.Generator()
    generator.set_state(torch.frombuffer(bytearray(before[1]), dtype=torch.uint8))
    for _ in range(seeds):
        torch.empty((), dtype=torch.int64, device="cpu").random_(generator=generator)
        if plain(generator.get_state()) == now[1]:
            return False
    return True
