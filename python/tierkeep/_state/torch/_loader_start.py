"""Keeps torchdata's `StatefulDataLoader` from starting before the script iterates over it.

A loader without an iterator creates one when it is asked for its state. That fixes the order of the
rows and forks the workers before the script has called `set_epoch`, and it draws random numbers. So
a restore puts a `_Deferred` in the iterator's place, which knows the state.

# Invariants

- The script's `iter(loader)` creates the iterator that it reads. Nothing of tierkeep is left in the
  loader after that, or after the script's own `load_state_dict`.
- An iterator that begins an epoch draws random numbers as it does without tierkeep. One that
  continues an epoch draws none, because the job that saved the position has drawn them.
- Samplers and datasets in this process have their saved state when the restore returns.
- The script only ever sees states that torchdata can load.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from tierkeep._base import _advice
from tierkeep._base._notes import add_note
from tierkeep._base.settings._versions import module_if_has, require_names
from tierkeep._state import _encoded, _tree, _types
from tierkeep._state._rng import Rng, imported_states, is_generator
from tierkeep._state.torch._data_position import UNSTARTED, sampler_of
from tierkeep.errors import InvalidError

State = dict[str, Any]

_PACKAGE = "torchdata.stateful_dataloader"
#: So many items of a list or a dict are searched for loaders. It may hold millions of rows.
_ITEMS_MAX = 1000


def defer(state: Any, on_continue: Callable[[], None] | None = None) -> None:
    """Defers the start of each loader in `state` that has no iterator. Call it before the state is
    read, and after each `load_state_dict`. A loader that continues an epoch calls `on_continue`.
    """
    leaves = _leaves(state)
    for loader in _loaders(leaves, set()):
        if loader._iterator is None:
            require_names("torchdata", loader, "next_iter_state", "_initial_iter_for_state_dict")
            loader._iterator = _Deferred(loader, _take_position(loader))
            loader._initial_iter_for_state_dict = True
        if isinstance(loader._iterator, _Deferred):
            loader._iterator.generators.update(filter(is_generator, leaves))
            loader._iterator.on_continue = on_continue or loader._iterator.on_continue


def start_persistent_workers(loader: Any) -> None:
    """After `defer`, for a position at the end of an epoch. The script's `iter(loader)` then only
    resets the workers, as it does in an uninterrupted job.
    """
    if loader.persistent_workers and isinstance(loader._iterator, _Deferred):
        loader._iterator = loader._iterator.start()


@contextlib.contextmanager
def skipping_unstarted(state: Any) -> Iterator[None]:
    """For walks that save nothing: a loader without a position has an empty state in this block.
    So a new run starts no workers, and runs no code of a sampler, before the script does.
    """
    deferred = []
    for leaf in filter(_is_loader, _leaves(state)):
        # A subclass may read the state that it inherits.
        inherits = type(leaf).state_dict is sys.modules[_PACKAGE].StatefulDataLoader.state_dict
        if inherits and isinstance(leaf._iterator, _Deferred):
            deferred.append(leaf._iterator)
    for one in deferred:
        one.is_skipped = True
    try:
        yield
    finally:
        for one in deferred:
            one.is_skipped = False


class _Deferred:
    """Stands for the iterator of `loader`. `position` is None before the loader's first epoch."""

    def __init__(self, loader: Any, position: State | None) -> None:
        self._loader = loader
        self._position = position
        self._initial: State | None = None
        #: The script's own generators that the restore has set.
        self.generators: set[Any] = set()
        self.is_skipped = False
        self.on_continue: Callable[[], None] | None = None
        # The loader starts after the restore, when the way in is no longer known.
        remedy = _advice.offer_exclusion("name the loader in {}", None, otherwise="start a new run")
        self._advice = f"If the dataset or the sampler has changed, {remedy}"

    def state_dict(self) -> State:
        if self._position is not None:
            return dict(self._position)
        if self.is_skipped:
            return {}
        if self._initial is None:
            self._initial = _initial_state(self._loader)
        parts = {}
        for name, part in _stateful_parts(self._loader).items():
            with contextlib.suppress(AttributeError):  # Only its `__iter__` creates its state.
                parts[name] = part.state_dict()
        return {**self._initial, UNSTARTED: parts}

    @property
    def _finished(self) -> bool:
        """The loader's `__iter__` reads this first, and then returns the iterator that it has."""
        loader = self._loader
        try:
            loader._iterator = self.start()
        except BaseException:
            loader._initial_iter_for_state_dict = True  # Another try must not lose the position.
            raise
        return bool(loader._iterator._finished)

    def start(self) -> Any:
        loader = self._loader
        if self._position is None:
            return loader._get_iterator()
        if not self._position["_iterator_finished"]:
            return self._continue_epoch(self._position)
        if not loader.persistent_workers:
            return loader._get_iterator()
        # These workers keep their seeds and states. The loader resets them for the next epoch.
        with _keeping_samplers(loader):
            return _iterator_at(loader, self._position)

    def _continue_epoch(self, position: State) -> Any:
        loader = self._loader
        if self.on_continue is not None:
            self.on_continue()
        # The position includes the state of the sampler's generator.
        of_seeds = {loader.generator} - {None, getattr(sampler_of(loader), "generator", None)}
        try:
            with _keeping_numbers(self.generators | of_seeds):
                return _iterator_at(loader, position)
        except StopIteration as error:  # A loop could take this for the end of the epoch.
            raise InvalidError(
                f"the data loader has fewer rows than it had read at the save. {self._advice}"
            ) from error
        except Exception as error:
            add_note(
                error, f"(while moving the data loader to its restored position. {self._advice})"
            )
            raise


