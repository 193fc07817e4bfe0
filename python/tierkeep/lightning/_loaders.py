"""Lets Lightning read its training loaders through `_job/loaders/followed.py`.

A `CombinedLoader` iterates over a `_Source` in place of each loader. Lightning begins the first
pass while it creates the loaders, which may be before the restore. If it is after the restore, that
pass is empty, and the real one begins when the hooks and `set_epoch` have run.
"""

from __future__ import annotations

import contextlib
import functools
import types
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import torch

from tierkeep._base._changes import Changes
from tierkeep._job.loaders import skip
from tierkeep._job.loaders.followed import Followed, Pass, Shared, State
from tierkeep._job.loaders.generators import States
from tierkeep._job.loaders.stateful import ByLoaderState
from tierkeep._job.patches import replaced, wrapped
from tierkeep._state._rng import plain
from tierkeep._state._types import MISSING
from tierkeep.lightning import _compat, _host, _old_loaders


class _Source:
    """Stands for one loader, and for its iterator."""

    def __init__(self, followed: Followed, data: _compat.TrainingData) -> None:
        self.followed = followed
        self.current: Pass | None = None
        #: While this is set, a pass is empty.
        self.is_held = False
        self._data = data
        #: The place before the newest read, if Lightning reads ahead.
        self._before: Callable[[], State] | None = None
        loader = followed.loader
        #: Whether `iter` cannot rewind the loader, as with a generator.
        self._has_one_pass = isinstance(loader, Iterator) and not isinstance(
            type(loader).__iter__, types.FunctionType
        )
        #: The generators with which Lightning's wrapper has listed the rows of a sampler.
        self._listed: dict[str, Any] = {}
        self._saved_listed: States = {}

    def __len__(self) -> int:
        return len(self.followed.loader)

    def __iter__(self) -> _Source:
        followed, position = self.followed, self.followed.position
        if self.is_held or (self._has_one_pass and self.current is not None and position is None):
            return self
        with contextlib.ExitStack() as patches:
            for wrapper in _compat.sampler_wrappers(followed.loader):
                patches.enter_context(wrapped(wrapper, "reset", self._list_rows))
            self.current = followed.begin() if position is None else followed.resume(position)
        followed.forget()
        self._saved_listed = {}
        return self

    def __next__(self) -> Any:
        if self.is_held or self.current is None:
            raise StopIteration
        if self.current.has_read and self._data.reads_ahead:
            self._before = self.current.place_for_later()
        return next(self.current)

    def _list_rows(self, reset: Callable[[], None]) -> None:
        """torchdata asks the sampler several times for one position, and needs the same order."""
        self.followed.generators.load(self._saved_listed)
        self._listed = self.followed.generators.watcher()()
        reset()

    def state_dict(self, at_epoch_start: bool) -> State:
        if self.current is None or (at_epoch_start and not self._has_one_pass):
            return self.followed.state_dict(None)
        is_ahead = self._data.has_read_ahead and not at_epoch_start
        place = self._before() if self._before and is_ahead else self.current.place()
        return self.followed.state_dict(place | {"listed": plain(self._listed)})

    def load(self, saved: State) -> None:
        self.followed.load(saved)
        if self.followed.reader.kind == ByLoaderState.kind:
            self._saved_listed = saved.get("listed", {})


