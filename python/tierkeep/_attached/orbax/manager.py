"""What both generations of Orbax's manager do with tierkeep beside them.

# Invariants

- Orbax's own code sees only native steps. The script also sees the step that tierkeep has chosen,
  until it has trained past it.
- If a kill has interrupted the native save of that step, restoring it repeats the save. It may be
  the job's last step, which the script would not save again.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

import jax
from orbax.checkpoint import multihost

from tierkeep._attached import maxtext
from tierkeep._attached.orbax import items, trees
from tierkeep._base.settings._address import run_key
from tierkeep._cluster.ranks.identity import detect
from tierkeep._job import launcher, signals
from tierkeep._job.managers import base, plan, run
from tierkeep.errors import InvalidError
from tierkeep.orbax import _cleanup, _compat

logger = logging.getLogger("tierkeep")

T = TypeVar("T")


class UsesAdapterError(Exception):
    """The script saves an item through `tierkeep.orbax`."""


class _Calls(threading.local):
    is_native = False


_calls = _Calls()


@contextlib.contextmanager
def natively() -> Iterator[None]:
    """In this block, all managers behave as without tierkeep."""
    before = _calls.is_native
    _calls.is_native = True
    try:
        yield
    finally:
        _calls.is_native = before


class Manager(base.Manager):
    """`inner` is the `CheckpointManager`, which a v1 `Checkpointer` has too."""

    def __init__(self, name: str, inner: Any) -> None:
        super().__init__(name, str(inner.directory))
        self._inner = weakref.proxy(inner)
        self._writer = items.Writer()
        self._shown: items.Step | None = None
        #: The step whose interrupted native save a restore has repeated.
        self._repeated: int | None = None
        self._save_resumed: Callable[[], object] | None = None
        self._previous = -1
        #: The job's last step, if the trainer makes it known.
        self.last_step: int | None = None
        options = _compat.options_of(inner)
        policy = getattr(options, "preservation_policy", None)
        self.keeps_best = options.best_fn is not None or hasattr(policy, "get_metric_fn")

    def join(self) -> None:
        """Opens the run, and fetches the small files of the step to resume from."""
        run.join(self)
        if (opened := run.of(self)) is None or (found := opened.shown(self)) is None:
            return
        # Each rank reads one manifest, unless the job has lost ranks.
        has_shrunk = len(found.other_ranks) >= opened.ckpt.world_size
        shards = [found, *found.others()] if has_shrunk and opened.ckpt.rank == 0 else [found]
        files = opened.job.decide(lambda: items.files_in(shards), items.merged)
        self._shown = items.Step(found, files)

    def native_steps(self) -> list[int]:
        with natively():
            return list(self._inner.all_steps())

    def newest_native(self) -> int | None:
        return max(self.native_steps(), default=None)

    def name_of(self, step: int) -> str:
        return _compat.step_name(self._inner, step)

    def reload(self) -> None:
        with natively():
            self._inner.reload()

    def make_folder(self, name: str) -> None:
        with natively():
            _cleanup.mark(self._inner.directory, os.path.join(self.folder, name))

    def wait(self) -> None:
        with contextlib.suppress(ReferenceError):  # A running save keeps its manager alive.
            self._inner.wait_until_finished()

    def handles_sigterm(self) -> bool:
        return signals.has_native_sigterm_handler() and _compat.has_preemption_service()

    def is_preempted(self, step: int) -> bool:
        # JAX names the step after the last one that it was asked about, which a script may skip.
        steps = sorted({min(self._previous + 1, step), step})
        self._previous = step
        return any(multihost.reached_preemption(one) for one in steps)

    # -- loading -----------------------------------------------------------------------------

    def shown(self) -> items.Step | None:
        """The step that the script resumes from, if that comes from tierkeep."""
        opened = run.of(self)
        if opened is None or opened.shown(self) is None:
            self._shown = None
            self._save_resumed = None
        return self._shown

    def added(self) -> items.Step | None:
        """The same, unless it is also a native step."""
        step = self.shown()
        return None if step is None or step.number in self.native_steps() else step

    def is_visible(self, number: int) -> bool:
        """Whether the script sees a native step. Those after the resumed one are abandoned."""
        step = self.shown()
        return step is None or number <= step.number

    def find(self, number: int | None) -> items.Step | None:
        """The step that tierkeep supplies if the script asks for `number`, or for the newest."""
        shown = self.shown()
        if number is None or (shown is not None and shown.number == number):
            return shown
        if number in self.native_steps() or (opened := run.of(self)) is None:
            return None
        found = opened.older(self, number)
        return found and items.Step(found, items.files_in([found, *found.others()]))

    def load_native(self, number: int | None, native: Callable[[], T]) -> T:
        result = native()
        loaded = self.newest_native() if number is None else number
        if loaded is not None:
            run.note_load(self, loaded)
        return result

    def load(
        self,
        step: items.Step,
        wanted: Mapping[str, items.Wanted],
        save_natively: Callable[[dict[str, Any]], object],
    ) -> dict[str, Any]:
        """Restores items of `step`."""
        opened = run.of(self)
        assert opened is not None
        restored = step.read(wanted, opened.job)
        run.note_load(self, step.number)
        if step is self.added() and step.is_covered_by(wanted):
            if opened.is_found_native:
                with natively():
                    save_natively(restored)
                    self.wait()
                self._repeated = step.number
            else:
                again = dict(wanted)
                for name in filter(step.is_tree, restored):
                    again[name] = trees.target_like(restored[name])
                reader = opened.job
                self._save_resumed = lambda: save_natively(step.read(again, reader))
                _compat.before_threads_end(self._at_exit, os.getpid())
        return restored

    def before_close(self, error: BaseException | None) -> None:
        """A script that had no step left to train may take its last step for a native one. So that
        step is added to the native ones, and replaces none of them.
        """
        step = self.added() if self._save_resumed else None
        may_be_alone = error is not None and jax.process_count() > 1
        if step is None or self._save_resumed is None or may_be_alone:
            return
        logger.info("step %d was resumed and is the last one: saving it natively", step.number)
        with natively(), _compat.keeping_all_steps(self._inner):
            self._save_resumed()
            self.wait()

    def _at_exit(self, pid: int) -> None:
        if os.getpid() == pid:
            self.before_close(getattr(sys, "last_value", None))

    def directory(self, root: Any) -> Any:
        """The manager's folder, in which the script also finds the small files of an added step.
        MaxText restores its data position only if it sees them.
        """
        step = self.added()
        if step is None:
            return root
        native = root / self.name_of(step.number)
        return _redirecting(root, native, step.folder)

    def delete(self, number: int) -> bool:
        """Stops showing `number`. Returns whether Orbax has nothing to delete."""
        added = self.added()
        if (opened := run.of(self)) is not None:
            opened.note_deletion(self, number)
        return added is not None and added.number == number

    def is_stopping(self) -> bool:
        """Whether a single process has had a stop signal. JAX reports those of several."""
        opened = run.of(self)
        return opened is not None and opened.ckpt.world_size == 1 and opened.job.facts.has_signal

    # -- saving ------------------------------------------------------------------------------

    def save(
        self,
        step: int,
        describe: Callable[[], Mapping[str, items.Item]],
        arguments: Mapping[str, Any],
        native: Callable[[], T],
        *,
        is_forced: bool,
    ) -> T | None:
        """Offers a step to Orbax and to tierkeep. `arguments` repeat the native save."""

        def state() -> dict[str, Any]:
            return self._writer.state(describe(), arguments)

        if step == self._repeated:
            return None
        with natively():
            if not self.has_offered and run.of(self) is not None:
                self._check(describe)
            if (opened := run.of(self)) is None:
                run.note_later_stage(self, step)
                return native()
            if step != self.last_step:
                return opened.save(self, step, state, native, is_forced=is_forced)
            result = native()
            if result:
                self.wait()
                opened.save_last(self, step, state)
            return result

    def _check(self, describe: Callable[[], object]) -> None:
        try:
            describe()
        except UsesAdapterError:
            run.leave_to_adapter(self)
        except InvalidError as error:
            run.leave(self)
            launcher.warn_unprotected(str(error))


def files_item(name: str, value: Any, write: Callable[..., object], handler: str) -> items.Files:
    """An item that its own handler writes.

    Raises:
        InvalidError: all processes would have to write it into one folder.
    """
    for leaf in jax.tree.leaves(value):
        if isinstance(leaf, jax.Array) and not leaf.is_fully_addressable:
            raise InvalidError(
                f"the item {name!r} has sharded arrays and the unknown handler {handler}: save "
                "them with one of Orbax's own handlers, or use `tierkeep run --folder`"
            )
    return items.Files(write, handler)


def _redirecting(root: Any, native: Any, other: Any) -> Any:
    """`root`, but what `/` finds at or below `native` is in `other`."""

    def join(path: Any, name: Any) -> Any:
        joined = type(root)(path) / name
        return other / joined.relative_to(native) if joined.is_relative_to(native) else joined

    methods = {"__truediv__": join, "__reduce__": lambda path: (type(root), (str(path),))}
    return type(type(root).__name__, (type(root),), methods)(root)


# -- patching --------------------------------------------------------------------------------


def construct(theirs: Any, native: Callable[[], None], inner: Callable[[], Any]) -> None:
    """Runs the constructor of a manager, and attaches to it. All processes create it together."""
    asked = plan.current()
    if asked is None or _calls.is_native:
        native()
        return
    with natively():
        native()
    try:
        manager = Manager(type(theirs).__name__, inner())
        options = _compat.options_of(inner())
        processes = options.multiprocessing_options
    except AttributeError as error:
        raise unsupported(f"has no attribute {error.name}") from error
    count = jax.process_count()
    # Orbax's emergency managers contain ones for a slice, or for the disk of one node.
    has_all = len(processes.active_processes or range(count)) == count
    if not has_all or processes.primary_host is None or detect(None, None).world_size != count:
        return
    if run_key(asked.destination) == manager.folder:
        raise InvalidError(
            f"{asked.destination} is the folder of Orbax's manager, which would take tierkeep's "
            "steps for its own: give tierkeep a path beside it"
        )
    if not options.read_only:
        _compat.check_manager(inner())
        _cleanup.mark(inner().directory, asked.destination)
        maxtext.patch()
        manager.join()
        maxtext.meet(manager)
    theirs.tierkeep = manager


def unsupported(why: str) -> InvalidError:
    return InvalidError(
        f"tierkeep cannot attach to this release of Orbax, whose manager {why}: upgrade tierkeep, "
        "or use orbax-checkpoint 0.12"
    )


def wrap(cls: Any, name: str, around: Callable[..., Any]) -> None:
    """Replaces a method or a property of attached managers.

    `around` gets the `Manager`, Orbax's object, and a function that makes the original call. Its
    further parameters name the arguments of that call that it needs.
    """
    member = getattr(cls, name, None)
    original = member.fget if isinstance(member, property) else member
    if original is None:
        raise unsupported(f"has no {name}")
    signature = inspect.signature(original)
    needed = list(inspect.signature(around).parameters)[3:]
    if missing := [it for it in needed if it not in signature.parameters]:
        raise unsupported(f"has no argument {missing[0]} in {name}")

    @functools.wraps(original)
    def attached(theirs: Any, *args: Any, **kwargs: Any) -> Any:
        manager = vars(theirs).get("tierkeep")
        if manager is None or _calls.is_native:
            return original(theirs, *args, **kwargs)
        bound = signature.bind(theirs, *args, **kwargs)
        bound.apply_defaults()
        native = natively()(functools.partial(original, theirs, *args, **kwargs))
        return around(manager, theirs, native, *(bound.arguments[it] for it in needed))

    setattr(cls, name, property(attached) if isinstance(member, property) else attached)


def directory(manager: Manager, theirs: Any, native: Callable[[], Any]) -> Any:
    return manager.directory(native())


def should_save(manager: Manager, theirs: Any, native: Callable[[], bool]) -> bool:
    return native() or manager.is_stopping()


def close(manager: Manager, theirs: Any, native: Callable[[], None]) -> None:
    try:
        manager.before_close(sys.exc_info()[1])
        native()
    finally:
        run.leave(manager)
