"""What a `Checkpointer` does in a rehearsal. All adapters save through one.

Every step is offered for saving. The first start stores one of them, the checkpoint. For later
steps, each start only reports digests. After the last one it waits to be killed, as in a crash, so
the script's code after its loop does not run.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import os
import sys
import threading
import time
import types
from collections.abc import Callable
from typing import Any, NoReturn

from tierkeep._base.settings import _address, _launchers
from tierkeep._base.settings._checks import setting
from tierkeep._cli.rehearse import digest, scratch, source
from tierkeep._cli.rehearse.scratch import plan, report
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.parts import parts_of
from tierkeep._run._restorer import Restorer
from tierkeep._run._saves import most_durable
from tierkeep._state.torch._hooks import uncompiled
from tierkeep._tierkeep import Found, Save
from tierkeep.errors import TierkeepError

#: Optimizers and schedulers have a state of their own by then.
_FIRST_STEP = 3
_STEPS = 5
#: Epochs up to this many batches are included, and `every` up to this is kept.
_EPOCH_MAX = 50
_EVERY_MAX = 20
#: How many steps the checkpoint and the last step may be put off until an optimizer steps.
_DELAY_MAX = 256
#: Settings that would skip the checkpoint, or reach beyond the scratch run.
_DROPPED = (
    *("publish", "replicas", "redundancy", "disk_replicas", "extra_disks", "max_failures", "busy"),
    *("every_minutes", "disk_every", "object_every", "object_every_minutes"),
    *("disk_bytes_per_day_max", "object_bytes_per_day_max"),
)


def wrap(owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Replaces a method with the decorated function, which gets the original before `self`."""

    def replace(function: Callable[..., Any]) -> None:
        original = getattr(owner, name)

        @functools.wraps(original)
        def method(*args: Any, **kwargs: Any) -> Any:
            return function(original, *args, **kwargs)

        setattr(owner, name, method)

    return replace


class _Finished:
    """The `Save` that the script gets. It has reached all tiers, also those that are turned off."""

    is_due_for_disk = is_due_for_object = True
    is_skipped_by_outage = False

    def __init__(self, step: int, rank: int, real: Save | None) -> None:
        self.step, self._rank, self._real = step, rank, real

    def wait(self, *_: Any, **__: Any) -> _Finished:
        if self._real is not None:
            self._real.staged()
        return self

    staged = wait

    def progress(self) -> Any:
        sizes = dict.fromkeys(("bytes", "peer_bytes", "disk_bytes", "object_bytes"), 0)
        tiers = dict.fromkeys(("staged", "ram", "peer", "disk", "object", "done"), True)
        rest = {"step": self.step, "rank": self._rank, "skipped": None, "error": None}
        return types.SimpleNamespace(**sizes, **tiers, **rest)


class _Updates:
    """Notices after which steps a PyTorch optimizer has changed the weights. That is not each step
    if the script accumulates gradients, or if a gradient scaler skips some.
    """

    def __init__(self) -> None:
        #: The last step with an update, and the step before the current one.
        self.newest = self.before = self._step = 0
        self._is_watching = self._has_stepped = False

    def note(self, step: int) -> None:
        if step <= self._step:
            return
        if not self._step and digest.has_optimizer():
            sys.modules["torch.optim.optimizer"].register_optimizer_step_post_hook(
                uncompiled(self._hook)
            )
            # The hook has missed the steps so far. If they are many, one of them was an update.
            self._is_watching, self._has_stepped = True, step >= _FIRST_STEP
        if self._has_stepped or not self._is_watching:
            self.newest = step
        self.before, self._step, self._has_stepped = self._step, step, False

    def _hook(self, *_: Any) -> None:
        self._has_stepped = True

    def has_passed(self, multiple: int) -> bool:
        return self._step // multiple > self.before // multiple


