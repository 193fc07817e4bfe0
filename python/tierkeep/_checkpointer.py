"""`Checkpointer`: the public handle of one rank on a run.

This module has the public methods and their documentation. The work is done in `_run`: `Session`
owns the rank, `Restorer` begins and resumes, and `Saver` saves, stops and closes.
"""

from __future__ import annotations

import inspect
import logging
import os
import sys
import weakref
from collections.abc import Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, NoReturn

from tierkeep._events import Callback
from tierkeep._facts import Restored, StepInfo
from tierkeep._loop.loop import Loop
from tierkeep._loop.options import check_options
from tierkeep._notes import add_note
from tierkeep._restore._differences import Strict
from tierkeep._restore._inference import outside_inference_mode
from tierkeep._restore._rename import Rename
from tierkeep._restore._request import Request
from tierkeep._run import _atexit, _rollback
from tierkeep._run._driver import Driver
from tierkeep._run._optimizer_guard import FENCE_SECONDS
from tierkeep._run._restorer import Restorer
from tierkeep._run._saver import Policy, Saver
from tierkeep._run._saves import Saves, disk_failures
from tierkeep._run._session import Session
from tierkeep._settings import _agent, _ranks
from tierkeep._settings._address import absolute, places
from tierkeep._settings._checks import (
    at_least_one,
    count,
    counts,
    flag,
    names,
    one_of,
    seconds,
    switch,
)
from tierkeep._settings._core import core_settings
from tierkeep._state._script import has_room_for_record
from tierkeep._tierkeep import Save
from tierkeep.errors import CorruptError, InvalidError, TierkeepError

if TYPE_CHECKING:
    from typing_extensions import Self

    from tierkeep._settings._replicas import Replicated

logger = logging.getLogger("tierkeep")

# How long `close` waits by default for the newest checkpoint to reach disk and bucket.
_CLOSE_SECONDS = 1800.0

Level = Literal["ram", "peer", "disk", "object"]


