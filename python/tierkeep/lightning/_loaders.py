"""Puts data loaders back to the position from which a resumed job continues.

Most samplers have no state: they draw an epoch's order from a generator. So a checkpoint has the
generators as they were when the loaders were created and when the epoch began, and a resume repeats
both. Then a loader with a state loads it, and a plain `DataLoader` skips the finished batches.
"""

from __future__ import annotations

import logging
import warnings
from collections.abc import Callable
from typing import Any

import torch

from tierkeep._loaders import libraries, skipping
from tierkeep._loaders.generators import Augmentation
from tierkeep.lightning import _compat

logger = logging.getLogger("tierkeep")


class Loaders:
    """The position of the training loaders of a `fit_loop`."""

    def __init__(self, fit_loop: Any) -> None:
        self._loop = fit_loop
        self._data = _compat.TrainingData(fit_loop)
        self._noted: dict[str, Any] = {}
        self._augmentations: list[Augmentation] = []
        #: These three are from a checkpoint, until `put_back`.
        self._saved: dict[str, Any] = {}
        self._states: list[dict[str, Any]] = []
        self._is_own = True
        #: Our entries in `warnings.filters`.
        self._filters: list[Any] = []

    def close(self) -> None:
        """Called at the end of `fit`."""
        filters: Any = warnings.filters
        filters[:] = [one for one in filters if one not in self._filters]

    def state_dict(self) -> dict[str, Any]:
        """What Lightning's own checkpoint lacks."""
        return self._noted | {
            "now": [generator.get_state() for generator in self._generators()],
            "augmentations": [one.state_dict() for one in self._augmentations],
            "lengths": list(map(_skippable_length, self._all())),
            "created_in_epoch": self._data.created_in_epoch,
        }

    def load(self, saved: dict[str, Any], is_own: bool) -> None:
        """Call it after the loop has loaded its state. `is_own`: this rank has saved it."""
        self._saved, self._is_own = saved, is_own
        self._states = self._data.take_pending_states()

    def around_setup_data(self, setup_data: Callable[[], None]) -> None:
        """Lightning calls `setup_data` before each epoch, and it may create the loaders."""
        self._set([torch.default_generator], "created")
        before, numbers = self._data.combined, torch.get_rng_state()
        setup_data()
        if self._data.combined is not before:
            self._noted["created"] = [numbers]
            self._augmentations = list(map(Augmentation, self._all()))

    def around_epoch_start(self, start: Callable[[Any], None], fetcher: Any) -> None:
        """From the second epoch on, `start` creates the iterators."""
        if not self._loop.epoch_loop.batch_progress.current.ready:
            self._noted["begun"] = [generator.get_state() for generator in self._generators()]
        start(fetcher)

    def put_back(self, at_epoch_start: bool) -> None:
        """Lightning would load the states before it gives the samplers the epoch, so a
        DistributedSampler would use the order of the first epoch.
        """
        loop, saved = self._loop, self._saved
        epoch = loop.epoch_progress.current.processed
        for sampler in self._samplers():
            if callable(set_epoch := getattr(sampler, "set_epoch", None)):
                set_epoch(epoch - at_epoch_start)
        if at_epoch_start:
            # The states are from the end of the last epoch, perhaps before a loader was asked for
            # one batch more than it has. Lightning itself begins the next epoch.
            self._load_states([_unfinished(state) for state in self._states])
        self._set(self._generators(), "begun")
        # Earlier releases saved only these generators.
        self._set([getattr(one, "generator", None) for one in self._wrapped()], "orders")
        if not at_epoch_start:
            self._enter_epoch(epoch)
        for one, state in zip(self._augmentations, saved.get("augmentations", ()), strict=False):
            one.load_state_dict(state)
        self._set(self._generators(), "now")
        self._data.created_in_epoch = saved.get("created_in_epoch", epoch)
        self._noted["begun"], self._saved, self._states = saved.get("begun", []), {}, []

    def _enter_epoch(self, epoch: int) -> None:
        loop = self._loop
        if "orders" in self._saved:
            for wrapper in self._wrappers():
                wrapper.reset()
        if epoch > 0 and not ("orders" in self._saved and self._states):
            iter(self._data.fetcher)
        self._load_states(self._states)
        for loader in self._all() if self._states else ():
            if why := libraries.lost_buffer(loader):
                logger.warning("the loader cannot resume exactly: %s", why)
        done = loop.epoch_loop.batch_progress.current.completed
        lengths = self._saved.get("lengths", ())
        for loader, iterator, length in zip(
            self._all(), self._data.iterators, lengths, strict=False
        ):
            if length and length == _skippable_length(loader):
                skipping.skip_batches(iterator, done % length)
                before = list(warnings.filters)
                warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended")
                self._filters += [one for one in warnings.filters if one not in before]
        if getattr(self._data.fetcher, "batches", None):
            logger.warning(
                "the loader has no length, so Lightning had read one batch ahead when this "
                "checkpoint was saved: the resumed training skips that batch"
                if self._states
                else "the loader has neither a length nor a state, so it starts again at its first "
                "row: use torchdata's StatefulDataLoader"
            )

    def _load_states(self, states: list[dict[str, Any]]) -> None:
        if not states:
            return
        for wrapper in self._wrappers():
            wrapper.reset = lambda: None  # Or torchdata's search for the position draws new orders.
        self._data.load_states(states)
        iter(self._data.fetcher)
        for wrapper in self._wrappers():
            vars(wrapper).pop("reset", None)

    def _set(self, generators: list[Any], moment: str) -> None:
        """A rank takes another rank's state only for a generator with the same seed."""
        states = self._saved.get(moment, ())
        for generator, state in zip(filter(None, generators), states, strict=False):
            seed = torch.Generator(generator.device).set_state(state).initial_seed()
            if self._is_own or seed == generator.initial_seed():
                generator.set_state(state)

    def _all(self) -> list[Any]:
        combined = self._data.combined
        # The truth value of the loader is its length, and a stream has none.
        return [] if combined is None else list(combined.flattened)

    def _samplers(self) -> list[Any]:
        return [sampler for loader in self._all() for sampler in _samplers_of(loader)]

    def _wrappers(self) -> list[Any]:
        datasets = (getattr(sampler, "dataset", None) for sampler in self._samplers())
        return list(filter(_compat.is_sampler_wrapper, datasets))

    def _wrapped(self) -> list[Any]:
        return list(map(_compat.wrapped_sampler, self._wrappers()))

    def _generators(self) -> list[torch.Generator]:
        owners = [*self._all(), *self._samplers(), *self._wrapped()]
        found = [torch.default_generator, *(getattr(one, "generator", None) for one in owners)]
        return list(dict.fromkeys(one for one in found if isinstance(one, torch.Generator)))


def _samplers_of(loader: Any) -> tuple[Any, Any]:
    of_batches = getattr(loader, "batch_sampler", None)
    return getattr(loader, "sampler", None), getattr(of_batches, "sampler", None)


def _skippable_length(loader: Any) -> int | None:
    samplers = [getattr(loader, "batch_sampler", None), *_samplers_of(loader)]
    samplers += [_compat.wrapped_sampler(getattr(one, "dataset", None)) for one in samplers]
    return skipping.skippable_length(loader, samplers)


def _unfinished(state: dict[str, Any]) -> dict[str, Any]:
    return (
        {**state, _compat.LOADER_HAS_ENDED: False} if _compat.LOADER_HAS_ENDED in state else state
    )
