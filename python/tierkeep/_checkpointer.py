"""`Checkpointer`: the public handle of one rank on a run.

This module owns saving, stopping and closing. `_resuming` owns restoring, and
`_session` the lock of the rank.
"""

from __future__ import annotations

import logging
import operator
import os
import sys
import time
import weakref
from collections.abc import Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Self

from tierkeep._run import _atexit, _stop
from tierkeep._run._keeping import Keeping
from tierkeep._run._optimizer_guard import Guarded
from tierkeep._run._resuming import Beginning, Resuming
from tierkeep._run._saves import (
    Saves,
    disk_failures,
    failure,
    most_durable,
    not_there,
    with_way_out,
)
from tierkeep._run._session import Session
from tierkeep._settings import _agent, _ranks, _replicas
from tierkeep._settings._address import absolute, bucket, expanded, of_disk, places
from tierkeep._settings._checks import (
    at_least_one,
    minutes_of,
    names,
    numbers,
    one_of,
    setting,
    size,
    words,
)
from tierkeep._tierkeep import Save
from tierkeep.errors import BugError, DeadlineError, FencedError, InvalidError, TierkeepError

if TYPE_CHECKING:
    from tierkeep._settings._replicas import Replicated

logger = logging.getLogger("tierkeep")

# How long `close` waits by default for the newest checkpoint to reach disk and bucket.
_CLOSE_SECONDS = 1800.0
# The same after an exception, when the process should end soon.
_HURRY_SECONDS = 5.0

Level = Literal["ram", "peer", "disk", "object"]


