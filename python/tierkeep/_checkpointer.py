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

from tierkeep._advice import WayIn
from tierkeep._facts import Restored, StepInfo
from tierkeep._job import launcher
from tierkeep._loop.loop import Limit, Loop
from tierkeep._loop.options import check_options
from tierkeep._notes import add_note
from tierkeep._ranks import identity
from tierkeep._restore._differences import Strict
from tierkeep._restore._inference import outside_inference_mode
from tierkeep._restore._rename import Rename
from tierkeep._restore._request import Request
from tierkeep._run import _atexit, _new_settings, _rollback
from tierkeep._run._driver import Driver
from tierkeep._run._events import Callback
from tierkeep._run._optimizer_guard import FENCE_SECONDS
from tierkeep._run._restorer import Restorer
from tierkeep._run._saver import Policy, Saver
from tierkeep._run._saves import Saves, disk_failures
from tierkeep._run._session import Session
from tierkeep._settings import _agent, _ignored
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

    The method `loop` restores the newest checkpoint, saves while you train, and stops the job after
    a signal. If your training loop has another shape, call `restore`, `step` and `save` yourself.

    The state is everything that you want to save. It can be any tree, such as nested dicts and
    lists, of tensors (torch, JAX or numpy), plain values, and objects that have `state_dict` and
    `load_state_dict`. Put such an object itself into the state, and not its `state_dict()`. A
    checkpoint is identified by its step, which is the number of completed training steps. It
    consists of one shard from each rank (training process) that saves. A run is one experiment with
    all its checkpoints, and every launch or restart of its job is called a start.

    A save copies the state to files in /dev/shm, which are in RAM and survive a crash of the
    process. While training continues, tierkeep copies the checkpoint from there to the other tiers
    of storage that the run has: the RAM of other nodes, a disk, and a bucket. If the node has an
    agent, which is a background process of tierkeep, this copying continues even after the training
    process has died. In the API, the tiers are named `"ram"`, `"peer"` (another node's RAM),
    `"disk"` and `"object"` (the bucket).

    Many arguments take their default from an environment variable, such as `TIERKEEP_EVERY` for
    `every`. The manual's page "Settings" lists these variables. Some arguments have no variable,
    such as `disk`, `fresh` and `init_from`.

    Args:
        destination: Where the run is stored. This is either a directory or a bucket URL, such as
            `s3://bucket/root/run`. The directory may be shared by all nodes, or be on each node's
            own disk. A URL may also begin with `gs://`, `az://` or `file://`.
        disk: A directory on this node, which you can pass only if `destination` is a bucket URL.
            Checkpoints are then written to `<disk>/<run>` before they are uploaded, where `<run>`
            is the last part of the URL. If a run with another URL already uses that folder,
            tierkeep chooses a folder beside it. By default, a run in a bucket uses no disk.
        storage_options: Settings for the connection to the bucket, as in
            `{"aws_endpoint": "http://host:9000"}`. The keys are those of the Rust library
            `object_store`. They apply in addition to the environment variables `AWS_*`, `GOOGLE_*`
            or `AZURE_*`.
        every: The number of steps between two saves. The methods `loop` and `step` save each step
            that is a multiple of this number. The default is 1. With `"auto"`, tierkeep chooses the
            steps for each tier itself, based on the cost of a save and on how often failures occur.
        disk_bytes_per_day_max, object_bytes_per_day_max: With `every="auto"`, these limit how much
            each rank writes per day to the disk and to the bucket. The default for both is 1 TB.
        every_minutes: Save at most once in this many minutes. The saved steps are still multiples
            of `every`. At each such multiple, the ranks communicate to agree on whether to save, so
            choose an `every` whose multiples are seconds apart. By default, there is no such limit.
        rank, world_size: The number of this process, and the number of processes in the job. By
            default, tierkeep takes them from torch.distributed or jax.distributed, if one of these
            is initialized. Otherwise it takes them from the launcher: torchrun, mpirun, srun,
            Kubeflow or an indexed Kubernetes Job. Without any of these, it assumes a single
            process.
        ranks: The ranks that save. Pass the same list on all ranks. By default, all ranks save, but
            if they all have the same state, you can pass `[0]`. The other ranks still call `save`
            and `restore`. On such a rank, `save` copies nothing, and returns a `Save` with which
            you can wait for the saving ranks. `restore` gives it the state of the nearest saving
            rank with a lower number, or of the first saving rank if there is no lower one. A rank
            that does not save logs a warning if its own state differs from the one that it would
            restore.
        replicated: Declares which CPU tensors are identical on several ranks, so that tierkeep
            stores each of them only once. You do not need it if the state holds a DDP model, or
            comes from `tierkeep.torch.training_state`: tierkeep then finds those tensors itself, on
            any device, unless you pass False. To declare them yourself, pass the same value on all
            ranks, in one of four forms. True declares all tensors identical on all saving ranks. A
            list of path patterns, such as `["model/*"]`, declares only those tensors identical. A
            list of ranks or a process group declares all tensors identical on those ranks. A dict
            maps patterns to one of these forms, or to False for tensors that differ, such as
            BatchNorm's running statistics and RNG states, and its first matching pattern applies.
            The ranks divide the work of storing the identical tensors. Every save compares their
            checksums, and fails with the tensor's name if they differ. Plain values, such as
            numbers, are always stored by each rank.
        job: A name for the job that stays the same across restarts. tierkeep does not resume a run
            that belongs to a job with another name. By default, it derives the name from the
            scheduler or the launcher, if it can.
        attempt_id: An ID of 32 hexadecimal digits, by which the ranks recognize that they belong to
            the same launch of the job. The API calls a launch an attempt. The ID must be new at
            each launch, and the same on all ranks. By default, rank 0 creates one and sends it over
            the process group. Without a process group, the other ranks look for the attempt that
            rank 0 has begun on their machine.
        agent: The agent to use. An agent manages the node's checkpoints in RAM, and outlives this
            process. Pass the path of an agent's socket, `"job"` to make the job start agents of its
            own, or False to use no agent. By default, tierkeep uses the agent that listens on this
            node. If there is none, a job on several nodes starts its own agents. On a shared
            folder, it does without them if they do not fit or cannot reach each other.
        ram_dir: The directory for the checkpoints in RAM, which should be on a tmpfs. Several jobs
            may share it. The default is `/dev/shm/tierkeep-<uid>`. If the job uses an agent, the
            agent's settings determine the directory.
        ram_bytes_max: How much memory all files under `ram_dir` may use together, as in `"64GiB"`.
            The default is a share of the free memory.
        replicas: How many other nodes keep a copy of each rank's shard in their RAM. A checkpoint
            survives the loss of this many nodes at once. The maximum is 16. The default is 1 if the
            nodes have agents that are connected to each other, and 0 otherwise. On a shared folder,
            the job's own agents keep this default replica only while memory is spare.
        redundancy: How other nodes protect a shard. With `"copies"`, the default, they keep full
            copies. With `"xor:8"`, groups of 8 nodes keep the XOR of their shards (parity) instead,
            and each group can lose one node. A node then needs RAM for 2.3 times the size of its
            state, instead of 4 times.
        slots: How many copies of its shard this rank keeps in RAM. Each copy occupies one slot,
            which a later save reuses. With only one slot, a save has to wait until the previous
            checkpoint is on disk.
        disk_every: A saved step is written to disk if it is a multiple of this number. The default
            is 1.
        disk_replicas: Whether the steps that go to disk are also written to another node's disk. By
            default, they are if the run has replicas and no shared folder.
        keep_last, keep_every: Which checkpoints stay on disk. tierkeep keeps the newest `keep_last`
            checkpoints, which is 2 by default, and all steps that are multiples of `keep_every`. If
            the run has no disk, both arguments apply to the bucket.
        keep_best, metric, mode: In addition, keep the `keep_best` best checkpoints. They are stored
            on disk and in the bucket, regardless of `disk_every` and `object_every`. `metric` names
            the value to compare, which is a key of the `metrics` that you pass to `save`. Set
            `mode` to `"min"` if small values are good, as for a loss, or to `"max"` if large values
            are good, as for an accuracy. With several ranks, the lowest rank's value is used.
        object_every: A saved step is uploaded to the bucket if it is a multiple of this number. The
            default is the value of `disk_every`. tierkeep uploads one checkpoint at a time, so a
            slow bucket gets fewer checkpoints, but each of them is complete.
        object_every_minutes: Upload at most one checkpoint every N minutes. By default, there is no
            such limit.
        object_keep_last, object_keep_every: These do for the bucket what `keep_last` and
            `keep_every` do for the disk. By default, the bucket keeps the newest 3 checkpoints, and
            no multiples.
        object_keep_hours: In addition, the bucket keeps the first checkpoint of every N hours.
        object_bytes_per_second_max: The highest rate at which this rank uploads to the bucket.
        object_compress: If True, floating-point tensors are compressed without loss for the upload,
            provided that this saves space.
        capture: When the state is copied to RAM. With `"now"`, the default, `save` returns after it
            has copied everything. With `"overlap"`, tierkeep copies some tensors in the background
            while training continues: the parameters and state of the optimizers that you have
            passed to `guard`. The next step of these optimizers waits for that copy.
        busy: What a save does if all slots in RAM are in use. With `"wait"`, it waits for a free
            slot. With `"skip"`, the step is not saved, unless it is a multiple of `keep_every`. If
            rank 0 waits for a slot, the other ranks wait too. By default, a save waits, with one
            exception: the method `step` skips the save during an outage, that is, while a node or a
            tier does not answer.
        fresh: If True, the job starts over at step 0, and abandons the run's existing checkpoints,
            so that it will not resume from them. This happens at every start, also at a restart
            after a crash. To start over only once, use `restore(rollback_to=0)`.
        init_from: The weights that a new run starts from, at step 0. `restore` loads them if this
            run has no checkpoint yet, and ignores them once it has one. You can pass a model on the
            Hugging Face Hub (`hf://org/model`), a model's folder, a safetensors or `torch.save`
            file, or a checkpoint of Orbax or of PyTorch Distributed Checkpoint (DCP). You can also
            pass another tierkeep run, whose newest checkpoint is then loaded. If that run is in a
            bucket, it is read with the same `storage_options`. See `restore` for the details.
        resume_from: Another tool's checkpoint that a new run continues from. This works like
            `init_from`, but also takes over the optimizer's state and the step. You can pass a
            `torch.save` file, or a checkpoint of DCP, Orbax or the Transformers Trainer. If you
            pass a folder with several of these, tierkeep loads the newest.
        resume_step: The step at which the checkpoint in `resume_from` was saved. By default,
            tierkeep reads it from that checkpoint's content or name.
        max_failures: After this many saves in a row have failed, the next save raises the last
            error. By default, there is no such limit.
        check_state: By default, the first save warns about objects that you seem to have left out
            of the state. Pass False to turn this warning off.
        stop_signals: The signals that make `loop` and `stop_requested` stop the job, as in
            `["SIGUSR1"]`. The default is SIGTERM, SIGUSR1 and SIGUSR2. Slurm and submitit send
            SIGUSR1 or SIGUSR2 before they end a job. If your script has its own handler for one of
            these two, that signal is left out of the default. `loop` also stops on SIGINT (Ctrl-C).
        threads: The number of threads that copy the state. By default, it depends on the size of
            the state and on the number of cores.
        publish: A repository on the Hugging Face Hub, as in `"hf://org/model"`. The lowest rank
            uploads the state's entry `model` to it, for each step that you `pin` and for the last
            step. `close` waits for the upload of the last step. A failed upload is logged, and does
            not affect training.
        allow_pickle: The types whose instances tierkeep may pickle and unpickle. Write each type as
            `"module:Name"`.
        timeouts_s: Timeouts that replace the defaults, as a mapping from a name to a number of
            seconds. The names are `lock_wait_s`, `attempt_wait_s`, `slot_wait_s`, `peer_wait_s`,
            `disk_wait_s`, `object_wait_s` and `object_grace_s`. The manual's page "Settings"
            explains each of them.

    Only one job at a time can save to a run, so a Checkpointer locks the run when you first save or
    call `restore`. Merely creating one takes no lock and leaves no file. Neither do `steps`,
    `latest_step` and `restore(read_only=True)`, so another process can make these calls without
    affecting the job that is training.

    Raises:
        InvalidError: An argument is wrong. The message explains what it must be.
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
        found = identity.detect(rank, world_size)
        savers = identity.savers(ranks, found)
        if found.rank == 0:
            _ignored.warn_of_flags(launcher.flags(), arguments, has_disk=path != url)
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
        """The number of processes in the job."""
        return self._ranks.world_size

    @property
    def settings(self) -> dict[str, Any]:
        """The settings in effect, including those from defaults and environment variables."""
        return self._session.settings

    @property
    def every(self) -> int:
        """The number of steps between two saves: the method `step` saves each multiple of it. With
        `every="auto"`, this property is 1.
        """
        return self._policy.every

    @every.setter
    def every(self, every: int) -> None:
        self._policy.every, self._policy.auto = every, None
        self._policy.is_default = False

    @property
    def last_error(self) -> TierkeepError | None:
        """The error of the most recent save that failed, or None if no save has failed."""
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
        total: int | None = None,
        data: Any = None,
        *,
        epochs: int | None = None,
        accumulate: int | None = None,
        **restore: Any,
    ) -> Loop:
        """Restores `state`, and returns a `Loop` over the steps that remain to be trained. Steps
        are numbered from 1. Pass either `total` or `epochs`, and call this method on all ranks.

            for step, batch in ckpt.loop(state, total, data=loader):
                train(state, batch)

        At the end of each step, the loop saves the state if a save is due. It always saves the last
        step. Along with your state, it saves the global random number generators and the position
        in the data. If you leave the loop with `break` or an exception, it does not save, and the
        next start continues training from the newest checkpoint. To end a run early and for good,
        call `Loop.finish`.

        After one of the `stop_signals` or a first Ctrl-C, all ranks save the same step within
        seconds, regardless of `every`. The loop then closes the Checkpointer, and exits the process
        with the code 128 plus the signal's number. In a notebook, Ctrl-C saves and then raises
        `KeyboardInterrupt`.

        Args:
            state: The state to restore and to save, as for `restore`. JAX arrays cannot be changed
                in place, so with JAX, read the state from `Loop.state` in each step, and assign the
                new state to it.
            total: The number of steps in the whole run.
            data: A `DataLoader`, or any other iterable of batches. The loop iterates over it again
                for each epoch, and calls `set_epoch` on it, or on its sampler and data set. If you
                pass no data, the loop yields only the step numbers.
            epochs: The number of epochs in the whole run, in place of `total`. It stays
                right if you resume with another batch size or other ranks. The data must have a
                length. If that differs between ranks, the longest one counts, and the other ranks
                begin their data again early.
            accumulate: The number of batches in each step, for gradient accumulation. The loop then
                yields a list of this many batches. With `total`, they may come from two epochs.
                With `epochs`, the last list of an epoch may be shorter.
            restore: Other keyword arguments are passed to the method `restore`. With
                `read_only=True`, the loop saves nothing.

        Raises:
            InvalidError: It is raised for the same reasons as in `restore` and `save`. The loop
                also raises it if the data yields no more batches.
        """
        check_options(restore, inspect.signature(self.restore), inspect.signature(Checkpointer))
        if total is None and epochs is None:
            raise InvalidError(
                "total = None: pass the number of steps in the whole run, or pass epochs="
            )
        if total is not None and epochs is not None:
            raise InvalidError(
                f"total = {total!r} and epochs = {epochs!r} both say how long the run is: pass "
                "only one. To stop earlier than the epochs say, call loop.finish()"
            )
        count("total", total)
        count("epochs", epochs)
        limit = Limit(None, int(epochs or 0)) if total is None else Limit(int(total), None)
        if accumulate is not None:
            accumulate = at_least_one("accumulate", accumulate)
            if data is None:
                raise InvalidError("accumulate is a number of batches for each step: add data=")
        self._session.advisor.way_in = WayIn.LOOP
        return Loop(self, self._driver, state, limit, data, accumulate, restore)

    # -- reading -------------------------------------------------------------------------------

    def counters(self) -> dict[str, float]:
        """Returns a dict of statistics about this rank's saves and restores, which you can log with
        your other metrics.

        For example, `saves` and `saves_failed` count the saves that succeeded and failed,
        `stall_seconds` is the total time for which saves have blocked training, and `disk_bytes`
        and `object_bytes` count the bytes that were written to the disk and to the bucket. All
        values are 0 until this Checkpointer's first restore or save.
        """
        return self._session.counters()

    def steps(self) -> list[StepInfo]:
        """Lists the checkpoints in all tiers, oldest first, including incomplete ones."""
        return self._session.steps()

    def latest_step(self) -> int | None:
        """Returns the step that `restore` would load now, or None if the run has no checkpoint."""
        return self._session.reader().latest_step()

    def on_event(self, callback: Callback) -> Callback:
        """Registers `callback`, which tierkeep then calls with each `Event`, on a background
        thread. You can also use this method as a decorator.
        """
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
        apply_changes: bool | None = None,
    ) -> Restored | None:
        """Restores the newest complete checkpoint into `state`, from the nearest tier that has it.

        Call `restore` on all ranks before the first save, because it also registers this start of
        the job with the run.

        tierkeep first compares all names, shapes and dtypes with those in the checkpoint. If
        anything differs, it raises an error and leaves `state` unchanged. Otherwise it reads the
        bytes directly into the tensors of `state`, and loads objects with their `load_state_dict`.
        It also creates the tensors that do not exist yet, such as the moments of a new optimizer.

        If the run has no checkpoint and you have passed `init_from` to the Checkpointer, `restore`
        loads the weights from that source. It loads each torch module as the module's own library
        would, and also fills the tensors and JAX arrays in `state`. It is an error if the source
        has only some of a model's tensors. But once one model is filled completely, the state may
        have other entries that the source lacks, such as a counter or a new module. If your model
        has a new head or adapter, pass `strict=False`. All tensors that the source lacks, or has in
        another shape, then keep the values that your script gave them, and a warning names them.

        `init_from` normally loads only weights, and leaves optimizers, other objects and plain
        values unchanged. If it names another tierkeep run, you can load these too by listing them
        in `include`. Remove that `include` once your run has checkpoints of its own, because a
        resume would otherwise restore only the listed parts.

        Args:
            state: The same tree that you pass to `save`.
            step: The step to restore instead of the newest one. To restore an older step, you must
                also pass `rollback=True` or `read_only=True`.
            attempt: If several starts of the job have saved this step, the number of the start
                whose checkpoint you want. `steps` lists these numbers.
            rollback: If True, abandon the checkpoints that are newer than `step`, so that the run
                continues from `step`. This happens at every call, so a restart goes back again
                unless you remove the argument.
            rollback_to: Go back to this step, but only once: later starts resume from the newest
                checkpoint, even if they still pass this argument. If your script has changed
                settings of a torch optimizer, such as the learning rate, the rollback keeps the new
                values. Pass 0 to start over. To go back to the same step a second time, add a label
                that you have not used before, as in `"500:again"`.
            read_only: If True, take no lock and write nothing. Such a restore is safe while another
                job is training the run.
            accept_older: Whether to fall back to an older step if a newer one is on a node or a
                tier that cannot be reached. By default, `restore` falls back with a warning, but
                raises an error if too much progress would be lost. With True, it falls back however
                old the step is. With False, it raises an error instead of falling back.
            strict: What to do if the state and the checkpoint have different names. With True, a
                name that only one of them has is an error. With False, `restore` skips such names,
                casts floats that have another dtype, and logs both. With `"state"`, it skips only
                the names that are in the checkpoint but not in the state. If the checkpoint was
                saved by a different set of ranks, for example before you changed their number, True
                also skips those names.
            include: Restore only the values whose paths match one of these glob patterns, as in
                `["model/*"]`. A path consists of the keys that lead to a value, joined by `/`.
            exclude: Leave the values unchanged whose paths match one of these glob patterns. A
                pattern can also reach inside an object, as in
                `["optim/param_groups/*/lr", "sched/base_lrs"]`.
            rename: Translates the paths in the checkpoint to those in `state`. Pass either a dict
                from old to new paths, or a function that gets each tensor's saved path and returns
                the new one.
            cast: If True, cast saved floats to the dtype that they have in `state`, and log this.
            grow: Glob patterns for the tensors that may have more rows now than in the checkpoint.
                After you have enlarged the vocabulary, for example, pass
                `["model/*embed_tokens.weight", "model/lm_head.weight"]`. The new rows keep the
                values that your script gave them, and tierkeep logs this. The optimizer's saved
                moments for such a tensor no longer fit, so list them in `exclude`.
            apply_changes: If True, the settings of PyTorch's optimizers and learning rate
                schedulers that you have changed in your script get their new values, such as `lr`,
                `weight_decay` or `T_max`. A changed schedule continues at its saved step, with the
                rates that a new run would have there. Each change is applied only once, so you can
                leave the argument in your script. The default is False, unless the environment
                variable `TIERKEEP_APPLY_CHANGES` is 1.

        Returns:
            A `Restored` with the step and the restored state, or None if the run has no checkpoint.
            There is one special case: `init_from` cannot fill an immutable state, such as a Flax
            `TrainState`, in place. `restore` then returns a `Restored` whose `step` is 0, and whose
            `state` is a new state with the loaded weights. Train with that new state.

        Raises:
            MismatchError: The checkpoint does not fit `state`. The error's attribute `differences`
                lists every reason.
            CheckpointNotFoundError: The run does not have the step that you asked for.
            CorruptError: No tier has an intact copy of the checkpoint. If `restore` discovers this
                while it is reading, the tensors of `state` are left with a mix of old and new
                bytes.
            UnavailableError: A tier that may have a newer checkpoint does not answer.
            FencedError: Another running process is using the run as this rank. The message has its
                process ID.
            InvalidError: tierkeep would not be able to save this state later, because it contains
                an unsupported value or exceeds the memory budget.
        """
        grow = (grow,) if isinstance(grow, str) else tuple(grow)
        rollback, read_only, accept_older = map(flag, (rollback, read_only, accept_older))
        request = Request(read_only, flag(strict), include, exclude, rename, flag(cast), grow)
        request = request._replace(apply_changes=_new_settings.is_requested(apply_changes))
        self._restorer.check(state, request)
        if not read_only and self._is_left_to_launcher():
            launcher.begin()
            rollback_to = launcher.rollback_to() or rollback_to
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
        """Saves `state` if a save is due at this step. Call it after every training step.

        A save is due if `step` is a multiple of `every`, or if the step number has jumped over such
        a multiple since the last call. It is also due if `every="auto"` chooses this step, or if
        `keep_best` needs it. The arguments are those of `save`.

        Returns:
            The `Save`, or None if no save was due. In that case, the method returns at once.

        Raises:
            InvalidError: It is raised for the same reasons as in `save`. The first call already
                raises it, even if no save is due yet.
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

        Normally, the method returns once the state has been copied to RAM. With
        `capture="overlap"`, it returns earlier, and the parameters and state of the optimizers that
        you have passed to `guard` are copied in the background. On CUDA, the CPU then does not wait
        for the remaining tensors either. Instead, the current CUDA stream waits until they have
        been copied.

        If a save fails after this method has returned, training continues. tierkeep logs the error
        at the level ERROR, and keeps it in `last_error`. If you call `wait` on the returned `Save`,
        that call raises the error.

        If you save the same step a second time, you get the first `Save` back, and any new metrics
        and tags are added to the checkpoint. You can use this to record an evaluation that ran
        after the save. If the weights have changed in between, the new weights are not stored, and
        tierkeep logs that at the level ERROR.

        tierkeep warns when it first finds NaN or infinity in the weights, and it always keeps the
        newest checkpoint that has no such values.

        With `busy="skip"`, tierkeep may skip a save for which no memory is free. It never skips a
        save that has metrics or tags. If a single-process job has skipped a step and you save that
        step again, the second call waits for memory. So `save(total, state)` after the loop stores
        the last step even if the loop has skipped it. With several ranks, give that save a tag.

        Suppose that a signal ends your loop at step 17 through `stop_requested`, and that step 17
        is saved. If the script then makes its usual final call, such as `save(100, state)`,
        tierkeep stores that checkpoint, but the restarted job resumes from step 17. The reason is
        that tierkeep cannot know whether step 100 was trained, unless you have also passed that
        step to the method `step`.

        Args:
            step: The number of completed training steps. It must increase from one save to the
                next.
            state: The state to save. Pass the same tree each time.
            metrics: Numbers to store with the checkpoint, by name. Entries whose value is None are
                left out.
            tags: Strings to store with the checkpoint.

        Raises:
            InvalidError: There are three causes. A value in the state cannot be stored, and the
                message has its path. Or the run already has checkpoints, and you have neither
                called `restore` nor passed `fresh=True`. Or the last `restore` failed, so this
                state does not continue the run.
            FencedError: This process may not save to the run. Either a newer start of the job has
                taken over, or this process is a forked child, or another running process is using
                the run as this rank. In the last case, the message has its process ID.
            TierkeepError: The last `max_failures` saves have all failed.
        """
        return self._saver.save(step, state, metrics, tags)

    def prepare(self, state: Any) -> None:
        """Reserves RAM for the saves of `state` in the background, so that the first save does not
        have to wait for memory.

        `restore` does this too. However, a new optimizer creates its moments only in its first
        step, so the state is still smaller before then. To reserve the full size, call `prepare`
        after the optimizer's first step.

        Raises:
            InvalidError: The memory budget is too small, or a value in the state cannot be stored.
        """
        self._session.place_near(state)
        session = self._session
        session.taken_apart.call(session.handle.prepare, session.store_once.expected(state))

    def guard(self, *optimizers: Any) -> None:
        """Makes `optimizers` wait for the copy that `capture="overlap"` takes in the background.

        tierkeep may then copy the parameters and state of these optimizers while the forward and
        backward passes run. Each optimizer waits for that copy before it steps or loads a state. On
        CUDA, the optimizer's stream waits, and the CPU does not.

        Only the optimizers wait for the background copy automatically, and your other code does
        not. Call `fence` before you write to their parameters or state in place yourself, before
        you capture a CUDA graph, and before you replay a graph that changes these tensors.

        Args:
            optimizers: PyTorch optimizers, or other objects that have `register_step_pre_hook`.

        Raises:
            InvalidError: One of the optimizers has no `register_step_pre_hook`.
        """
        for optimizer in optimizers:
            self._saver.guarded.add(optimizer)

    def fence(self, timeout_s: float = FENCE_SECONDS) -> None:
        """Waits until the background copy of `capture="overlap"` has finished. Afterwards, you may
        change any tensor in place, or capture a CUDA graph.

        Raises:
            DeadlineError: The copy took longer than `timeout_s` seconds.
        """
        self._session.wait_for_copy(timeout_s)
        if self._session.is_ours:
            self._session.stager.pause_pinning()

    # -- pins, waits, stops ------------------------------------------------------------------

    def pin(self, step: int) -> None:
        """Pins the checkpoint of `step`, so that tierkeep never removes it when it deletes old
        checkpoints. You may call this on one rank or on all ranks. If other ranks are still saving
        the step, the call waits up to 30 seconds for them. It does not wait until the checkpoint is
        on disk or in the bucket: use `Save.wait` for that.

        Raises:
            CheckpointNotFoundError: There is no complete checkpoint of that step.
            UnavailableError: No tier that can keep the checkpoint has stored the pin.
        """
        count("step", step)
        self._session.handle.pin(step, True)
        if self._publisher is not None:
            self._publisher.send(step)

    def unpin(self, step: int) -> None:
        """Undoes `pin`, so that rules such as `keep_last` may delete the checkpoint of `step`."""
        count("step", step)
        self._session.handle.pin(step, False)

    def wait_all(self, level: Level | None = None, timeout_s: float = _CLOSE_SECONDS) -> None:
        """Waits until all saves are done, and the newest one has reached the tier `level`.

        `level` is `"ram"`, `"peer"`, `"disk"` or `"object"`. By default, the method waits for the
        most durable tier that the newest save goes to. If the run has a disk, `"object"` includes
        the wait for that disk, even if the upload ends first.

        Raises:
            DeadlineError: The wait took longer than `timeout_s` seconds.
            TierkeepError: The newest save failed.
        """
        levels = ("ram", "peer", "disk", "object")[: 3 + ("object" in self.settings)]
        seconds("timeout_s", timeout_s)
        self._saves.wait_all(one_of("level", level or levels[-1], levels), timeout_s)

    def stop_requested(self) -> bool:
        """Returns True if the training loop must end now, because the job has received one of the
        `stop_signals`.

            ckpt.step(step + 1, state)
            if ckpt.stop_requested():
                break

        Call it after each call of the method `step`, as in the example. In a single-process job,
        `step` saves at its first call after the signal, even if no save is due, and this method
        then returns True. If the signal arrives in the middle of gradient accumulation, both wait
        for the next step at which no gradients would be lost.

        In a job with several ranks, all ranks stop after the same step, at most `3 * every` steps
        after the signal. That step is a multiple of `every`, so the method `step` saves it. This
        last save is never skipped, and goes to disk regardless of `disk_every`.

        The ranks agree on the last step without waiting for each other. A rank that has received
        the signal trains on to the next multiple of `every`, and there proposes to stop `2 * every`
        steps later. The other ranks check for such a proposal at each multiple of `every`. The
        first proposal counts, even if the rank that made it dies.

        If one rank is `every` or more steps ahead of another, it may learn of a stop only after it
        has passed the agreed step. It then stops at once, and logs a warning with both step
        numbers.

        Several ranks can agree on a stop only after `restore` or the first save, so until then this
        method returns False. If they cannot agree because the run's directory does not answer,
        tierkeep logs this, and training continues.

        The first call of this method installs handlers for the stop signals, and `close` removes
        them. Python allows that only on the main thread. If your loop runs in another thread, call
        this method once on the main thread first, or it cannot see signals, and logs a warning.

        If your script has its own handler for SIGTERM, or for a signal that you have named in
        `stop_signals`, tierkeep calls that handler too. A second SIGTERM ends the process at once
        if it comes more than a second after the first.
        """
        return self._saver.stop_requested()

    # -- closing -----------------------------------------------------------------------------

    def close(self, timeout_s: float | None = None) -> None:
        """Waits until the newest checkpoint is on disk and in the bucket, and then releases the
        run, so that another process can use it as this rank.

        `close` writes the newest checkpoint to the disk and the bucket even if settings such as
        `disk_every` and `object_every` would skip that step. It logs a warning if the last steps
        were trained but not saved.

        Raises:
            DeadlineError: The wait took longer than `timeout_s` seconds. If you pass no timeout,
                this is raised after 30 minutes without any progress. The checkpoint stays in the
                tiers that it has reached.
            TierkeepError: The newest save failed, or was skipped because a node or a tier did not
                answer.
        """
        was_training = self._session.is_usable and self._restorer.has_begun
        self._saver.close(None if timeout_s is None else seconds("timeout_s", timeout_s))
        if was_training and not self._saver.has_stopped and self._is_left_to_launcher():
            launcher.finish_own_loop()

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

    def _is_left_to_launcher(self) -> bool:
        """Whether a script with a loop of its own saves to the run of `tierkeep run`."""
        has_no_job = self._session.status.is_automatic
        return has_no_job and launcher.is_launched() and launcher.is_run(self._session.name)

    def at_exit(self) -> None:
        """Closes this Checkpointer at the end of the process, if your script has not closed it.
        tierkeep calls this method itself, so you do not need to.
        """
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