class Checkpointer:
    """Saves the state of a training job, and restores it after any failure.

        state = {"model": model, "optim": optimizer, "sched": scheduler}
        with tierkeep.Checkpointer("/ckpt/llama-7b", every="auto") as ckpt:
            for step, batch in ckpt.loop(state, total, data=loader):
                train(state, batch)

    `loop` restores, saves and stops. For a loop of another shape, use `restore`, `step` and `save`.
    A `step` is a number of completed training steps. The state is any tree of tensors (torch, JAX,
    numpy), plain values, and objects with `state_dict` and `load_state_dict`: put in the objects
    themselves. A save copies the state to RAM (files in /dev/shm, which survive the process). From
    there tierkeep copies it to disk and to a bucket while training continues; with an agent on the
    node, even after this process died.

    Many arguments default to an environment variable, such as `TIERKEEP_EVERY`. The manual's page
    "Settings" lists them. Others have none, such as `disk`, `fresh` and `init_from`.

    Args:
        destination: the run's directory, which may be shared or on each node's own disk; or a
            bucket URL, as in `s3://bucket/root/run` (`gs://`, `az://`, `file://`).
        disk: only for a destination in a bucket: a directory on this node. Checkpoints go to
            `<disk>/<run>` first, or beside it if another URL has that folder. Default: none.
        storage_options: settings of the bucket, under the names that Rust's `object_store` uses, as
            in `{"aws_endpoint": "http://host:9000"}`. They add to AWS_*, GOOGLE_* or AZURE_* in the
            environment.
        every: `step` saves the steps that are divisible by this number; default: 1. With `"auto"`,
            tierkeep chooses the steps for each tier from the cost of a save and the failure rate.
        disk_bytes_per_day_max, object_bytes_per_day_max: limits for `"auto"`; default: 1 TB a rank.
        every_minutes: `step` saves at most one of those steps every N minutes, the same on all
            ranks. Default: no limit. The ranks coordinate at every step divisible by `every`:
            choose `every` so that these steps are seconds apart.
        rank, world_size: the number of this process and the number of processes in the job.
            Default: from torch.distributed or jax.distributed if initialised; else from torchrun,
            mpirun, srun, Kubeflow or an indexed Job; else a single process.
        ranks: the ranks that save, the same list on all ranks; default: all. If all ranks have the
            same state, you can use `[0]`. On the other ranks `save` copies nothing, and the
            `Save` that it returns follows the checkpoint of the ranks that save. Such a rank
            restores the state of the nearest saving rank below it, or else of the first. It logs a
            warning if its own state differs from that one.
        replicated: CPU tensors that are identical on several ranks. Pass the same value on all
            ranks. Each such tensor is stored once, and the ranks divide the work. Every save
            compares their checksums, and fails with the tensor's name if they differ. Pass True for
            all tensors on all saving ranks; path patterns, as in `["model/*"]`; a list of ranks or
            a process group; or a mapping from patterns to one of these. In a mapping, the first
            match applies, and False marks per-rank tensors such as BatchNorm's running statistics
            and RNG states. Each rank always stores its own plain values. By default,
            `training_state` finds such tensors under DDP, on any device; False turns that off.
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
        slots: how many snapshots RAM holds for this rank. With 1, saves wait for the disk.
        disk_every: steps divisible by this number go to disk.
        disk_replicas: also write those steps to another node's disk. Default: on, if the run has
            replicas and no shared folder.
        keep_last, keep_every: keep the newest `keep_last` checkpoints on disk (default: 2), and all
            steps that are multiples of `keep_every`. Without a disk, both apply to the bucket.
        keep_best, metric, mode: also keep this many of the best checkpoints, on disk and in the
            bucket, regardless of `disk_every` and `object_every`. `metric` is the name of a number
            in `save(metrics=)`; `mode` is `"min"` if small values are good (a loss), `"max"` if
            large ones are (an accuracy). With several ranks, the lowest rank's metric is used.
        object_every: steps divisible by this number are uploaded to the bucket, one at a time: a
            slow bucket gets fewer checkpoints, each of them complete. Default: `disk_every`.
        object_every_minutes: upload at most one checkpoint every N minutes. Default: no limit.
        object_keep_last, object_keep_every: retention in the bucket, as on disk; default: 3, none.
        object_keep_hours: also keep the first checkpoint of every N hours in the bucket.
        object_bytes_per_second_max: the upload rate limit of this rank.
        object_compress: compress floats losslessly for the upload, if that saves space.
        capture: `"now"` (the default): `save` returns after everything is copied. `"overlap"`:
            tierkeep copies the tensors of optimizers given to `guard` in the background, and the
            next step of these optimizers waits for the copy.
        busy: what a save does while every slot is in use: `"wait"`, or `"skip"` the step, unless it
            is a multiple of `keep_every`. If rank 0 waits, all ranks do. Default: wait, but `step`
            skips while a node or a tier does not answer.
        fresh: start over at step 0, and abandon the checkpoints that are there, at every start.
            `restore(rollback_to=0)` does so once.
        init_from: what `restore` loads at step 0 if this run has no checkpoint yet: another run's
            newest checkpoint (in a bucket too, with the same `storage_options`), `hf://org/model`,
            a model's folder, a safetensors or `torch.save` file, or a step of DCP or Orbax. After
            the first checkpoint of this run, tierkeep ignores it. See `restore`.
        resume_from: like `init_from`, but keeps the optimizer and the step: a `torch.save` file, a
            step of DCP, Orbax or the Transformers Trainer, or a folder of these for the newest.
        resume_step: the step of `resume_from`. Default: the one in its content or its name.
        max_failures: after this many failed saves in a row, the next save raises the last error.
        check_state: False turns off the first save's warning about objects that the state lacks.
        stop_signals: the signals for `loop` and `stop_requested`, as in `["SIGUSR1"]`. Default:
            SIGTERM, and SIGUSR1 and SIGUSR2 (which Slurm and submitit send before the end) unless
            the script handles them itself. `loop` adds SIGINT.
        threads: the number of copy threads. By default, it depends on the size and the cores.
        publish: a repository of the Hugging Face Hub, as in `"hf://org/model"`. The lowest rank
            uploads the `model` of each pinned step and of the last step, which `close` waits for. A
            failed upload is logged, and does not affect training.
        allow_pickle: `module:Name` of types whose instances tierkeep may pickle and unpickle.
        timeouts_s: seconds by name, in place of the defaults: `lock_wait_s`, `attempt_wait_s`,
            `slot_wait_s`, `peer_wait_s`, `disk_wait_s`, `object_wait_s`, `object_grace_s`.

    tierkeep leaves no file and takes no lock before `restore` or the first save: a process that
    only reads (`steps`, `latest_step`, `restore(read_only=True)`) does not affect a running job.

    Raises:
        InvalidError: an argument is wrong; the message says what it must be.
    """

    def __init__(
        self,
        destination: str | os.PathLike[str],
        *,
        disk: str | os.PathLike[str] | None = None,
        storage_options: Mapping[str, str] | None = None,
        every: int | Literal["auto"] | None = None,
        every_minutes: float | None = None,
        disk_bytes_per_day_max: int | str | None = None,
        object_bytes_per_day_max: int | str | None = None,
        rank: int | None = None,
        world_size: int | None = None,
        ranks: Iterable[int] | None = None,
        replicated: Replicated | None = None,
        job: str | None = None,
        attempt_id: str | None = None,
        agent: _agent.AgentOption = None,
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
        resume_from: str | os.PathLike[str] | None = None,
        resume_step: int | None = None,
        max_failures: int | None = None,
        check_state: bool | None = None,
        stop_signals: Iterable[str | int] | None = None,
        threads: int | None = None,
        publish: str | None = None,
        allow_pickle: Iterable[str] = (),
        timeouts_s: Mapping[str, float] | None = None,
    ) -> None:
        fresh, check_state = flag(fresh), flag(check_state)
        disk_replicas, object_compress = flag(disk_replicas), flag(object_compress)
        if replicated is None and not switch("TIERKEEP_REPLICATED", default=True):
            replicated = False
        arguments = dict(locals())
        counts(arguments)
        path, url = places(destination, disk)
        policy = Policy.of(arguments)
        pickled = names(allow_pickle)
        found = _ranks.detect(rank, world_size)
        savers = _ranks.savers(ranks, found)
        settings = core_settings(arguments, (path, url), found, savers, policy.busy == "skip")
        origin = None if init_from is None else absolute(os.fsdecode(init_from))
        old = None if resume_from is None else absolute(os.fsdecode(resume_from))
        session = Session(path, settings, pickled, _agent.explicit_setting(agent), fresh)
        if settings["attempt_id"] and not attempt_id:  # All ranks are here, in a process group.
            session.nodes.meet(found)
        session.find_folder(asks_agent=False)
        # A comparison waits for the device, which an overlapped save must not do.
        session.store_once.is_allowed = replicated is None and policy.capture == "now"
        publisher = None
        if publish is not None:
            from tierkeep._weights._publish import Publisher  # Only here: most runs do not need it.

            publisher = Publisher(publish, session.addresses, storage_options)
        self._session, self._ranks, self._policy = session, found, policy
        self._publisher = publisher if found.rank == min(savers) else None
        self._saves = Saves(accepts_skips=policy.busy == "skip")
        self._restorer = Restorer(session, self._saves, fresh, origin, old, resume_step)
        self._saver = Saver(session, self._restorer, self._saves, policy, self._publisher)
        self._driver = Driver(session, self._restorer, self._saver)
        session.callbacks.append(disk_failures(weakref.ref(self._saves)))
        _atexit.remember(self, session, self._saver)

    # -- properties --------------------------------------------------------------------------

    @property
    def rank(self) -> int:
        """The rank of this process."""
        return self._ranks.rank

    @property
    def world_size(self) -> int:
        """How many processes the job has."""
        return self._ranks.world_size

    @property
    def settings(self) -> dict[str, Any]:
        """The effective settings, including defaults and environment variables."""
        return self._session.settings

    @property
    def every(self) -> int:
        """`step` saves the steps that are divisible by this number. It is 1 with `every="auto"`."""
        return self._policy.every

    @every.setter
    def every(self, every: int) -> None:
        self._policy.every, self._policy.auto = every, None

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
        run = self.settings.get("object") or self.settings["destination"]
        every = "'auto'" if self._policy.auto else self.every
        return (
            f"Checkpointer({run!r}, rank {self.rank} of "
            f"{self.world_size} ({self._ranks.source}), {mode}, every={every}, "
            f"capture={self._policy.capture!r}{', closed' if self._session.closed else ''})"
        )

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a Checkpointer cannot be copied or pickled, because it belongs to the process that "
            "made it: make one in each process"
        )

    def loop(
        self,
        state: Any,
        total: int,
        data: Any = None,
        *,
        accumulate: int | None = None,
        **restore: Any,
    ) -> Loop:
        """Restores `state`, and returns the remaining steps of 1 to `total`. Call it on all ranks.

            for step, batch in ckpt.loop(state, total, data=loader):
                train(state, batch)

        When a step ends, the loop saves it if that is due, and always the last one. It adds the
        global random number generators and the position in the data. A `break` or an exception
        saves nothing, so the next start goes on; `Loop.finish` ends a run early for good.

        After a stop signal or a first Ctrl-C, all ranks save one step within seconds, whatever
        `every` is. The loop then closes the Checkpointer, and exits with 128 plus the signal's
        number. In a notebook, Ctrl-C saves and then raises `KeyboardInterrupt`.

        Args:
            state: as for `restore`. With JAX, read and assign `Loop.state` in each step.
            total: the number of steps in the whole run, such as `epochs * len(loader)`.
            data: a `DataLoader`, or any iterable of batches. The loop repeats it, and calls its
                `set_epoch`, or that of its sampler and data set. Without it, the loop yields only
                the numbers of the steps.
            accumulate: each step gets a list of so many batches, which may span two epochs.
            restore: the arguments of `restore`. With `read_only=True`, the loop saves nothing.

        Raises:
            InvalidError: as `restore` and `save`; or, in the loop, the data has no more batches.
        """
        check_options(restore, inspect.signature(self.restore), inspect.signature(Checkpointer))
        if total is None:
            raise InvalidError("total = None: must be the number of steps in the whole run")
        count("total", total)
        if accumulate is not None:
            accumulate = at_least_one("accumulate", accumulate)
            if data is None:
                raise InvalidError("accumulate is a number of batches for each step: add data=")
        return Loop(self, self._driver, state, int(total), data, accumulate, restore)

    # -- reading -------------------------------------------------------------------------------

    def counters(self) -> dict[str, float]:
        """Returns counts of saves, bytes, seconds and failures since the first restore or save."""
        return self._session.counters()

    def steps(self) -> list[StepInfo]:
        """Lists the checkpoints in all tiers, oldest first, including incomplete ones."""
        return self._session.steps()

    def latest_step(self) -> int | None:
        """Returns the step that `restore` would load now, or None if there is none."""
        return self._session.reader().latest_step()

    def on_event(self, callback: Callback) -> Callback:
        """Calls `callback` with each `Event`, on a background thread. Usable as a decorator."""
        self._session.callbacks.append(callback)
        return callback

    @outside_inference_mode
    def restore(
        self,
        state: Any,
        *,
        step: int | None = None,
        attempt: int | None = None,
        rollback: bool = False,
        rollback_to: int | str | None = None,
        read_only: bool = False,
        accept_older: bool | None = None,
        strict: Strict = True,
        include: Iterable[str] | None = None,
        exclude: Iterable[str] | None = None,
        rename: Rename | None = None,
        cast: bool = False,
        grow: Iterable[str] = (),
    ) -> Restored | None:
        """Restores the newest complete checkpoint into `state`, from the nearest tier.

        tierkeep reads the bytes straight into the tensors of `state`, creates what does not exist
        yet (a new optimizer's moments), and loads objects by their `load_state_dict`. It checks all
        names, shapes and dtypes first: if anything differs, `state` stays unchanged. Call `restore`
        on all ranks, before the first save: it also registers this start of the job.

        If the run has no checkpoint and `init_from` was given, `restore` loads weights from there:
        torch modules as their library would, and the tensors and JAX arrays in `state`. A partly
        filled model is an error, but a counter or a new module beside a complete one is not. With
        `strict=False`, all tensors that are missing or of another shape keep the script's values; a
        warning names them. Use this for a new head or adapter. Optimizers, other objects and plain
        values stay unchanged, unless the source is a run and `include` names them. `include`
        applies to every restore, so remove it once this run has its own checkpoints.

        Args:
            state: the same tree that you pass to `save`.
            step: restore this step instead of the newest. An older step also needs `rollback=True`
                or `read_only=True`.
            attempt: the number of the attempt that saved the step, if several did.
            rollback: abandon the checkpoints that are newer than `step`, at every call.
            rollback_to: go back to this step once, and keep the settings of torch optimizers that
                the script has changed, such as the learning rate. 0 starts over. Later starts
                resume as usual. To go back to the same step again, add a new label: `"500:again"`.
            read_only: take no lock and write nothing. This is safe while the job is training.
            accept_older: if a node or a tier with a newer step is away, False raises. The default
                falls back with a warning, and True does so however old the step is.
            strict: if False, skip names that only one side has and cast floats of another dtype,
                and log both. If `"state"`, skip only names that the state lacks; this is the
                default if a different set of ranks saved the checkpoint.
            include: glob patterns over paths, as in `["model/*"]`: restore only what matches.
            exclude: glob patterns for values that must stay unchanged, also inside objects, as in
                `["optim/param_groups/*/lr", "sched/base_lrs"]`.
            rename: maps saved paths to those in `state`: a dict, or a function that gets each
                tensor's path.
            cast: cast floats to the dtype that the state has; this is logged.
            grow: glob patterns for tensors that may have more rows than were saved, such as
                `["model/*embed_tokens.weight", "model/lm_head.weight"]` after the vocabulary has
                grown. The new rows keep the script's values; this is logged. The optimizer's
                moments of such a tensor do not fit: `exclude` them.

        Returns:
            The step and the restored state, or None if the run has no checkpoint. If `init_from`
            fills an immutable state, such as a `TrainState`, the result has the new one at step 0.

        Raises:
            MismatchError: the checkpoint does not fit `state`; `differences` lists every reason.
            CheckpointNotFoundError: the run has no such step.
            CorruptError: no tier has an intact copy. If `restore` finds this while it reads, the
                tensors of `state` are left with a mix of old and new bytes.
            UnavailableError: a tier that may have a newer checkpoint does not answer.
            FencedError: another live process owns this rank of the run; the message has its pid.
            InvalidError: the state cannot be saved, because it contains an unsupported value or
                exceeds the memory budget.
        """
        grow = (grow,) if isinstance(grow, str) else tuple(grow)
        rollback, read_only, accept_older = map(flag, (rollback, read_only, accept_older))
        request = Request(read_only, flag(strict), include, exclude, rename, flag(cast), grow)
        self._restorer.check(state, request)
        if rollback_to is not None and not has_room_for_record(state):
            raise InvalidError(
                f"the state is a {type(state).__name__}, which has no place to record rollback_to: "
                'pass a dict, as in {"model": model}'
            )
        self._restorer.script.look(state)
        found = self._restorer.find(
            step,
            attempt,
            rollback=rollback,
            read_only=read_only,
            accept_older=accept_older,
            rollback_to=_rollback.parse(rollback_to),
        )
        try:
            return self._restorer.restore(found, state, request)
        except CorruptError as error:
            if found is not None and not read_only and step is None:
                add_note(error, "The next start skips this step and restores the one before")
            raise

    # -- saving ------------------------------------------------------------------------------

    def step(
        self,
        step: int,
        state: Any,
        *,
        metrics: Mapping[str, float | None] | None = None,
        tags: Iterable[str] = (),
    ) -> Save | None:
        """Saves `state` if `step`, or a step since the last call, is divisible by `every`, or if
        `every="auto"` chooses it or `keep_best` needs it; else returns None at once.

        Raises:
            InvalidError: as `save`, but at the first call already, even if no save is due.
        """
        if self._saver.wants(step, metrics):
            return self.save(step, state, metrics=metrics, tags=tags)
        self._saver.skip(state)
        return None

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
        copy, not the CPU). If a save fails later, training continues: tierkeep logs the error at
        ERROR, keeps it in `last_error`, and raises it in `wait` of the returned `Save`.

        A second save of the same step returns the first one and adds new metrics and tags, as those
        of a late evaluation. It does not store weights that have changed since, and logs that at
        ERROR. tierkeep warns at the first NaN or infinity in the weights, and always keeps the
        newest checkpoint without them. `busy="skip"` never skips a save with metrics or tags. In a
        single-process job, it does not skip a second save of a skipped step either: so
        `save(total, state)` after the loop always stores the last step.

        After `stop_requested` has ended a loop at a saved step, a later step that was not passed to
        `step` may not have been trained. It is stored, but the run resumes from the stop's step.

        Args:
            step: completed training steps; must increase from save to save.
            state: the same tree each time.
            metrics: numbers to store with the checkpoint, by name; None values are left out.
            tags: strings to store with the checkpoint.

        Raises:
            InvalidError: something in the state cannot be stored (the message has its path); or the
                run has checkpoints, and you have called neither `restore` nor used `fresh=True`; or
                the last `restore` failed, so this state does not continue the run.
            FencedError: a newer start of the job has taken over, another live process has this rank
                (the message has its pid), or this is a forked child.
            TierkeepError: the last `max_failures` saves have failed.
        """
        return self._saver.save(step, state, metrics, tags)

    def prepare(self, state: Any) -> None:
        """Reserves RAM for saves of `state` in the background, so that the first save does not wait
        for it. `restore` does this too. An optimizer has its full size only after its first step.

        Raises:
            InvalidError: the memory budget is too small, or a value in the state cannot be stored.
        """
        self._session.place_near(state)
        self._session.handle.prepare(self._session.store_once.expected(state))

    def guard(self, *optimizers: Any) -> None:
        """Makes `optimizers` wait for the copy that `capture="overlap"` takes in the background.

        tierkeep may copy their parameters and state while forward and backward run; an optimizer
        waits for the copy before it steps or loads a state. On CUDA its stream waits, not the CPU.
        Call `fence` yourself before you write to these tensors in place, before you capture a CUDA
        graph, and before you replay one that changes them.

        Args:
            optimizers: PyTorch optimizers, or others with `register_step_pre_hook`.

        Raises:
            InvalidError: one of them has no such hook.
        """
        for optimizer in optimizers:
            self._saver.guarded.add(optimizer)

    def fence(self, timeout_s: float = FENCE_SECONDS) -> None:
        """Waits for the background copy of `capture="overlap"`. Afterwards, you may change any
        tensor in place, or capture a CUDA graph.

        Raises:
            DeadlineError: the copy took longer than `timeout_s` seconds.
        """
        self._session.wait_for_copy(timeout_s)
        if self._session.is_ours:
            self._session.stager.pause_pinning()

    # -- pins, waits, stops ------------------------------------------------------------------

    def pin(self, step: int) -> None:
        """Keeps the checkpoint of `step` for ever. One rank or all ranks may call it.

        Raises:
            CheckpointNotFoundError: there is no complete checkpoint of that step.
        """
        count("step", step)
        self._session.handle.pin(step, True)
        if self._publisher is not None:
            self._publisher.send(step)

    def unpin(self, step: int) -> None:
        """Undoes `pin`: retention may delete the checkpoint of `step` again."""
        count("step", step)
        self._session.handle.pin(step, False)

    def wait_all(self, level: Level | None = None, timeout_s: float = _CLOSE_SECONDS) -> None:
        """Waits until all saves are done and the newest one has reached `level`; default: the most
        durable tier that it goes to.

        Raises:
            DeadlineError: this took longer than `timeout_s` seconds.
            TierkeepError: the newest save failed.
        """
        levels = ("ram", "peer", "disk", "object")[: 3 + ("object" in self.settings)]
        seconds("timeout_s", timeout_s)
        self._saves.wait_all(one_of("level", level or levels[-1], levels), timeout_s)

    def stop_requested(self) -> bool:
        """True if the training loop must end now, because the job got one of `stop_signals`.

            ckpt.step(step + 1, state)
            if ckpt.stop_requested():
                break

        Call it after each step. A single process stops after the next step that `step` can save,
        whatever `every` is. Several ranks stop after the same step, and no rank waits for another:
        a rank with the signal proposes, at the next step divisible by `every`, the step two times
        `every` later. The first proposal counts, even if its rank dies, and the others find it at
        such a step. So the job stops after up to three times `every` steps, at one that `step`
        saves. This save goes to disk regardless of `disk_every`, and is never skipped.

        Ranks that drift apart by `every` steps or more may find the proposal too late: they stop at
        once, and a warning names both steps. If the run's directory does not answer, tierkeep logs
        this, and training continues. Several ranks cannot agree before `restore` or the first save:
        until then it returns False.

        The first call installs signal handlers, which end with `close`. They also call the script's
        own handler for SIGTERM, or for a signal that `stop_signals` names. A second SIGTERM, more
        than a second later, ends the process at once. If the loop runs in another thread, call
        this once on the main thread first: otherwise it cannot see signals, and logs a warning.
        """
        return self._saver.stop_requested()

    # -- closing -----------------------------------------------------------------------------

    def close(self, timeout_s: float | None = None) -> None:
        """Waits until the newest checkpoint is on disk and in the bucket, whatever their schedules
        say. Then releases the rank. Logs a warning if the last steps were trained but not saved.

        Raises:
            DeadlineError: `timeout_s` has passed, or by default 30 minutes without progress. The
                checkpoint stays in the tiers it has reached.
            TierkeepError: the newest save failed, or was skipped in an outage.
        """
        self._saver.close(None if timeout_s is None else seconds("timeout_s", timeout_s))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if not self._session.is_usable:
            return
        if error is None or (isinstance(error, SystemExit) and error.code in (None, 0)):
            self.close()
            return
        self._saver.abort()

    def at_exit(self) -> None:
        """Called by `_atexit` at the end of the process, if nobody has closed this Checkpointer."""
        if not self._session.is_usable:
            return
        if getattr(sys, "last_exc", None) or getattr(sys, "last_value", None):
            self._saver.abort()
            return
        try:
            self.close()
        except TierkeepError as trouble:
            logger.error("closing the Checkpointer at the end of the process failed: %s", trouble)


def driver(ckpt: Checkpointer) -> Driver:
    """The interface of `ckpt` for adapters. It is a function to keep it out of the public API."""
    return ckpt._driver  # noqa: SLF001