# -- positions -------------------------------------------------------------------------------


def _take_position(loader: Any) -> State | None:
    """Takes the state that `load_state_dict` has left for the next iterator, and loads the parts
    of it that the script can see.
    """
    position: State | None = loader.next_iter_state
    loader.next_iter_state = None
    if position is None:
        return None
    if UNSTARTED in position:
        _load_parts(loader, position[UNSTARTED])
        return None
    if ("_snapshot" if loader.num_workers else "_num_yielded") not in position:
        raise InvalidError(f"not the position of a loader with num_workers={loader.num_workers}")
    if position["_iterator_finished"]:
        _finish_epoch(loader, position)
    else:
        _load_parts(loader, _saved_parts(position))
    return position


def _finish_epoch(loader: Any, position: State) -> None:
    """Loads the end of an epoch now. Later, it would undo the `set_epoch` for the next one."""
    is_stream = isinstance(loader.dataset, sys.modules["torch"].utils.data.IterableDataset)
    if is_stream and loader.num_workers:
        return  # Only the workers have a state.
    with _keeping_numbers(()):
        iterator = _iterator_at(loader, position)
    if loader.num_workers:
        iterator._shutdown_workers()
    sampler = sampler_of(loader)
    if _types.is_a(sampler, f"{_PACKAGE}.sampler", "StatefulDistributedSampler"):
        sampler.next_yielded = None  # Or it would skip all rows of the next epoch.


def _iterator_at(loader: Any, position: State) -> Any:
    loader.next_iter_state = position
    try:
        return loader._get_iterator()
    finally:
        loader.next_iter_state = None


def _initial_state(loader: Any) -> State:
    """The state of a temporary iterator, which reads no rows."""
    with _keeping_samplers(loader):
        if loader.num_workers:
            module = sys.modules[f"{_PACKAGE}.stateful_dataloader"]
            bases = (module._StatefulMultiProcessingDataLoaderIter,)
            without_prefetch = type("Idle", bases, {"_try_put_index": lambda _: None})
            iterator = without_prefetch(loader, None)
            state = iterator.state_dict()
            iterator._shutdown_workers()
        else:
            state = loader._get_iterator().state_dict()
    return dict(state)


