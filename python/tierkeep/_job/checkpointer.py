"""`Checkpointer`: the public handle of one rank on a run.

This module has the public methods and their documentation. The work is done in `_run`: `Session`
owns the rank, `Restorer` begins and resumes, `Schedule` chooses the steps to save and to stop at,
`Saver` saves, and `Closer` closes.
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

from tierkeep._base._facts import Restored, StepInfo
from tierkeep._base._late import wait_for_folder
from tierkeep._base._notes import add_note
from tierkeep._base.settings import _agent, _ignored
from tierkeep._base.settings._address import places
from tierkeep._base.settings._checks import (
    at_least_one,
    choice,
    count,
    flag,
    names,
    seconds,
    unsigned,
)
from tierkeep._base.settings._core import core_settings
from tierkeep._base.settings._table import value
from tierkeep._cluster.ranks import identity
from tierkeep._job import launcher
from tierkeep._job.loop.loop import Limit, Loop
from tierkeep._job.loop.options import check_options
from tierkeep._job.parts import Parts
from tierkeep._restore._differences import Strict
from tierkeep._restore._inference import outside_inference_mode
from tierkeep._restore._rename import Rename
from tierkeep._restore._request import Request
from tierkeep._run import _atexit
from tierkeep._run._abort import is_exiting, is_success
from tierkeep._run._closer import Closer
from tierkeep._run._events import Callback
from tierkeep._run._policy import Policy
from tierkeep._run._restorer import Restorer
from tierkeep._run._saver import Saver
from tierkeep._run._saves import Saves, storage_failures
from tierkeep._run._schedule import Schedule
from tierkeep._run._session import FENCE_SECONDS, Session
from tierkeep._state._script import has_room_for_record
from tierkeep._tierkeep import Save, fail_at_exit
from tierkeep.errors import CorruptError, InvalidError, TierkeepError

if TYPE_CHECKING:
    from typing_extensions import Self

    from tierkeep._base.settings._replicas import Replicated

logger = logging.getLogger("tierkeep")

# How long `close` waits by default for the newest checkpoint to reach disk and bucket.
_CLOSE_SECONDS = 1800.0

Level = Literal["ram", "peer", "disk", "object"]


def _open_session(arguments: Mapping[str, Any], policy: Policy, found: identity.Ranks) -> Session:
    """Checks the arguments that go to the core, and meets the other ranks. Takes no lock."""
    path, url = places(arguments["destination"], arguments["disk"])
    if url is None:
        wait_for_folder(path)
    pickled, savers = names(arguments["allow_pickle"]), identity.savers(arguments["ranks"], found)
    settings = core_settings(arguments, (path, url), found.rank, found.world_size, savers)
    if found.rank == 0:
        _ignored.warn_of_flags(launcher.flags(), {**arguments, **settings}, has_disk=path != url)
    shared_id = None if arguments["attempt_id"] else identity.shared_attempt_id(found)
    settings["attempt_id"] = arguments["attempt_id"] or shared_id
    settings["never_skips"] = policy.busy != "skip"
    agent = _agent.explicit_setting(arguments["agent"])
    session = Session(path, settings, pickled, agent, value("fresh", arguments))
    if shared_id:  # All ranks are here, in a process group.
        session.nodes.meet(found)
    session.find_folder(asks_agent=False)
    session.store_once.is_allowed = policy.compares_ranks
    policy.check_tiers(session.settings)
    return session


class Checkpointer:
    """Saves the state of a training job, and restores it after any failure.

        state = {"model": model, "optim": optimizer, "sched": scheduler}
        with tierkeep.Checkpointer("/ckpt/llama-7b") as ckpt:
            for step, batch in ckpt.loop(state, total, data=loader):
                train(state, batch)

    The method `loop` restores the newest checkpoint, saves while you train, and stops the job after
    a signal. If your training loop has another shape, call `restore`, `step` and `save` yourself.

    The state is everything that you want to save. It can be any tree, such as nested dicts and
    lists, of tensors (torch, JAX or numpy), plain values, and objects that have `state_dict` and
    `load_state_dict`. Put such an object itself into the state, and not its `state_dict()`.

    A run is one experiment with all its checkpoints, and every launch or restart of its job is
    called a start. A checkpoint is identified by its step, which is the number of completed
    training steps. Each rank (training process) that saves writes one part of the checkpoint, which
    is called its shard.

    A save copies the state to files in /dev/shm, which are in RAM and survive a crash of the
    process. While training continues, tierkeep copies the checkpoint from there to the other tiers
    of storage that the run has: the RAM of other nodes, a disk, and a bucket. In the API, the tiers
    are named `"ram"`, `"peer"` (another node's RAM), `"disk"` and `"object"` (the bucket).

    A node may have an agent, which is a background process of tierkeep. The agent then does the
    copying to the other tiers, and continues it even after the training process has died.

    Many arguments take their default from an environment variable, such as `TIERKEEP_EVERY` for
    `every`. The manual's page "Settings" lists these variables. Some arguments have no variable,
    such as `disk`, `fresh` and `init_from`. The ten keyword arguments that most jobs need come
    first, and the others follow by topic.

    Args:
        destination: Where the run is stored. This is either a directory or a bucket URL, such as
            `s3://bucket/root/run`. The directory may be shared by all nodes, or be on each node's
            own disk. A URL may also begin with `gs://`, `az://` or `file://`.
        every: The number of steps between two saves. The methods `loop` and `step` save each step
            that is a multiple of this number. With `"auto"`, the default, tierkeep chooses the
            steps for each tier itself, based on the cost of a save and on how often failures occur.
            If you set `every_minutes`, `disk_every` or `object_every`, or keep all steps with
            `keep_every=1`, the default is 1.
        disk: For a run in a bucket, a directory on this node that also keeps the checkpoints. They
            are written to `<disk>/<run>` before they are uploaded, where `<run>` is the last part
            of the bucket URL. If a run with another URL already uses that folder, tierkeep chooses
            another folder beside it. By default, a run in a bucket uses no disk. You cannot pass
            `disk` if `destination` is a directory.
        capture: When the state is copied to RAM. With `"now"`, the default, `save` returns after it
            has copied everything. With `"overlap"`, `save` returns earlier, and the parameters and
            state of your optimizers are copied in the background while training continues. Their
            next step waits for the copy. `loop` and the integrations find the optimizers in the
            state. In a loop of your own, pass them to the method `guard`.
        init_from: The weights that a new run starts from, at step 0. `restore` loads them if this
            run has no checkpoint yet, and resumes from the run once it has one. It raises an error
            if you name other weights than before. You can pass a model on the
            Hugging Face Hub (`hf://org/model`), a model's folder, a safetensors or `torch.save`
            file, or a checkpoint of Orbax or of PyTorch Distributed Checkpoint (DCP). You can also
            pass another tierkeep run, whose newest checkpoint is then loaded. If that run is in a
            bucket, it is read with the same `storage_options`. See `restore` for the details.
        fresh: If True, the job starts over at step 0, and abandons the run's existing checkpoints,
            so that it no longer resumes from them. As long as your script passes `fresh=True`,
            every start does this, even a restart after a crash. To start over only once, use
            `restore(rollback_to=0)` instead.
        keep_last, keep_every: Which checkpoints stay, on disk and in the bucket. tierkeep keeps the
            newest `keep_last` checkpoints, by default 2 on disk and 3 in a bucket, and all steps
            that are multiples of `keep_every`. The run records all its retention settings, and a
            start that leaves one out inherits it. To turn off `keep_every`, `keep_best`,
            `object_keep_every` or `object_keep_hours`, pass 0.
        keep_best, metric, mode: `keep_best=3` keeps the three best checkpoints, in addition to the
            newest ones. `metric` names the value to compare, which is a key of the `metrics` that
            you pass to `save`. Set `mode` to `"min"` if small values are good, as for a loss, or to
            `"max"` if large values are good, as for an accuracy. With several ranks, the lowest
            rank's value is used. The best checkpoints go to the disk and the bucket even if
            `disk_every` and `object_every` would skip their steps.

    Args (starting and saving):
        resume_from: The training state that a new run continues from. This works like `init_from`,
            but also takes over the optimizer's state and the step. Pass another tierkeep run to
            make a branch of it. Or pass another tool's checkpoint: a `torch.save` file, one of DCP,
            Orbax or the Transformers Trainer, or a folder with several, of which tierkeep loads the
            newest.
        resume_step: The step of the run in `resume_from` at which the branch begins, by default
            its newest. For another tool's checkpoint, pass the step at which it was saved if
            neither its content nor its name shows that.
        job: A name for the job that stays the same across restarts. It keeps the job from resuming
            another job's run that happens to have the same path. If a run was saved with `job="a"`,
            resuming it with `job="b"` raises `InvalidError`. By default, tierkeep derives a name
            from the scheduler or the launcher. A job whose derived name has changed normally still
            resumes, as the manual's page "Disaster recovery" explains.
        every_minutes: Save at most once in this many minutes. By default, there is no such limit.
            The saved steps are still multiples of `every`. At each multiple, the ranks communicate
            to agree on whether it is time to save, so set `every` high enough that this happens at
            most once in a few seconds.
        busy: What a save does if all slots in RAM are still in use by earlier checkpoints. With
            `"wait"`, the save waits for a free slot. With `"skip"`, training continues without
            saving the step (the exceptions are listed below the arguments). If you pass neither,
            saves wait, except during an outage: while a node or a tier does not answer, the methods
            `loop` and `step` skip the save, so that training continues.
        max_failures: After this many saves in a row have failed, the next save raises the error of
            the last failed one. By default, there is no such limit.
        check_state: By default, the first save warns about objects that you seem to have left out
            of the state, and a finished run fails if you have changed its settings. Pass False to
            turn both off.
        allow_pickle: The types whose instances tierkeep may pickle and unpickle, each as a class
            or as `"module:Name"`.
        threads: The number of threads that copy the state. By default, it depends on the size of
            the state and on the number of cores.
        stop_signals: The signals that make `loop` and `stop_requested` stop the job, as in
            `["SIGUSR1"]`. The default is SIGTERM, plus SIGUSR1 and SIGUSR2, which Slurm and
            submitit use to warn a job before they end it. If your script has its own handler for
            SIGUSR1 or SIGUSR2, that signal does not stop the job unless you list it here. By
            default, `loop` and the integrations for trainers also stop on Ctrl-C. With `[]`, no
            signal stops the job.
        publish: A repository on the Hugging Face Hub, as in `"hf://org/model"`. The lowest rank
            uploads `state["model"]` to this repository, for each step that you `pin` and for the
            last step. `close` waits for the upload of the last step. A failed upload is logged, and
            training goes on. If the last one fails, `close` raises `UnavailableError`.

    Args (ranks):
        rank, world_size: The number of this process, and the number of processes in the job. By
            default, tierkeep takes them from torch.distributed or jax.distributed, if one of these
            is initialized. Otherwise it takes them from the launcher: torchrun, mpirun, srun,
            Kubeflow or an indexed Kubernetes Job. Without any of these, it assumes a single
            process.
        ranks: The ranks that save. By default, all ranks save. If they all have the same state, you
            can pass `[0]` to store it only once. Every rank must pass the same list, and must call
            `save` and `restore` even if it is not listed. The text below the arguments explains
            what these calls do on such a rank.
        replicated: Declares which CPU tensors are identical on several ranks, so that tierkeep
            stores each of them only once. The possible values are listed below the arguments. You
            do not need this argument if the state contains a DDP model, or comes from
            `tierkeep.torch.training_state`, because tierkeep then finds the identical tensors
            itself, on any device. Pass False to turn that detection off.
        attempt_id: An ID by which the ranks recognize that they belong to the same start (attempt)
            of the job. By default, rank 0 creates the ID and sends it over the process group.
            Without a process group, the other ranks wait until they find rank 0's record of the new
            start on their own machine. An ID that you pass must have 32 hexadecimal digits, be the
            same on all ranks, and be new at each start.

    Args (RAM and other nodes):
        ram_dir: The directory for the checkpoints in RAM, which should be on a tmpfs. Several jobs
            may share it. The default is `/dev/shm/tierkeep-<uid>`. If the job uses an agent, the
            agent's settings determine the directory.
        ram_bytes_max: How much memory all files under `ram_dir` may use together, as in `"64GiB"`.
            The default is up to 80 % of the available shared memory.
        slots: How many checkpoints this rank keeps in RAM. A slot is a file in RAM that holds the
            rank's shard of one checkpoint, until a later save reuses the file. The default is 2, or
            3 for a run without a disk, and tierkeep may add slots if a tier is slow. With
            `slots=1`, a save has to wait until the previous checkpoint is on disk.
        agent: Which agent (tierkeep's background process on each node) the job uses. Pass the path
            of an agent's socket, `"job"` to make the job start agents of its own, or False to use
            no agent. By default, the job uses the agent that is installed on this node. If there is
            none, a job on several nodes starts its own agents. If that is impossible, because the
            nodes lack the memory or cannot connect to each other, a job that saves to a shared
            folder runs without agents.
        replicas: How many other nodes keep a copy (a replica) of each rank's shard in their RAM. A
            checkpoint survives the loss of this many nodes at once. The maximum is 16. The default
            is 1 if the nodes have agents that are connected to each other, and 0 otherwise. If a
            job saves to a shared folder and starts its own agents, it keeps this default replica
            only while there is spare memory. It does not drop replicas that you have asked for.
        redundancy: How a shard is protected against the loss of its node. With `"copies"`, the
            default, other nodes keep full copies of the shard. With `"xor:8"`, the nodes form
            groups of 8, and each group keeps the XOR of its shards (parity), from which one lost
            node's shards can be rebuilt. Parity saves memory: a node needs RAM for 2.3 times the
            size of its state, compared with 4 times for `"copies"`.

    Args (disk and bucket):
        disk_every: A saved step is written to disk if it is a multiple of this number. The default
            is 1.
        disk_replicas: Whether each shard that is written to this node's disk is also copied to
            another node's disk. By default, this is on if the run has replicas in RAM (see
            `replicas`) and the nodes share no folder.
        storage_options: Settings for the connection to the bucket, as in
            `{"aws_endpoint": "http://host:9000"}`. The keys are those of the Rust library
            `object_store`. They apply in addition to the environment variables `AWS_*`, `GOOGLE_*`
            or `AZURE_*`.
        object_every: A saved step is uploaded to the bucket if it is a multiple of this number. The
            default is the value of `disk_every`. tierkeep uploads one checkpoint at a time. If the
            uploads cannot keep up with the saves, some steps are left out, but each checkpoint that
            the bucket gets is complete.
        object_every_minutes: Upload at most one checkpoint every N minutes. By default, there is no
            such limit.
        object_keep_last, object_keep_every: These replace `keep_last` and `keep_every` in the
            bucket.
        object_keep_hours: The bucket also keeps the first checkpoint of each period of this many
            hours. With 24, for example, it keeps one checkpoint per day.
        object_bytes_per_second_max: The highest rate at which this rank uploads to the bucket.
        object_compress: If True, floating-point tensors are compressed without loss for the upload,
            provided that this saves space.
        disk_bytes_per_day_max, object_bytes_per_day_max: With `every="auto"`, these limit how much
            each rank writes per day to the disk and to the bucket. By default, that is 1 TB, or
            more if this limit would cost training.

    Args (timeouts):
        timeouts_s: Timeouts that replace the defaults, as a mapping from a name to a number of
            seconds. The names are `lock_wait_s`, `attempt_wait_s`, `slot_wait_s`, `peer_wait_s`,
            `disk_wait_s`, `object_wait_s` and `object_grace_s`. The manual's page "Settings"
            explains each of them.

    A rank that is not listed in the argument `ranks` stores nothing. On such a rank, the method
    `save` only returns a `Save`, with which you can wait for the listed ranks. The method `restore`
    loads the state of the nearest listed rank with a lower number. If there is none, it loads the
    state of the first listed rank.

    With `ranks=[0, 4]`, for example, ranks 1 to 3 resume with the state of rank 0. If one of them
    has values that differ from rank 0's, it logs a warning, because a restart would lose those
    values.

    If you set `replicated`, pass the same value on all ranks, in one of these forms:

    - True: all tensors are identical on all ranks that save.
    - A list of path patterns, such as `["model/*"]`: only the matching tensors are identical.
    - A list of ranks, or a process group: all tensors are identical on those ranks.
    - A dict that maps each pattern to True, a list of ranks, a process group or False. Use False
      for tensors that differ between ranks, such as BatchNorm's running statistics and RNG states.
      The first pattern that matches a tensor applies.

    The ranks divide the work of storing the tensors that you have declared identical. Every save
    compares the ranks' checksums of each such tensor, and fails with the tensor's name if they
    differ. Plain values, such as numbers, are always stored by each rank.

    Even with `busy="skip"`, some saves wait for a free slot instead of being skipped:

    - A save that has tags or metrics, which includes every candidate for `keep_best`.
    - The save of a step that `keep_every` or `object_keep_every` keeps, such as step 3000 with
      `keep_every=1000`. A value of 1 has no such effect.
    - The last save after a stop signal.

    Pass the same value of `busy` on all ranks, because rank 0 decides whether all of them skip a
    step. If only another rank has `busy="skip"`, that rank still waits for a free slot, except
    during an outage.

    Only one job at a time can save to a run, so a Checkpointer locks the run when you first save or
    call `restore`. Another process can still inspect the run without affecting that job: it can
    create a Checkpointer, and call `steps`, `latest_step` or `restore(read_only=True)`. None of
    this takes a lock or leaves a file.

    Raises:
        InvalidError: An argument is wrong. The message explains what it must be.
    """

    def __init__(
        self,
        destination: str | os.PathLike[str],
        *,
        # Settings that most jobs need
        every: int | Literal["auto"] | None = None,
        disk: str | os.PathLike[str] | None = None,
        capture: Literal["now", "overlap"] | None = None,
        init_from: str | os.PathLike[str] | None = None,
        fresh: bool = False,
        keep_last: int | None = None,
        keep_every: int | None = None,
        keep_best: int | None = None,
        metric: str | None = None,
        mode: Literal["min", "max"] | None = None,
        # Starting and saving
        resume_from: str | os.PathLike[str] | None = None,
        resume_step: int | None = None,
        job: str | None = None,
        every_minutes: float | None = None,
        busy: Literal["wait", "skip"] | None = None,
        max_failures: int | None = None,
        check_state: bool | None = None,
        allow_pickle: Iterable[str | type] = (),
        threads: int | None = None,
        stop_signals: Iterable[str | int] | None = None,
        publish: str | None = None,
        # Ranks
        rank: int | None = None,
        world_size: int | None = None,
        ranks: Iterable[int] | None = None,
        replicated: Replicated | None = None,
        attempt_id: str | None = None,
        # RAM and other nodes
        ram_dir: str | os.PathLike[str] | None = None,
        ram_bytes_max: int | str | None = None,
        slots: int | None = None,
        agent: _agent.AgentOption = None,
        replicas: int | None = None,
        redundancy: str | None = None,
        # Disk and bucket
        disk_every: int | None = None,
        disk_replicas: bool | None = None,
        storage_options: Mapping[str, str] | None = None,
        object_every: int | None = None,
        object_every_minutes: int | None = None,
        object_keep_last: int | None = None,
        object_keep_every: int | None = None,
        object_keep_hours: int | None = None,
        object_bytes_per_second_max: int | str | None = None,
        object_compress: bool | None = None,
        disk_bytes_per_day_max: int | str | None = None,
        object_bytes_per_day_max: int | str | None = None,
        # Timeouts
        timeouts_s: Mapping[str, float] | None = None,
    ) -> None:
        arguments = dict(locals())
        policy = Policy(arguments)
        found = identity.detect(value("rank", arguments), value("world_size", arguments))
        session = _open_session(arguments, policy, found)
        fresh = value("fresh", arguments)
        origin, old = value("init_from", arguments), value("resume_from", arguments)
        old, resume_step = launcher.parent(session.name) or (old, resume_step)
        publisher = None
        if publish is not None:
            from tierkeep._weights._publish import Publisher  # Only here: most runs do not need it.

            publisher = Publisher(publish, session.addresses, storage_options)
        self._session, self._ranks, self._policy = session, found, policy
        self._publisher = publisher if session.is_first else None
        self._saves = Saves(accepts_skips=policy.busy == "skip")
        self._restorer = Restorer(session, self._saves, policy, fresh, origin, old, resume_step)
        self._schedule = Schedule(session, self._restorer)
        parts = (session, self._restorer, self._schedule)
        self._saver = Saver(*parts, self._publisher)
        self._closer = Closer(*parts, self._saver)
        self._parts = Parts(*parts, self._saver, self._closer)
        session.callbacks.append(storage_failures(weakref.ref(self._saves)))
        _atexit.remember(self, session, self._closer)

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
        """The settings in effect, including those from defaults and environment variables. After a
        restore, they also include the retention settings that this start has inherited.
        """
        return self._session.settings

    @property
    def every(self) -> int:
        """The number of steps between two saves: the method `step` saves each multiple of it. With
        `every="auto"`, there is no fixed interval, and this property is 1.
        """
        return self._policy.every

    @every.setter
    def every(self, every: int) -> None:
        self._policy.set_every(every)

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
        keep_epochs: int | None = None,
        **restore: Any,
    ) -> Loop:
        """Restores `state`, and returns a `Loop` over the steps that remain to be trained. Steps
        are numbered from 1. Pass either `total` or `epochs`, and call this method on all ranks.

            for step, batch in ckpt.loop(state, total, data=loader):
                train(state, batch)

        At the end of each step, the loop saves the state if a save is due. It always saves the last
        step. Along with your state, it saves the global random number generators and the position
        in the data.

        If you leave the loop with `break`, `close` saves the state as it is then, for `load` and
        `tierkeep export`. That step may be half trained, so the next start continues from the
        checkpoint before it, as it does after an exception. To end a run early and for good, call
        `Loop.finish`.

        A script may run several loops in a row, and change anything between them. Their `total`
        and `epochs` count from the beginning of the run. A loop that follows a completed one begins
        with the state as the script has left it.

        When the job receives one of the `stop_signals`, or you press Ctrl-C once, all ranks save
        the same step within seconds, regardless of `every`. The loop then closes the Checkpointer,
        and exits the process with the code 143, or 130 after Ctrl-C. In a notebook, the loop raises
        `KeyboardInterrupt` after Ctrl-C has made it save.

        Args:
            state: The state to restore and to save, as for `restore`. JAX arrays cannot be changed
                in place, so with JAX, read the state from `Loop.state` in each step, and assign the
                new state to it.
            total: The number of steps in the whole run.
            data: A `DataLoader`, or any other iterable of batches. For each epoch, the loop calls
                `set_epoch` on the loader, or on its sampler and data set, and iterates over the
                loader again. If you pass no data, the loop yields only the step numbers.
            epochs: The number of epochs in the whole run, in place of `total`. The run trains this
                many epochs even if you resume with another batch size or number of ranks.
                `len(data)` must work. If some ranks have fewer batches than others, they fill up
                the epoch by starting their data again, so that all ranks end the epoch together.
            accumulate: The number of batches in each step, for gradient accumulation. The loop then
                yields a list of this many batches. If you pass `total`, a list may have the last
                batches of one epoch and the first of the next. If you pass `epochs`, a list never
                spans two epochs, so the last list of an epoch may be shorter. All batches but
                the last are copies, unless they come from a list or from a loader's workers.
            keep_epochs: Save the last step of each epoch, and keep those of this many epochs.
                `len(data)` must work.
            restore: All other keyword arguments, such as `strict=False`, are passed to the method
                `restore`. If you pass `read_only=True`, the loop also saves nothing.

        Raises:
            InvalidError: `data` is empty, or it has run out and cannot be iterated again, as with a
                generator. The loop also passes on this error from the methods `restore` and `save`.
            MismatchError: No step is left to train, but you have changed the settings of an
                optimizer or a scheduler.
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
        limit = Limit(count("total", total), count("epochs", epochs))
        if accumulate is not None:
            accumulate = at_least_one("accumulate", accumulate)
            if data is None:
                raise InvalidError("accumulate is a number of batches for each step: add data=")
        if keep_epochs is not None:
            keep_epochs = at_least_one("keep_epochs", keep_epochs)
        return Loop(self, state, limit, data, accumulate, keep_epochs, restore)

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

        Call `restore` on all ranks before the first save, even in a new run. Besides loading the
        checkpoint, the call records in the run that a new start of the job has begun.

        `restore` first compares all names, shapes and dtypes in `state` with those in the
        checkpoint. If anything differs, it raises an error and leaves `state` unchanged. Otherwise
        it reads the bytes directly into the tensors of `state`, and loads objects with their
        `load_state_dict`. It also creates the tensors that do not exist yet, such as the moments of
        a new optimizer.

        If the run has no checkpoint and you have passed `init_from` to the Checkpointer, `restore`
        loads the weights from that source instead, into the torch modules, tensors and JAX arrays
        of `state`. For a model of Transformers, Diffusers, timm or PEFT, it applies that library's
        loading rules, such as the renaming of old keys.

        By default, the `init_from` source must fill at least one model in `state` completely. Other
        entries of `state` may be missing from the source altogether, such as a counter or a second
        module that you train from scratch. They keep their initial values.

        If the source fills a model only in part, for example because you have added a head or an
        adapter to the model, `restore` raises an error. To load such a model, pass `strict=False`.
        All tensors that the source lacks, or has in another shape, then keep the values that your
        script gave them, and a warning names them.

        `init_from` normally loads only weights, and leaves optimizers, other objects and plain
        values unchanged. If the source is another tierkeep run, you can choose what to load with
        the argument `include`. It is a filter, so list everything that you want, including the
        weights: `include=["model/*", "optim/*"]` loads the model and the optimizer, and nothing
        else.

        Remove `include` from your script once your run has checkpoints of its own. Otherwise it
        also filters every resume, and the parts that you have not listed are not restored.

        Args:
            state: The same tree that you pass to `save`.
            step: The step to restore instead of the newest one. To restore an older step, you must
                also pass `rollback=True` or `read_only=True`.
            attempt: The number of the start whose checkpoint you want, if several starts of the job
                have saved the same step, as happens after a rollback. The method `steps` lists the
                `attempt` of each checkpoint.
            rollback: If True, the run continues from `step`, and abandons its newer checkpoints, so
                that it no longer resumes from them. As long as your script passes this argument,
                every restart goes back to `step` again. To go back only once, use `rollback_to`.
            rollback_to: Go back to this step, or start over if it is 0. This happens only once:
                later starts resume from the newest checkpoint, even if they still pass this
                argument. To go back to the same step a second time, add a new label, as in
                `"500:again"`. With `"500:skip=50"`, `loop` and the integrations for Lightning and
                Accelerate also leave out the data of the next 50 steps.
            read_only: If True, take no lock and write nothing. Such a restore is safe while another
                job is training the run.
            accept_older: Whether to restore an older step if the newest one is on a node or a tier
                that cannot be reached. By default, `restore` does so with a warning, unless much of
                the run's progress could be lost (see the manual's page "Disaster recovery"). With
                True, it always accepts the older step. With False, it raises an error instead.
            strict: What to do if a name is only in the state or only in the checkpoint, for example
                after you have added or removed a layer. With True, `restore` raises an error. With
                `"state"`, only a name that the checkpoint lacks is an error. With False, `restore`
                skips all such names, casts floats that have another dtype, and logs both. If the
                set of saving ranks has changed since the save, a layer may have moved to another
                rank, so True then acts like `"state"`.
            include: Restore only the values whose paths match one of these glob patterns, as in
                `["model/*"]`. A path consists of the keys that lead to a value, joined by `/`.
            exclude: Do not restore the values whose paths match one of these glob patterns, so that
                they stay as your script has set them. A pattern can also match a value inside an
                object's `state_dict()`, as in `["optim/param_groups/*/lr", "sched/base_lrs"]`.
            rename: Translates the paths in the checkpoint to those in `state`. Pass either a dict
                from old to new paths, or a function that gets each tensor's saved path and returns
                the new one.
            cast: If True, cast saved floats to the dtype that they have in `state`, and log this.
            grow: Glob patterns for the tensors that may have more rows now than in the checkpoint.
                After you have enlarged the vocabulary, for example, pass
                `["model/*embed_tokens.weight", "model/lm_head.weight"]`. The new rows keep the
                values that your script gave them, and tierkeep logs this. The optimizer's saved
                moments for such a tensor still have the old shape, so list them in `exclude`.
            apply_changes: By default, the settings of PyTorch's optimizers and learning rate
                schedulers that you have edited in your script since the save, such as `lr`,
                `weight_decay` or `T_max`, keep their new values. A changed schedule continues at
                the saved step, with the rate that a new run would have at that step. With False,
                all settings get their saved values. With True, `restore` also applies differences
                that may be no edits, such as those from a checkpoint that does not record its
                script's settings. The environment variable `TIERKEEP_APPLY_CHANGES` sets this too.

        Returns:
            A `Restored` with the step and the restored state, or None if the run has no checkpoint.
            After loading weights from `init_from`, the result is None too, unless the state is
            immutable, such as a Flax `TrainState`. Such a state cannot be filled in place, so you
            get a `Restored` whose `step` is 0. Train with its attribute `state`, which has the
            loaded weights.

        Raises:
            MismatchError: The checkpoint does not fit `state`. The error's attribute `differences`
                lists every reason.
            CheckpointNotFoundError: The run does not have the step that you asked for.
            CorruptError: No tier has an intact copy of the checkpoint. If `restore` discovers this
                while it is reading, the tensors of `state` are left with a mix of old and new
                bytes.
            UnavailableError: A tier that may have a newer checkpoint does not answer.
            FencedError: Another running process with the same rank number is using the run. The
                message has that process's ID.
            InvalidError: tierkeep would not be able to save this state later, because it contains
                an unsupported value or exceeds the memory budget.
        """
        request = Request(read_only, strict, include, exclude, rename, cast, grow, apply_changes)
        request = request.checked()
        rollback, read_only, accept_older = map(flag, (rollback, read_only, accept_older))
        self._restorer.check(state, request)
        if not read_only and self._is_left_to_launcher():
            launcher.begin()
            rollback_to = launcher.rollback_to() or rollback_to
        if rollback_to is not None and not has_room_for_record(state):
            raise InvalidError(
                f"the state is a {type(state).__name__}, which has no place to record rollback_to: "
                'pass a dict, as in {"model": model}'
            )
        request_back = self._restorer.parse_rollback(rollback_to)
        self._restorer.script.look(state)
        found = self._restorer.find(
            step,
            attempt,
            rollback=rollback,
            read_only=read_only,
            accept_older=accept_older,
            rollback_to=request_back,
        )
        try:
            restorer = self._restorer
            return restorer.around_fill(found, lambda one: restorer.restore(one, state, request))
        except CorruptError as error:
            if found and not read_only and step is None and not self._restorer.is_parent(found):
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

        By default, tierkeep decides which steps are due. A step with `tags` always is.

        Call `save` right after your loop, so that the last step is saved too. If you do not, and
        that step was not due, `close` stores the state for `load` and `tierkeep export`. A restart
        does not resume from that checkpoint, because your script may have changed the state after
        the loop. It repeats the steps since the last save.

        If `every` is a number, a save is due if `step` is a multiple of it. It is also due if your
        step numbers have jumped over a multiple, as from 8 to 12 with `every=10`.

        In a single-process job with `keep_best`, a step can also be due because its `metrics` are
        among the best so far. Several ranks with `keep_best` save every step, unless you set
        `every`.

        The arguments mean the same as in the method `save`.

        Returns:
            A `Save` if this step is saved, and otherwise None.

        Raises:
            InvalidError: The state cannot be saved, for one of the reasons listed under `save`. The
                first call of `step` checks this even if no save is due, so that you learn of a
                mistake early. You also get this error if the step is saved already with other
                weights, because only `save` replaces a checkpoint.
        """
        self._schedule.expect_metrics()
        if self._schedule.wants(step, metrics, has_tags=bool(tags)):
            return self.save(step, state, metrics=metrics, tags=tags)
        self._closer.left_step.note_unsaved(self._restorer.newest_step, lambda: state, metrics)
        self._schedule.skip(state)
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

        The checkpoint also has the gradients that no optimizer has used yet, so you may save in the
        middle of a gradient accumulation.

        Normally, the method returns once the state has been copied to RAM. With
        `capture="overlap"`, it returns earlier, and the parameters and state of the optimizers that
        you have passed to `guard` are copied in the background.

        On CUDA, `capture="overlap"` also lets `save` return while the state's other GPU tensors are
        still being copied. These tensors need no `guard`: your next operations on the current CUDA
        stream run only after the copy, so they cannot change what is saved.

        If a save fails after this method has returned, training continues. tierkeep logs the error
        at the level ERROR, and keeps it in `last_error`. If you call `wait` on the returned `Save`,
        that call raises the error.

        If you save the newest step a second time with `metrics` or `tags`, and its weights are
        unchanged, they are added to the checkpoint, and the state is not copied again. You can use
        this to record an evaluation that ran after the save.

        Any other second save replaces the checkpoint if the state has changed, as with averaged
        weights after the loop. It first waits until the old checkpoint is stored, so a crash leaves
        one of the two. The old one stays until `tierkeep gc --abandoned`. To replace a step, all
        ranks must call `save`, and they need a process group.

        tierkeep warns when it first finds NaN or infinity in the weights. It always keeps the
        newest checkpoint that has no such values, so that you can roll back to it.

        With `busy="skip"`, tierkeep may skip any save that finds no free slot in RAM, even the save
        of the run's last step. To be sure that the last step is stored, call
        `save(total, state, tags=["final"])` on all ranks after the loop. The tag makes the save
        wait for a free slot. In a single-process job, you can instead save the skipped step again
        without a tag, because the second try always waits.

        A final `save` after the loop is safe even if a signal has ended the loop early. Suppose
        that `stop_requested` ends a loop of 100 steps at step 17, and the script then calls
        `save(100, state)` as usual. That checkpoint has the state of step 17, but would make the
        run look finished. The next start therefore ignores it, and resumes from step 17.

        If your script ignores the stop and trains on to step 100, its final checkpoint is valid.
        Tell tierkeep so by calling `ckpt.step(100, state)` before the final save. The next start
        then resumes from step 100.

        Args:
            step: The number of completed training steps. It must not decrease from one save to the
                next.
            state: The state to save. Pass the same tree each time.
            metrics: Numbers to store with the checkpoint, by name. Entries whose value is None are
                left out.
            tags: Strings to store with the checkpoint. The newest step with each tag is kept, and
                goes to all tiers. Pass the same tags on all ranks.

        Raises:
            InvalidError: A value in the state cannot be stored, and the message has its path. You
                also get this error if the state has not been restored, so that untrained weights
                cannot replace the run's checkpoints. That is the case if your last `restore`
                failed, or if the run has checkpoints and you have not called `restore`. To start
                over on purpose, pass `fresh=True` to the Checkpointer. The first save of a new run
                also raises this error if the run's disk is smaller than a checkpoint. So does a
                second save of a step with other weights, if it cannot replace the first.
            FencedError: This process may not save to the run, for one of three reasons. A newer
                start of the job has taken over the run. Or this process was forked from the one
                that created the Checkpointer. Or another process, whose ID is in the message, is
                using the run with the same rank number.
            TierkeepError: The last `max_failures` saves have all failed.
        """
        return self._saver.save(step, state, metrics, tags)

    def prepare(self, state: Any) -> None:
        """Reserves RAM for the saves of `state` in the background, so that the first save does not
        have to wait for memory.

        `restore` also reserves RAM, but only for the size that the state has at that time. A new
        optimizer creates its moments in its first step, which makes the state larger. To reserve
        the full size, call `prepare` after the optimizer's first step.

        Raises:
            InvalidError: The memory budget is too small, or a value in the state cannot be stored.
        """
        self._session.place_near(state)
        session = self._session
        session.taken_apart.call(session.handle.prepare, session.store_once.expected(state))

    def guard(self, *optimizers: Any) -> None:
        """Makes `optimizers` wait for the copy that `capture="overlap"` takes in the background.

        After this call, a save may copy the parameters and state of these optimizers while the next
        forward and backward passes run. Each optimizer waits for that copy before it steps or loads
        a state, so that it does not change tensors that are still being copied. On CUDA, the
        optimizer's stream waits, and the CPU does not.

        Your other code does not wait for the background copy automatically. Call `fence`, which
        waits for it, before you change the optimizers' parameters or state in place yourself. Also
        call `fence` before you capture a CUDA graph, and before you replay a graph that changes
        these tensors.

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
            self._session.devices.pause_pinning()

    # -- pins, waits, stops ------------------------------------------------------------------

    def pin(self, step: int) -> None:
        """Pins the checkpoint of `step`, so that tierkeep never removes it when it deletes old
        checkpoints. You may call this on one rank or on all ranks. The step must be saved, so call
        `save` first unless you know that it was due.

        If other ranks are still saving the step, `pin` waits up to 30 seconds for them. It does not
        wait until the checkpoint is on disk or in the bucket: use `Save.wait` for that.

        Raises:
            CheckpointNotFoundError: There is no complete checkpoint of that step.
            UnavailableError: The pin could not be recorded in any tier that can keep the
                checkpoint.
        """
        step = unsigned("step", step)
        self._session.handle.pin(step, True)
        if self._publisher is not None:
            self._publisher.send(step)

    def unpin(self, step: int) -> None:
        """Undoes `pin`, so that rules such as `keep_last` may delete the checkpoint of `step`."""
        step = unsigned("step", step)
        self._session.handle.pin(step, False)

    def wait_all(self, level: Level | None = None, timeout_s: float = _CLOSE_SECONDS) -> None:
        """Waits until all saves are done, and the newest one has reached the tier `level`.

        `level` is `"ram"`, `"peer"` (another node's RAM), `"disk"` or `"object"` (the bucket). By
        default, the method waits for the most durable tier that the newest save goes to. If the run
        has both a disk and a bucket, `"object"` waits until the checkpoint is in both.

        Raises:
            DeadlineError: The wait took longer than `timeout_s` seconds.
            TierkeepError: The newest save failed.
        """
        levels = ("ram", "peer", "disk", "object")[: 3 + ("object" in self.settings)]
        seconds("timeout_s", timeout_s)
        self._saves.wait_all(choice(*levels)("level", level or levels[-1]), timeout_s)

    def stop_requested(self) -> bool:
        """Returns True if the training loop must end now, because the job has received one of the
        `stop_signals`.

            ckpt.step(step + 1, state)
            if ckpt.stop_requested():
                break

        Call `stop_requested` after each call of `ckpt.step`, as in the example.

        In a single-process job, the first `ckpt.step` after the signal saves, even if no save is
        due, and `stop_requested` then returns True.

        In a job with several ranks, all ranks stop after the same step, which the method `step`
        saves. That takes some seconds by default, and at most `3 * every` steps if `every` is a
        number. This last save is never skipped, and goes to disk regardless of `disk_every`.

        That delay lets the ranks agree on the last step without waiting for each other. A rank that
        has received the signal trains on to the next multiple of `every`, and there proposes to
        stop `2 * every` steps later. The other ranks check for such a proposal at each multiple of
        `every`. With `every=10`, for example, a signal at step 13 stops the job at step 40. All
        ranks follow the first proposal, even if the rank that made it dies.

        The ranks are sure to stop together only if they are fewer than `every` steps apart. A rank
        that is further ahead may already have passed the agreed step when it sees the proposal.
        That rank stops at once, and logs a warning with the agreed step and its own.

        In a job with several ranks, `stop_requested` returns False until you have called `restore`
        or saved once, because the ranks cannot agree on a stop before that.

        The ranks exchange their proposals to stop through the run's directory. If it becomes
        unreachable, tierkeep logs the problem, and training continues despite the signal.

        The first call of `stop_requested` installs handlers for the stop signals, and `close`
        removes them. Python can install signal handlers only on the main thread. If your loop runs
        in another thread, first call `stop_requested` once on the main thread. Otherwise, the
        method does not notice any signal, and logs a warning.

        If your script has its own handler for SIGTERM, or for a signal that you have named in
        `stop_signals`, tierkeep calls that handler too. A second SIGTERM ends the process at once
        if it comes more than a second after the first.
        """
        return self._schedule.stop_requested()

    # -- closing -----------------------------------------------------------------------------

    def close(self, timeout_s: float | None = None) -> None:
        """Waits until the newest checkpoint is on disk and in the bucket, and then releases this
        rank's lock on the run, so that another process can take its place.

        `close` writes the newest checkpoint to the disk and the bucket even if settings such as
        `disk_every` and `object_every` would skip that step.

        If your loop's last step was not saved, `close` first stores the state for `load` and
        `tierkeep export`, but a restart does not resume from it. During an exception, as in a
        `finally` block, `close` stores no such state, and records that the job has failed.

        Raises:
            DeadlineError: The wait took longer than `timeout_s` seconds. If you pass no timeout,
                this is raised after 30 minutes without any progress. The checkpoint stays in the
                tiers that it has reached.
            InvalidError: The state of an unsaved last step cannot be stored.
            TierkeepError: The newest save failed, or was skipped because a node or a tier did not
                answer. Or a step that a pin, `keep_best` or `keep_every` should keep is lost.
        """
        was_training = self._session.is_usable and self._restorer.has_begun
        was_training &= not self._closer.is_failing()
        try:
            self._closer.close(None if timeout_s is None else seconds("timeout_s", timeout_s))
        except TierkeepError:
            if is_exiting():  # Python ignores the errors of the script's own exit handlers.
                fail_at_exit()
            raise
        if was_training and not self._schedule.has_stopped and self._is_left_to_launcher():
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
        if is_success(error):
            self.close()
            return
        self._closer.abort()

    def _is_left_to_launcher(self) -> bool:
        """Whether a script with a loop of its own saves to the run of `tierkeep run`."""
        has_no_job = self._session.status.is_automatic
        return has_no_job and launcher.is_run(self._session.name)

    def at_exit(self) -> None:
        """Closes this Checkpointer at the end of the process, if your script has not closed it.
        tierkeep calls this method itself, so you do not need to. If closing fails, the process
        exits with 1 in place of 0.
        """
        if not self._session.is_usable:
            return
        if getattr(sys, "last_exc", None) or getattr(sys, "last_value", None):
            self._closer.abort()
            return
        self.close()