class Checkpointer(Resuming):
    """Saves the state of a training job, and restores it after any failure.

        state = {"model": model, "optim": optimizer, "sched": scheduler, "rng": tierkeep.Rng()}
        with tierkeep.Checkpointer("/ckpt/llama-7b", every=50) as ckpt:
            found = ckpt.restore(state)                     # newest step, nearest tier; or None
            for step in range(found.step if found else 0, total):
                train(state)
                ckpt.step(step + 1, state)                  # saves if due; `save` saves now

    A `step` is a number of completed training steps. The state is any tree of tensors (torch, JAX,
    numpy), plain values, and objects with `state_dict` and `load_state_dict`: put in the objects
    themselves. A save copies the state to RAM (files in /dev/shm, which survive the process). From
    there tierkeep copies it to disk and to a bucket while training goes on; with an agent on the
    node, even after this process died.

    For an argument that is not given, tierkeep reads the environment variable `TIERKEEP_` with the
    name in capitals, as in `TIERKEEP_EVERY`; if there is none, the default applies.

    Args:
        destination: the run, `<root>/<run>`: a directory, shared or on each node's own disk; or a
            place in a bucket, as in `s3://bucket/root/run` (`gs://`, `az://`, `file://`).
        disk: only for a destination in a bucket: a directory on this node. Checkpoints go to
            `<disk>/<run>` first. Default: none; then they go from RAM straight to the bucket.
        storage_options: settings of the bucket, under the names that Rust's `object_store` uses, as
            in `{"aws_endpoint": "http://host:9000"}`. They add to AWS_*, GOOGLE_* or AZURE_* in the
            environment.
        every: `step` saves the steps that are divisible by this number; default: 1.
        every_minutes: of these steps, `step` saves one in this many minutes, the same on all ranks.
            Default: all. The ranks ask each other at every step divisible by `every`: choose
            `every` so that these steps are seconds apart.
        rank, world_size: the number of this process and the number of processes in the job.
            Default: from torch.distributed or jax.distributed if initialised; else from torchrun,
            mpirun, srun, Kubeflow or an indexed Job; else one process alone.
        ranks: the ranks that save, the same list on all ranks; default: all. If all ranks have the
            same state, as with DDP, use `[0]`. On the other ranks `save` copies nothing, and the
            `Save` that it returns follows the checkpoint of the ranks that save. Such a rank
            restores the state of the nearest saving rank below it, or else of the first.
        replicated: tensors that several ranks hold alike; the same value on all ranks. These ranks
            store each tensor once, share the work, and all restore it. Every save compares
            their checksums: if one differs, the save fails and the error names tensor and ranks.
            True: every tensor, over all ranks that save; patterns over paths, as in `["model/*"]`;
            ranks or a process group; or a mapping from patterns to one of these, with False for
            what each rank has alone, as BatchNorm's running statistics and random number states
            (the first match counts). Each rank always stores its own plain values. Only for tensors
            in host memory.
        job: a name that the job keeps over restarts; the run of another job is not resumed.
        attempt_id: 32 hex digits that name this start of the job (an "attempt"): new at each start,
            the same on all ranks. Default: sent over the process group, else found on the host.
        agent: the socket of the node's agent, which owns the RAM tier and outlives this process;
            `"job"`: the job starts its own agents; False: none. Default: the agent that listens on
            this node; else `"job"` on several nodes that share no folder or want `replicas`.
        ram_dir: the directory of the RAM tier, on a tmpfs; several jobs may share it. Default:
            /dev/shm/tierkeep-<uid>. With an agent, the agent's settings decide.
        ram_bytes_max: limit of all files below `ram_dir`, as in `"64GiB"`. Default: a share of the
            free memory.
        replicas: how many other nodes hold a copy of each rank's shard in RAM, so that this many
            nodes can be lost at once; at most 16. Default: 1 with connected agents, else none.
        redundancy: `"copies"` (default), or `"xor:8"`: groups of 8 nodes hold parity in place of
            copies. That takes 2.3 times the state in RAM, not 4; each group can lose one node.
        slots: how many snapshots RAM holds for this rank: at least 2, or 3 without a disk.
        disk_every: steps divisible by this number go to disk.
        disk_replicas: whether another node's disk gets them too. Default: unless there is a bucket.
        keep_last, keep_every: what stays on disk: this many of the newest checkpoints, and the
            steps divisible by this number.
        keep_best, metric, mode: this many of the best checkpoints stay too, on disk and in the
            bucket, whatever the schedules of these say. `metric` is the name of a number in
            `save(metrics=)`; `mode` is `"min"` if small values are good (a loss), `"max"` if large
            ones are (an accuracy). With several ranks, the lowest rank's counts. Default: none.
        object_every: steps divisible by this number go on to the bucket, one at a time: a slow
            bucket gets fewer checkpoints, each of them complete. Default: `disk_every`.
        object_every_minutes: of these steps, at most one in this many minutes. Default: no limit.
        object_keep_last, object_keep_every: for the bucket, as for the disk; default: 3, none.
        object_keep_hours: the first checkpoint of each period of this many hours stays there too.
        object_bytes_per_second_max: limit for what this rank sends to the bucket.
        object_compress: compress floats on their way to the bucket, where that saves space.
        capture: `"now"` (the default): `save` returns after everything is copied. `"overlap"`:
            tierkeep copies the tensors of optimizers given to `guard` in the background, and the
            next step of these optimizers waits for the copy.
        busy: what a save does while every slot is in use: `"wait"` (the default), or `"skip"` the
            step, unless `keep_every` singles it out. If rank 0 waits, all ranks do.
        fresh: start over at step 0, and abandon the checkpoints that are there.
        init_from: what `restore` loads at step 0 if this run has no checkpoint yet: another run's
            newest checkpoint (in a bucket too, with the same `storage_options`), a `.safetensors`
            file, a file of `torch.save` (`.pt`, `.pth`, `.bin`, `.ckpt`), or a folder that
            `save_pretrained` wrote. After the first checkpoint of this run, tierkeep ignores it.
            See `restore`.
        max_failures: after this many failed saves in a row, the next save raises the last error.
        stop_signals: the signals that `stop_requested` reports, as in `["SIGUSR1"]`. Default:
            SIGTERM, and SIGUSR1 and SIGUSR2 (which Slurm and submitit send before the end) unless
            the script handles them itself.
        threads: number of threads of a copy. Default: as many as help.
        publish: a repository of the Hugging Face Hub, as in `"hf://org/model"`. The lowest rank
            sends the tensors below `model` there: of each pinned step, and of the last one, for
            which `close` waits. A failure is logged, and fails nothing else.
        allow_pickle: `module:Name` of types whose instances tierkeep may pickle and unpickle.
        timeouts_s: seconds by name, in place of the defaults: `lock_wait_s`, `attempt_wait_s`,
            `slot_wait_s`, `peer_wait_s`, `disk_wait_s`, `object_wait_s`, `object_grace_s`.

    tierkeep leaves no file and takes no lock before `restore` or the first save: a process that
    only looks (`steps`, `latest_step`, `restore(read_only=True)`) disturbs no job.

    Raises:
        InvalidError: an argument is wrong; the message says what it must be.
    """

    def __init__(
        self,
        destination: str | os.PathLike[str],
        *,
        disk: str | os.PathLike[str] | None = None,
        storage_options: Mapping[str, str] | None = None,
        every: int | None = None,
        every_minutes: float | None = None,
        rank: int | None = None,
        world_size: int | None = None,
        ranks: Iterable[int] | None = None,
        replicated: Replicated | None = None,
        job: str | None = None,
        attempt_id: str | None = None,
        agent: _agent.Wish = None,
        ram_dir: str | os.PathLike[str] | None = None,
        ram_bytes_max: int | str | None = None,
        replicas: int | None = None,
        redundancy: str | None = None,
        slots: int | None = None,
        disk_every: int | None = None,
        disk_replicas: bool | None = None,
        keep_last: int | None = None,
        keep_every: int | None = None,
        keep_best: int | None = None,
        metric: str | None = None,
        mode: Literal["min", "max"] | None = None,
        object_every: int | None = None,
        object_every_minutes: int | None = None,
        object_keep_last: int | None = None,
        object_keep_every: int | None = None,
        object_keep_hours: int | None = None,
        object_bytes_per_second_max: int | str | None = None,
        object_compress: bool | None = None,
        capture: Literal["now", "overlap"] | None = None,
        busy: Literal["wait", "skip"] | None = None,
        fresh: bool = False,
        init_from: str | os.PathLike[str] | None = None,
        max_failures: int | None = None,
        stop_signals: Iterable[str | int] | None = None,
        threads: int | None = None,
        publish: str | None = None,
        allow_pickle: Iterable[str] = (),
        timeouts_s: Mapping[str, float] | None = None,
    ) -> None:
        said = dict(locals())
        path, url = places(destination, disk)
        if ram_bytes_max is not None:
            ram_bytes_max = size("ram_bytes_max", ram_bytes_max)
        self.every = at_least_one("every", setting("every", every, 1))
        self._pause_s = 60 * minutes_of(every_minutes)
        self._saved_at = time.monotonic()
        # How often `step` was called.
        self._steps = 0
        # Whether `step` was called with a smaller number than before. The warning comes only once.
        self._went_back = False
        # `step` has asked for the next save; and the newest save is one that it has not asked for.
        self._is_asked = self._is_extra = False
        captures, busies = ("now", "overlap"), ("wait", "skip")
        self._capture = one_of("capture", setting("capture", capture, "now"), captures)
        self._skip_if_busy = one_of("busy", setting("busy", busy, "wait"), busies) == "skip"
        limit = setting("max_failures", max_failures, sys.maxsize)
        self._max_failures = at_least_one("max_failures", limit)
        self._stop_signals = _stop.numbers(stop_signals)
        self._last_step = _stop.LastStep(self._stop_signals)
        pickled = names(allow_pickle)
        found = _ranks.detect(rank, world_size)
        savers = _ranks.savers(ranks, found)
        settings: dict[str, object] = {
            "rank": found.rank,
            "world_size": found.world_size,
            "savers": savers,
            "replicated": _replicas.rules(replicated, savers),
            "job": job,
            "attempt_id": attempt_id or _ranks.shared_attempt_id(found),
            "agent": _agent.wish(agent, ram_dir, ram_bytes_max),
            "ram_dir": None if ram_dir is None else absolute(os.fsdecode(ram_dir)),
            "ram_bytes_max": ram_bytes_max,
            "replicas": replicas,
            "redundancy": redundancy,
            "never_skips": not self._skip_if_busy,
            "slots": slots,
            **of_disk((path, url), said),
            **bucket((path, url, storage_options), said),
            "keep_best": keep_best,
            "metric": metric,
            "mode": mode,
            "threads": threads,
            **(timeouts_s or {}),
        }
        origin = None if init_from is None else absolute(expanded(os.fsdecode(init_from)))
        session = Session(path, settings, pickled, _agent.said(agent), fresh)
        if settings["attempt_id"] and not attempt_id:  # All ranks are here, in a process group.
            session.nodes.meet(found)
        super().__init__(session, found, Beginning(fresh, origin, pickled))
        self._guarded = Guarded(self._session)
        self._saves = Saves()
        self._keeping = Keeping(self.settings, self.every)
        runs = [path] if url in (None, path) else [path, url]
        publisher = None
        if publish is not None:
            from tierkeep._weights._publish import Publisher  # Only here: most runs do not need it.

            publisher = Publisher(publish, runs, storage_options)
        self._publisher = publisher if found.rank == min(savers) else None
        self._session.callbacks.append(disk_failures(weakref.ref(self._saves)))
        _atexit.remember(self, self._session, self._saves)

    # -- properties --------------------------------------------------------------------------

    @property
    def last_error(self) -> TierkeepError | None:
        """The error of the last save that failed, if one has."""
        if self._session.is_ours:
            self._saves.settle()
        return self._saves.last_error

    def __repr__(self) -> str:
        agent = self.settings["agent"]
        mode = "embedded" if agent is None else f"with the agent at {os.fsdecode(agent)}"
        mode = mode if self._session.is_ours else f"of process {self._session.pid}"
        mode = mode if self.rank in self.settings["savers"] else f"{mode}, does not save"
        return (
            f"Checkpointer({self.settings['destination']!r}, rank {self.rank} of "
            f"{self.world_size} ({self._ranks.source}), {mode}, every={self.every}, "
            f"capture={self._capture!r}{', closed' if self._closed else ''})"
        )

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a Checkpointer cannot be copied or pickled, because it belongs to the process that "
            "made it: make one in each process"
        )

    # -- saving ------------------------------------------------------------------------------

    def step(
        self,
        step: int,
        state: Any,
        *,
        metrics: Mapping[str, float | None] | None = None,
        tags: Iterable[str] = (),
    ) -> Save | None:
        """Saves `state` if `step`, or a step since the last call, is divisible by `every`; else
        returns None at once.

        Raises:
            InvalidError: as `save`, but at the first call already, even if no save is due.
        """
        if self._wants(step):
            return self.save(step, state, metrics=metrics, tags=tags)
        self._keeping.was_not_saved(self._newest, metrics)
        return None

    def _wants(self, step: int) -> bool:
        """Whether `step` has to be saved. Called once for each step."""
        before, number = self._newest, self._completed(step)
        # A script that accumulates gradients may skip the numbers that `every` divides.
        is_passed = number - before > 1 and number // self.every > before // self.every
        self._steps += 1
        if self._steps == 1:
            self._keeping.check_multiples()
        if number < before and not self._went_back:
            self._went_back = True
            logger.warning(
                "step() was called with step %d after step %d, and tierkeep saves no step twice: "
                "count steps over all epochs and starts, as in epoch * len(loader) + batch",
                number,
                before,
            )
        if self.world_size == 1 and self._last_step.is_now(self._left_out.has_gradients):
            if self._session.opened is not None:
                self._handle.stop_requested(number, self.every, True)  # No tier skips this step.
            return True
        if (number % self.every and not is_passed) or not self._is_due(number):
            self._check_begun()
            return False
        self._is_asked = True
        return True

    def save(
        self,
        step: int,
        state: Any,
        *,
        metrics: Mapping[str, float | None] | None = None,
        tags: Iterable[str] = (),
    ) -> Save:
        """Saves `state` as the state after `step` completed training steps.

        Returns after the state is copied to RAM. With `capture="overlap"` it returns after all but
        the tensors of guarded optimizers are copied (on CUDA: the current stream waits for the
        copy, not the CPU). If a save fails later, training goes on: tierkeep logs the error at
        ERROR, keeps it in `last_error`, and raises it in `wait` of the returned `Save`.

        A second save of the same step returns the first one and adds new metrics and tags, as those
        of a late evaluation. It does not store weights that have changed since, and logs that at
        ERROR. tierkeep warns at the first NaN or infinity in the weights, and always keeps the
        newest checkpoint without them. `busy="skip"` never skips a save with metrics or tags. With
        one process alone, it does not skip a second save of a skipped step either: so
        `save(total, state)` after the loop always stores the last step.

        Args:
            step: completed training steps; must rise from save to save.
            state: the same tree each time.
            metrics: numbers to store with the checkpoint, by name; None values are left out.
            tags: words to store with the checkpoint.

        Raises:
            InvalidError: something in the state cannot be stored (the message has its path); or the
                run has checkpoints, and you have called neither `restore` nor used `fresh=True`; or
                the last `restore` failed, so this state does not continue the run.
            FencedError: a newer start of the job has taken over, another live process has this rank
                (the message has its pid), or this is a forked child.
            TierkeepError: the last `max_failures` saves have failed.
        """
        number = self._completed(step)
        self._saved_at = time.monotonic()
        self._raise_if_failing()
        self._begin_if_new()
        said = (numbers(metrics), words("tags", tags))
        self._keeping.was_saved(number, said[0])
        self._is_asked, self._is_extra = False, self._steps > 0 and not self._is_asked
        guarded = self._guarded.live() if self._capture == "overlap" else None
        self._left_out.tell(number, state)
        beside = self._script.beside(state)
        self._session.nodes.will_save()
        save = self._handle.save(number, beside, said, self._skip_if_busy, guarded)
        self._saves.add(save)
        if self._publisher is not None:
            self._publisher.look_at(state)
        return save

    def prepare(self, state: Any) -> None:
        """Reserves RAM for saves of `state` in the background, so that the first save does not wait
        for it. `restore` does this too. An optimizer has its full size only after its first step.

        Raises:
            InvalidError: the memory budget is too small (the message has the sum), or something
                in the state cannot be stored.
        """
        self._handle.prepare(state)

    def guard(self, *optimizers: Any) -> None:
        """Makes `optimizers` wait for the copy that `capture="overlap"` takes in the background.

        tierkeep may copy their parameters and state while forward and backward run; an optimizer
        waits for the copy before it steps or loads a state. On CUDA its stream waits, not the CPU.
        Call `fence` yourself before you write to these tensors in place, before you capture a CUDA
        graph, and before you replay one that changes them.

        Args:
            optimizers: of torch, with `register_step_pre_hook`.

        Raises:
            InvalidError: one of them has no such hook.
        """
        for optimizer in optimizers:
            self._guarded.add(optimizer)

    # -- pins, waits, stops ------------------------------------------------------------------

    def pin(self, step: int) -> None:
        """Keeps the checkpoint of `step` for ever. One rank or all ranks may call it.

        Raises:
            CheckpointNotFoundError: there is no complete checkpoint of that step.
        """
        self._handle.pin(step, True)
        if self._publisher is not None:
            self._publisher.send(step)

    def unpin(self, step: int) -> None:
        """Undoes `pin`: retention may delete the checkpoint of `step` again."""
        self._handle.pin(step, False)

    def wait_all(self, level: Level | None = None, timeout_s: float = _CLOSE_SECONDS) -> None:
        """Waits until all saves are done and the newest one has reached `level`; default: the most
        durable tier that it goes to.

        Raises:
            DeadlineError: this took longer than `timeout_s` seconds.
            TierkeepError: the newest save failed.
        """
        levels = ("ram", "peer", "disk", "object")[: 3 + ("object" in self.settings)]
        self._saves.wait_all(one_of("level", level or levels[-1], levels), timeout_s)

    def stop_requested(self) -> bool:
        """True if the training loop must end now, because the job got one of `stop_signals`.

            ckpt.step(step + 1, state)
            if ckpt.stop_requested():
                break

        Call it after each step. One process alone stops after the next step that `step` can save,
        whatever `every` is. Several ranks stop after the same step, and no rank waits for another:
        a rank with the signal proposes, at the next step divisible by `every`, the step two times
        `every` later. The first proposal counts, even if its rank dies, and the others find it at
        such a step. So the job stops after up to three times `every` steps, at one that `step`
        saves. This save goes to disk whatever `disk_every` says, and is never skipped.

        Ranks that drift apart by `every` steps or more may find the proposal too late: they stop at
        once, and a warning names both steps. If the run's directory does not answer, tierkeep logs
        this, and training goes on. Several ranks cannot agree before `restore` or the first save:
        until then it returns False.

        The first call installs the signal handlers, on the main thread. They also call the script's
        own handler for SIGTERM, or for a signal that `stop_signals` names. A second SIGTERM, more
        than a second later, ends the process at once.
        """
        asked = _stop.requested(self._stop_signals)
        if self.world_size == 1:
            newest = self._saves.newest
            asked = self._last_step.ends(asked, newest is not None and newest.step >= self._newest)
        if self._session.opened is None:
            return asked and self.world_size == 1
        return self._handle.stop_requested(self._newest, self.every, asked)

    # -- closing -----------------------------------------------------------------------------

    def close(self, timeout_s: float = _CLOSE_SECONDS) -> None:
        """Waits until the newest checkpoint is on disk and in the bucket, if it goes there. Then
        releases the rank. `disk_every` and `object_every` do not apply to the last step of a job
        with its own agents, nor to a single process's `save` after a loop of `step`.

        Raises:
            DeadlineError: `timeout_s` has passed. The checkpoint stays in the tiers it has reached.
            TierkeepError: the newest save failed.
        """
        if self._closed or not self._session.is_ours:
            return
        end = time.monotonic() + timeout_s
        try:
            newest = self._close(timeout_s)
        except BaseException:
            if self._publisher is not None:
                self._publisher.close(0)
            raise
        if self._publisher is not None:
            if newest is not None and not newest.progress().skipped:
                self._publisher.send(newest.step)
            self._publisher.close(end - time.monotonic())

    def _close(self, timeout_s: float) -> Save | None:
        """Closes the session. Returns the newest save, which is where it should be."""
        newest = self._saves.newest
        # Closing deletes slots that lie on disk, and with them a step that only they hold.
        is_final = self.world_size == 1 and (self._is_extra or self._session.has_slots_on_disk)
        is_final |= self._session.nodes.has_own_agents  # The next job may get other nodes.
        end = time.monotonic() + timeout_s
        if newest is not None and is_final:
            if "object" in self.settings:  # The last step would go ahead of kept steps that wait.
                self._saves.wait_for_uploads(time.monotonic() + timeout_s / 2)
            self._handle.end_with(newest.step)
        done = self._session.close(max(0.0, end - time.monotonic()), _HURRY_SECONDS, failed=False)
        if newest is None and self._steps:
            logger.warning(
                "step() was called %d times and saved nothing: every=%d, newest step %d. To keep "
                "the last step, call save(step, state) after the loop",
                self._steps,
                self.every,
                self._newest,
            )
        if not done:
            raise DeadlineError(not_there(newest, timeout_s))
        if newest is not None and not newest.progress().skipped:
            error = failure(newest, most_durable(newest))
            if error is not None and not isinstance(error, FencedError):
                run = os.fsdecode(self.settings["destination"])
                raise with_way_out(error, newest, run, self._keeping.gc_flags())
            if not is_final:
                self._keeping.was_closed(newest)
        return newest

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._closed or not self._session.is_ours:
            return
        if error is None or (isinstance(error, SystemExit) and error.code in (None, 0)):
            self.close()
            return
        self._hurry()

    def _hurry(self) -> None:
        """Closes within seconds. Raises nothing, because there is an exception already."""
        if self._publisher is not None:
            self._publisher.close(0)
        try:
            end = time.monotonic() + _HURRY_SECONDS
            self._session.fence(_HURRY_SECONDS)
            self._session.close(max(0.0, end - time.monotonic()), _HURRY_SECONDS, failed=True)
        except TierkeepError as trouble:
            logger.error("closing the Checkpointer failed: %s", trouble)

    def at_exit(self) -> None:
        """Called by `_atexit` at the end of the process, if nobody has closed this Checkpointer."""
        if self._closed or not self._session.is_ours:
            return
        if getattr(sys, "last_exc", None) or getattr(sys, "last_value", None):
            self._hurry()
            return
        try:
            self.close()
        except TierkeepError as trouble:
            logger.error("closing the Checkpointer at the end of the process failed: %s", trouble)

    def _is_due(self, step: int) -> bool:
        """Whether `every_minutes` allows to save `step`. All ranks get the same answer."""
        if not self._pause_s or self._keeping.singles_out(step):
            return True
        self._begin_if_new()
        return self._handle.is_due(step, time.monotonic() - self._saved_at >= self._pause_s)

    # -- helpers -----------------------------------------------------------------------------

    def _completed(self, step: int) -> int:
        try:
            number = operator.index(step)
        except TypeError:
            raise TypeError(
                f"step is a {type(step).__name__}: must be an int, the number of completed steps"
            ) from None
        if number < 0:
            raise InvalidError(f"step = {number}: must be 0 or more, the number of completed steps")
        if self._lost is not None:
            raise InvalidError(
                f"the restore of step {self._lost} failed, so this state does not continue the "
                "run, and a save would replace good checkpoints. Call restore again with a state "
                "that fits, or start over at step 0 with Checkpointer(..., fresh=True)"
            )
        self._newest = max(self._newest, number)
        return number

    def _raise_if_failing(self) -> None:
        self._saves.settle()
        if self._saves.failures >= self._max_failures:
            raise self._saves.last_error or BugError("a save failed without an error")