def _stateful_parts(loader: Any) -> dict[str, Any]:
    """The objects in this process whose states the loader saves. Checkpoints have these names."""
    sampler = sampler_of(loader)
    parts = {"index_sampler": loader._index_sampler}
    if sampler is not loader._index_sampler:
        parts["sampler"] = sampler
    if isinstance(sampler, sys.modules[f"{_PACKAGE}.sampler"].RandomSampler):
        parts["generator"] = _encoded.accessors(sampler.generator)
    if not loader.num_workers:
        parts["dataset"] = loader.dataset
    return {name: part for name, part in parts.items() if _tree.is_object(part)}


def _saved_parts(position: State) -> State:
    main = position["_snapshot"]["_main_snapshot"] if "_snapshot" in position else position
    of_batches = main["_sampler_iter_state"]
    return {
        "index_sampler": main["_index_sampler_state"],
        "sampler": of_batches.get("sampler_state") if isinstance(of_batches, dict) else None,
        "dataset": position.get("dataset_state"),
    }


def _load_parts(loader: Any, states: State) -> None:
    for name, part in _stateful_parts(loader).items():
        if states.get(name) is not None:
            part.load_state_dict(copy.copy(states[name]))


# -- undoing what a new iterator does ----------------------------------------------------------


@contextlib.contextmanager
def _keeping_numbers(generators: Iterable[Any]) -> Iterator[None]:
    """Undoes the block's draws from `generators` and from the global generators."""
    numbers = imported_states()
    states = [(one, one.state_dict()) for one in filter(None, map(_encoded.accessors, generators))]
    try:
        yield
    finally:
        Rng().load_state_dict(numbers)
        for one, state in states:
            one.load_state_dict(state)


@contextlib.contextmanager
def _keeping_samplers(loader: Any) -> Iterator[None]:
    """Undoes the block's assignments to the loader's samplers, and its draws."""
    members = [getattr(one, "__dict__", {}) for one in (loader.batch_sampler, sampler_of(loader))]
    copies = [dict(one) for one in members]
    values = [loader.generator, *(value for one in members for value in one.values())]
    try:
        with _keeping_numbers(filter(is_generator, values)):
            yield
    finally:
        for live, before in zip(members, copies, strict=True):
            live.update(before)


# -- finding loaders -------------------------------------------------------------------------


def _leaves(state: Any) -> list[Any]:
    if module_if_has(_PACKAGE, "StatefulDataLoader") is None:
        return []
    return [leaf for _, leaf in _tree.leaves(state, tensors=False)]


def _is_loader(value: Any) -> bool:
    """`isinstance` would also accept Accelerate's wrappers. A subclass that never calls the
    constructor of torchdata has iterators of its own.
    """
    is_subclass = issubclass(type(value), sys.modules[_PACKAGE].StatefulDataLoader)
    return is_subclass and "_iterator" in vars(value)


def _loaders(values: Iterable[Any], seen: set[int]) -> Iterator[Any]:
    """The loaders among `values`, and in the attributes of the script's objects with a state."""
    for value in values:
        if id(value) in seen:
            continue
        seen.add(id(value))
        if _is_loader(value):
            yield value
        elif _may_hold_loaders(type(value)):
            for member in list(getattr(value, "__dict__", {}).values()):
                yield from _loaders(itertools.islice(_items(member), _ITEMS_MAX), seen)


def _may_hold_loaders(kind: type) -> bool:
    torch = sys.modules["torch"]
    if issubclass(kind, (torch.nn.Module, torch.optim.Optimizer)):
        return False
    return hasattr(kind, "state_dict") and not kind.__module__.startswith("tierkeep.")


def _items(member: Any) -> Iterable[Any]:
    if isinstance(member, dict):
        return member.values()
    return member if isinstance(member, list | tuple) else [member]