class _Process:
    """The progress of this process through its start."""

    def __init__(self) -> None:
        #: The script's own `every`.
        self.every = 1
        #: Whether a framework writes files that name each saved step. Then no save can be skipped,
        #: and the first one after the checkpoint ends the start.
        self.has_pointers = False
        self._window: dict[str, int] | None = None
        self._checkpoint: int | None = None
        self._last: int | None = None
        self._updates = _Updates()
        #: The script's epoch counters at its first step, if no loader shows an epoch's length.
        self._counters: dict[str, str] = {}
        #: By run: the save of the checkpoint, and the newest reported step.
        self._saves: dict[str, Save] = {}
        self._reported: dict[str, int] = {}

    def offer(self, ckpt: Checkpointer, step: int, state: Any, save: Callable[[], Save]) -> Any:
        """Takes the place of a save. Returns the real one, if there is one."""
        run, last = os.fsdecode(ckpt.settings["destination"]), plan().last
        report("step", step=step)
        if last is not None:
            checkpoint, runs = plan().at or 0, plan().runs.get(str(ckpt.rank), [])
        else:
            window = self._window = self._window or (self._choose() if step else None)
            self._updates.note(step)
            if window is None or not (self._checkpoint or self._is_checkpoint(step, window)):
                return save() if self.has_pointers else None
            checkpoint = self._checkpoint = self._checkpoint or step
            if step == checkpoint and (self.has_pointers or run not in self._saves):
                self._report(ckpt, run, step, state)
                self._saves[run] = save()
                report("stored", step=self._saves[run].step)
                return self._saves[run]
            last, runs = self._last_step(step, checkpoint, window), list(self._saves)
        if run in runs and step > checkpoint:
            is_past = last <= self._reported.get(run, 0) < step
            if not is_past:
                self._report(ckpt, run, step, state)
            if is_past or all(self._reported.get(one, 0) >= last for one in runs):
                self._wait_for_kill()
        return None

    def _is_checkpoint(self, step: int, window: dict[str, int]) -> bool:
        """Only after an update does an optimizer have a state that a resume could lose."""
        if step < window["at"] or self.has_pointers or plan().at:
            return step >= window["at"]
        if self._counters and step <= _EPOCH_MAX and digest.first_epochs() == self._counters:
            return False
        has_state = self._updates.newest > 0 or step > window["at"] + _DELAY_MAX
        return has_state and self._updates.has_passed(window["unit"])

    def _last_step(self, step: int, checkpoint: int, window: dict[str, int]) -> int:
        """The last step to compare. Most omissions show only at an update."""
        if self.has_pointers:
            return checkpoint + 1
        least = checkpoint + window["steps"]
        if self._last is None and self._updates.newest > checkpoint:
            self._last = max(least, step)
        return self._last or least + _DELAY_MAX

    def _choose(self) -> Any:
        """Chooses the checkpoint and the number of steps after it, the same on all ranks."""
        epoch, has_workers = 0, False
        for iterator in digest.loader_iterators():
            has_workers |= bool(vars(iterator).get("_num_workers"))
            with contextlib.suppress(TypeError):  # Its dataset has no length.
                epoch = max(epoch, len(iterator))
        # A script may be resumable only where it saves, such as at the end of an epoch.
        unit = max(n for n in range(1, _EVERY_MAX + 1) if self.every % n == 0)
        unit = epoch if epoch and self.every % epoch == 0 else unit
        short = epoch if epoch <= _EPOCH_MAX else 0
        early, at = (math.ceil(n / unit) * unit for n in (_FIRST_STEP, max(_FIRST_STEP, short + 1)))
        window = {"at": plan().at or at, "steps": plan().steps or max(_STEPS, short + 1)}
        self._counters = {} if epoch else digest.first_epochs()
        report("variables", values=digest.of_variables())
        report("window", early=early, epoch=epoch, has_workers=has_workers)
        return scratch.agree("window", {**window, "unit": unit})

    def _report(self, ckpt: Checkpointer, run: str, step: int, state: Any) -> None:
        if step <= self._reported.get(run, 0):
            return
        self._reported[run], savers = step, ckpt.settings["savers"]
        # A framework may save in the background, while the script's variables move on.
        is_main = threading.current_thread() is threading.main_thread()
        with digest.unnoticed():
            outside = digest.outside() if is_main else {}
            try:
                inside = digest.of(state) if ckpt.rank in savers else {}
            except Exception as error:
                raise scratch.refusal(f"the state cannot be read: {error!r}") from error
            unsaved = digest.unsaved(state, inside) if inside else []
        where = {"run": run, "rank": ckpt.rank, "step": step, "savers": savers}
        report("assigned", names=source.assigned())
        report("state", **where, inside=inside, outside=outside, unsaved=unsaved)

    def _wait_for_kill(self) -> NoReturn:
        try:
            for save in self._saves.values():
                save.wait(most_durable(save))
        except TierkeepError as error:
            report("error", text=f"saving the checkpoint failed: {error}")
        report("waiting")
        while os.path.isdir(f"/proc/{plan().pid}") and os.path.isdir(plan().folder):
            time.sleep(0.2)
        os._exit(1)