class Loaders:
    """The training loaders of one `fit`."""

    def __init__(self) -> None:
        self._sources: list[_Source] = []
        self._undo = contextlib.ExitStack()
        #: The global generator before the loaders were created, which may split their rows.
        self._created: list[torch.Tensor] = []
        #: From a checkpoint, until the loaders are back at its position.
        self._saved: State = {}
        self._states: list[State] = []
        self._is_own = True
        #: Whether the loaders wait for `put_back`.
        self._is_held = False
        #: The steps whose data the next epoch leaves out.
        self.skipped_steps = 0

    def follow(self, trainer: Any) -> None:
        """Call it before `configure_optimizers`, which may make Lightning create the loaders."""
        self._loop = loop = trainer.fit_loop
        self._data = _compat.TrainingData(loop)
        ranks = trainer.global_rank, trainer.world_size
        self._shared = Shared(*ranks, Changes(), may_be_moved=True)
        self._undo.callback(self._shared.changes.undo)
        original = _host.CombinedLoader.__iter__

        def begin(combined: Any) -> Any:
            is_ours = combined is self._data.combined
            return self._begin(original, combined) if is_ours else original(combined)

        self._undo.enter_context(replaced(_host.CombinedLoader, __iter__=begin))
        self._undo.enter_context(wrapped(loop, "setup_data", self._around_setup_data))

    def close(self) -> None:
        """Called at the end of `fit`."""
        for source in self._sources:
            source.current = None
            source.followed.reader.drop_pass()
        self._undo.close()

    def state_dict(self, at_epoch_start: bool) -> State:
        """What Lightning's own checkpoint lacks."""
        return {
            "created": self._created,
            "created_in_epoch": self._data.created_in_epoch,
            "positions": [source.state_dict(at_epoch_start) for source in self._sources],
            "cycled": [] if at_epoch_start else list(self._data.cycled),
        }

    def load(self, saved: State, is_own: bool) -> None:
        """Call it after the loop has loaded its state. `is_own`: this rank has saved it."""
        self._saved, self._is_own, self._is_held = saved, is_own, True
        self._states = self._data.take_pending_states()

    def put_back(self, at_epoch_start: bool) -> None:
        """Call it before Lightning gives the samplers the epoch."""
        saved, epoch = self._saved, self._loop.epoch_progress.current.processed
        self._data.created_in_epoch = saved.get("created_in_epoch", epoch)
        if "positions" in saved:
            for source, position in zip(self._sources, saved["positions"], strict=False):
                source.load(position)
        else:
            followed = [source.followed for source in self._sources]
            _old_loaders.load(followed, saved, self._states, self._is_own, at_epoch_start)
        self._is_held = False
        if at_epoch_start:
            self._saved, self._states = {}, []
        else:
            self._count_todays_batches()
            self._hide_lightnings_warning()

    def around_epoch_start(self, start: Callable[[Any], None], fetcher: Any) -> None:
        """`start` begins a pass, except in the first epoch and in a resumed one."""
        if self._saved:
            with contextlib.ExitStack() as draws:  # The earlier start has made them.
                for source in self._sources:
                    draws.enter_context(source.followed.generators.kept())
                if "positions" in self._saved:
                    iter(fetcher)
                else:
                    self._enter_old_epoch(fetcher)
            self._saved, self._states = {}, []
        start(fetcher)
        if self.skipped_steps:
            self._skip(fetcher)

    def _skip(self, fetcher: Any) -> None:
        """Stays within the epoch, because the hooks at its end need a trained batch."""
        steps, self.skipped_steps = self.skipped_steps, 0
        batches = steps * self._loop.trainer.accumulate_grad_batches
        count, end = self._loop.epoch_loop.batch_progress.current, "Lightning's epoch ends"
        skip.check(steps, batches, min(self._loop.max_batches, 2**63) - count.completed, end)
        read, is_first = functools.partial(next, fetcher, MISSING), self._shared.rank == 0
        skip.drop(read, steps, batches, end, logs=is_first, was_last=lambda: fetcher.done)
        count.ready = count.started = count.processed = count.completed = count.completed + batches

    def _enter_old_epoch(self, fetcher: Any) -> None:
        """Up to 0.3.0, a checkpoint had only the generators from the start of the epoch. A pass
        that begins with those shows what else its position needs.
        """
        loaders = [source.followed.loader for source in self._sources]
        _old_loaders.rewind(loaders, self._saved, self._is_own)
        if self._loop.epoch_progress.current.processed > 0 or "orders" in self._saved:
            iter(fetcher)
        if self._data.reads_ahead:
            _old_loaders.warn_of_stream(bool(self._states))
        lengths = self._saved.get("lengths", [None] * len(loaders))
        if not self._states and not any(lengths):
            return
        next(fetcher, None)
        done = self._loop.epoch_loop.batch_progress.current.completed
        states = _old_loaders.with_loaders(loaders, self._states)
        for source, state, length in zip(self._sources, states, lengths, strict=False):
            begun = source.state_dict(at_epoch_start=False)
            source.load(_old_loaders.converted(source.followed, begun, done, state, length))
        iter(fetcher)

    def _around_setup_data(self, setup_data: Callable[[], None]) -> None:
        """Lightning calls `setup_data` before each epoch, and it may create the loaders."""
        created = self._saved.get("created", ()) if self._is_held else ()
        _old_loaders.set_states([torch.default_generator], created, self._is_own)
        before, numbers = self._data.combined, torch.get_rng_state()
        setup_data()
        if self._data.combined is not before:
            self._created = [numbers]

    def _begin(self, original: Callable[[Any], Any], combined: Any) -> Any:
        loaders = combined.flattened
        known = {(index, id(one.followed.loader)): one for index, one in enumerate(self._sources)}
        self._sources = []
        for index, loader in enumerate(loaders):
            source = known.get((index, id(loader)))
            if source is None:
                source = self._source(loader, index, len(loaders))
            source.is_held = self._is_held and "positions" in self._saved
            self._sources.append(source)
        with _compat.iterating_over(combined, self._sources):
            iterator = original(combined)
        cycled = self._saved.get("cycled", ())
        if len(cycled) == len(self._data.cycled):
            self._data.cycled[:] = cycled
        return iterator

    def _source(self, loader: Any, index: int, count: int) -> _Source:
        name = "the training data" if count == 1 else f"training loader {index}"
        return _Source(Followed(loader, name, self._shared), self._data)

    def _count_todays_batches(self) -> None:
        """Lightning ends the epoch by its count, which other ranks or batches have outdated."""
        count = self._loop.epoch_loop.batch_progress.current
        for source in self._sources:
            position, done = source.followed.position, source.followed.batches_done()
            if position and position.batches == count.completed and done is not None:
                if done != count.completed:
                    done = min(done, self._loop.max_batches - 1)
                    count.ready = count.started = count.processed = count.completed = done
                return

    def _hide_lightnings_warning(self) -> None:
        filters: Any = warnings.filters
        before = list(filters)
        warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended")
        ours = [one for one in filters if one not in before]

        def undo() -> None:
            now: Any = warnings.filters
            now[:] = [one for one in now if one not in ours]

        self._undo.callback(undo)