process = _Process()


def _note_every(every: Any) -> None:
    if str(every).isdigit() and int(every) > 0:
        process.every = math.lcm(process.every, int(every))


def _ask_for_deterministic_kernels() -> None:
    """An operation without such a kernel still runs, and its effect counts as noise."""
    if torch := sys.modules.get("torch"):
        torch.backends.cudnn.benchmark = False
        if not torch.are_deterministic_algorithms_enabled():
            torch.use_deterministic_algorithms(True, warn_only=True)
            torch.utils.deterministic.fill_uninitialized_memory = False


def install() -> None:
    """Changes `Checkpointer` for the rest of this process."""
    plan()  # The script may change its environment.
    _address.redirect = scratch.for_reading

    @wrap(Checkpointer, "__init__")
    def create(original: Any, ckpt: Checkpointer, destination: Any, **options: Any) -> None:
        world = os.environ.get("WORLD_SIZE") or os.environ.get("SLURM_STEP_NUM_TASKS") or ""
        if world.isdigit() and _launchers.has_other_nodes(os.environ, int(world)):
            raise scratch.refusal("the job has several nodes: rehearse it on one")
        inspect.signature(original).bind(ckpt, destination, **options)
        path, url = _address.places(destination, options.get("disk"))
        run = scratch.for_writing(url or path, options.get("storage_options"))
        if url not in (None, path):
            options["disk"] = os.path.dirname(scratch.for_writing(path, is_cache=True))
        for name in _DROPPED:
            options.pop(name, None)
            os.environ.pop(f"TIERKEEP_{name.upper()}", None)
        _note_every(setting("every", options.get("every"), 1))
        options.update(every=1, agent=False, ram_dir=plan().ram_dir, check_state=False)
        _ask_for_deterministic_kernels()
        original(ckpt, run, **options)
        report("opened", run=url or path, is_bucket=url is not None, fresh=options.get("fresh"))

    @wrap(Checkpointer, "save")
    def save(original: Any, ckpt: Checkpointer, step: int, state: Any, **more: Any) -> Any:
        trained = number = parts_of(ckpt).schedule.note_step(step)
        if type(state) is dict and "pytorch-lightning_version" in state:
            trained = state["global_step"]  # `CheckpointIO` numbers a step's second file higher.
        real = process.offer(ckpt, trained, state, lambda: original(ckpt, step, state, **more))
        return _Finished(number, ckpt.rank, real)

    @wrap(Restorer, "restore")
    def restore(original: Any, restorer: Restorer, found: Found | None, *args: Any) -> Any:
        restored = original(restorer, found, *args)
        report("variables", values=digest.of_variables(), names=list(digest.variables()))
        if found is not None:
            report("restored", step=found.step, tensors=digest.of_restored(restored.state))
        return restored

    @wrap(Found, "read")  # Frameworks that load for themselves.
    def read(original: Any, found: Found, *args: Any, **kwargs: Any) -> Any:
        tier, damaged = original(found, *args, **kwargs)
        report("restored", step=found.step, tier=tier)
        return tier, damaged

    # Most steps are not stored, and there are no other nodes to wait for.
    for name in ("pin", "unpin", "wait_all"):
        wrap(Checkpointer, name)(lambda _, ckpt, *args, **kwargs: ckpt.fence())
    every = vars(Checkpointer)["every"].setter(lambda _, value: _note_every(value))
    Checkpointer.every = every  # type: ignore[method-assign]
