"""`Session`: one rank of a run. A `Checkpointer` takes the rank when it first needs to own it.

This module owns the settings, the thread that reports events, and the moments at which the
rank's lock is taken and released. It does not own what is saved or restored
(`_saver`, `_restorer`).

If memory has no room for the slots, the core stores them in files and links to these from /dev/shm.
A job with one rank moves its entire RAM tier into the run's directory instead, if that tier is
still empty. Its steps then also survive the container.

# Invariants

- Before the first use of `handle`, no lock is taken and no file is left, so a process that
  only looks disturbs no job.
- A forked child never opens the session.
- The next start finds slots on disk again. A clean end deletes them.
"""

from __future__ import annotations

import logging
import os
import random
import shlex
import shutil
import socket
import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tierkeep._base import _status
from tierkeep._base._advice import Advisor
from tierkeep._base._changes import Changes
from tierkeep._base._facts import StepInfo
from tierkeep._base._files import has_steps
from tierkeep._base.settings._address import is_url
from tierkeep._base.settings._job_name import derived
from tierkeep._cluster.nodes import Nodes
from tierkeep._cluster.ranks.group import Group, Judge
from tierkeep._device import Devices, numa
from tierkeep._run import _supervisor
from tierkeep._run._events import Callback, dispatch
from tierkeep._run._rollback import Rollback
from tierkeep._run._store_once import StoreOnce
from tierkeep._state._size import bytes_at_least
from tierkeep._state.torch._gpus import gpus_of
from tierkeep._state.torch._reach import Reach
from tierkeep._state.torch._taken_apart import TakenApart
from tierkeep._state.torch._trainable import Trainable
from tierkeep._tierkeep import Found, Handle, Reader, no_counters, reader_for, settings_for
from tierkeep.errors import (
    DeadlineError,
    FencedError,
    InvalidError,
    TierkeepError,
    UnavailableError,
)

logger = logging.getLogger("tierkeep")

#: The folder in the run's directory for slots that have no room in /dev/shm.
_ON_DISK = "_memory"

_ABORT_SECONDS = 5.0
_DECIDE_SECONDS = 1800.0
#: No copy of a state takes this long, so something hangs.
FENCE_SECONDS = 600.0

#: `close` logs its wait for the bucket after so long without progress.
_QUIET_SECONDS = 15.0
#: How often `close` asks whether it should go on waiting.
_LOOK_SECONDS = 1.0

#: How many locks one look for a loss checks. Each rank that exits is evidence for the others.
SUSPECTS = 8
#: The module's own functions draw from the script's generator.
_random = random.SystemRandom()

#: How long `close` waits without progress, unless it was given a timeout.
IDLE_SECONDS = 1800.0


class Session:
    """One rank of the run at `path`."""

    def __init__(
        self,
        path: str,
        settings: dict[str, Any],
        allow_pickle: set[str],
        agent: str | None,
        fresh: bool,
    ) -> None:
        if settings["attempt_id"] is None and settings["rank"] == min(settings["savers"]):
            # Choose the id of this start now, so that others can ask for it
            # before the rank is taken.
            settings = {**settings, "start_id": uuid.uuid4().hex}
        settings = {**settings, "derived_job": derived(os.environ)}
        self._given, self.allow_pickle = settings, allow_pickle
        self._expected = settings_for(path, settings)
        self.rank: int = self._expected["rank"]
        self.world_size: int = self._expected["world_size"]
        #: Whether this is the first saving rank, which logs the warnings about the whole job.
        self.is_first: bool = self.rank == min(self._expected["savers"])
        #: The id of this start, if all ranks know it.
        self.shared_id: str | None = settings["attempt_id"]
        # The script may change its working directory before the first use of `handle`.
        self._path = path if is_url(path) else os.fsdecode(self._expected["destination"])
        #: The bucket's URL if the run has one, and otherwise its directory.
        self.name: str = self._expected.get("object") or self._path
        self.status = _status.Status(self.name, self.rank)
        self.nodes = Nodes(self._path, settings, agent, fresh)
        self.store_once = StoreOnce(self.nodes, settings, allow_pickle)
        self._is_set_up = False
        #: The process that this session belongs to.
        self.pid = os.getpid()
        self._lock = threading.Lock()
        self._dispatcher: threading.Thread | None = None
        self.devices = Devices()
        self.changes = Changes()
        self.advisor = Advisor()
        #: The handle, after its first use.
        self.opened: Handle | None = None
        #: The size of the state that `restore` was given.
        self.state_bytes = 0
        self.reach = Reach(self.allow_pickle)
        self.trainable = Trainable(self.reach, self.changes)
        self.taken_apart = TakenApart(self.allow_pickle)
        self.is_saving = False
        self.is_closing = False
        self.closed = False
        self._open_rank = _supervisor.OpenRank(self.rank, self.world_size)
        self._has_begun = False
        self._begun_with: tuple[Any, ...] = ("newest",)
        self._numa_node: int | None = None
        #: Functions that are called with every event.
        self.callbacks: list[Callback] = []

    @property
    def is_ours(self) -> bool:
        """False in a forked child."""
        return os.getpid() == self.pid

    @property
    def is_usable(self) -> bool:
        """False after `close`, and in a forked child."""
        return self.is_ours and not self.closed

    @property
    def may_leave_copies(self) -> bool:
        """Whether a rank that fails may exit at once. A restart on this node takes over its RAM, or
        `tierkeep run` waits for the job's agent.
        """
        is_awaited = self.nodes.has_own_agents and self._open_rank.is_reported
        return is_awaited or _supervisor.will_restart(os.environ)

    @property
    def run(self) -> str:
        """The run's directory, or its URL if it has none."""
        return os.fsdecode(self.settings["destination"])

    @property
    def handle(self) -> Handle:
        """The handle on the rank. The first use takes the rank.

        Raises:
            FencedError: another live process has this rank, or this is a forked child.
            InvalidError: the destination cannot be used.
        """
        if self.opened is not None:
            return self.opened
        if not self.is_ours:
            raise FencedError(
                f"this Checkpointer belongs to process {self.pid}: it does not work in a forked "
                "child"
            )
        with self._lock:
            if self.opened is None and self.closed:
                raise InvalidError("this Checkpointer is closed: create a new one")
            if self.opened is None:
                if not self._is_set_up:
                    self._path, given = self.nodes.set_up()
                    if given is not self._given or self._path != self.run:
                        self._given, self._expected = given, settings_for(self._path, given)
                    self._is_set_up = True
                is_on_disk = os.path.isdir(self._on_disk) and self._may_be_on_disk()
                if is_on_disk:
                    logger.warning(
                        "tierkeep saves to files in %s, because an earlier start had no room in "
                        "memory. It tries memory again after a start has ended cleanly",
                        self._on_disk,
                    )
                    self._given = {**self._given, "ram_dir": self._on_disk, "agent": "off"}
                self.opened = self._open()
                self.nodes.was_opened()
                if is_on_disk:  # Not before the rank is ours: another process may use the slots.
                    _give_back(self._expected["ram_dir"])
        return self.opened

    @property
    def ram_dir(self) -> str | None:
        """The directory of the RAM tier, if the script has chosen one."""
        given: str | None = self._given["ram_dir"]
        return given

    @property
    def storage_options(self) -> dict[str, str] | None:
        """The settings of the bucket, if the script has given any."""
        given: dict[str, str] | None = self._given["storage_options"]
        return given

    @property
    def settings(self) -> dict[str, Any]:
        """The settings in force, defaults and environment included."""
        return self._expected if self.opened is None else self.opened.settings

    def addresses(self) -> list[str]:
        """The run's directory and its URL, as far as it has them."""
        url = self._given["object"]
        return [self.run] if url in (None, self.run) else [self.run, url]

    def find_folder(self, *, asks_agent: bool) -> None:
        """Until the rank is taken: follows the choice of the local folder of a run in a bucket."""
        if self._is_set_up:
            return
        path = self.nodes.folder.look(asks_agent=asks_agent)
        if path != self._path:
            self._path = path
            self._expected = settings_for(path, self._given)

    def place_near(self, state: Any) -> None:
        """Before the rank is taken: notes where `state` is, and how large it is."""
        if self.opened is not None:
            return
        self.devices.gpus = gpus_of(state) or None
        self._numa_node = numa.node_for(self.devices.gpus or ())
        if self.nodes.wants_state_bytes:
            self.nodes.state_bytes = bytes_at_least(state, self.world_size) // self._sharers(state)

    def _sharers(self, state: Any) -> int:
        """Among how many ranks one copy of `state` may be divided."""
        if self._expected["replicated"]:
            return len(self._expected["savers"])
        return len(self.nodes.neighbours) if self.store_once.applies_to(state) else 1

    def note_progress(self) -> None:
        """A step or a save has ended."""
        self._open_rank.beat(self.opened)

    def begin_closing(self) -> None:
        """From now on no step is expected, and no SIGTERM ends the process early."""
        self.is_closing = True
        self._open_rank.stop_beating()

    def _open(self) -> Handle:
        agent = self._expected["agent"]
        if agent is not None and not _listens(agent):
            logger.warning("waiting for this node's agent: nothing listens at %s yet", agent)
        node = numa.node_for(()) if self._numa_node is None else self._numa_node
        given = {**self._given, "numa_node": node}
        try:
            handle = Handle(self._path, given, self.allow_pickle, self.devices)
        except InvalidError as error:
            if os.path.isdir(f"{self.name}/attempts") and not os.access(self.name, os.W_OK):
                raise InvalidError(
                    f"{error}. To continue this run at another path, with its best model, copy it "
                    f"with `tierkeep restore {shlex.quote(self.name)} --all --to NEW_PATH`"
                ) from None
            raise
        arguments = (handle.events(), self.callbacks, self.advisor, self.rank, self.world_size)
        self._dispatcher = threading.Thread(
            None, dispatch, "tierkeep-events", arguments, daemon=True
        )
        self._dispatcher.start()
        self._open_rank.report(handle.settings, self.storage_options, self.nodes.agent_dir)
        return handle

    def begin(
        self,
        how: str,
        step: int | None = None,
        attempt: int | None = None,
        accept_older: bool | None = None,
        once: Rollback | None = None,
    ) -> Found | None:
        """Starts an attempt. If an agent starts while the rank waits for its leader, uses it."""
        handle = self.handle
        if how == "newest" and not self._has_begun:
            self.nodes.folder.check_resume(accept_older)
        self.nodes.check_memory(handle.settings, self.state_bytes)
        request = how, step, attempt, accept_older, once and (str(once), once.is_native)
        try:
            found = handle.begin(*request)
        except FencedError:
            if not self._has_begun and handle.settings["agent"] is not None:
                # While the rank is taken, this node holds no replicas of the other job's rank.
                handle.close(_ABORT_SECONDS, True)
                self.opened = None
            raise
        except UnavailableError:
            if self._has_begun or handle.settings["agent"] is not None:
                raise
            if settings_for(self._path, self._given)["agent"] is None:
                raise
            logger.info("this node's agent has started: this rank uses it from now on")
            handle.close(_ABORT_SECONDS, True)
            self.opened = self._open()
            found = self.opened.begin(*request)
        self._has_begun, self._begun_with = True, request
        self.handle.note_process_age(_process_age())
        return found

    def decide(self, report: Callable[[], Any] | None, judge: Judge) -> Any:
        """All ranks get what `judge` makes of their reports, which are JSON. Without a process
        group, each rank judges its own.
        """
        group = Group.find(self.rank, self.world_size, self.shared_id)
        if group is None:
            return judge([report()] if report else [])
        return group.decide(report, judge, _DECIDE_SECONDS)

    def group(self, name: str) -> Group | None:
        """All ranks, under a `name` that is new in this attempt. None without a process group."""
        return Group.named(self.rank, self.world_size, f"{self.handle.attempt_name()}/{name}")

    @property
    def _on_disk(self) -> str:
        return os.path.join(self._path, _ON_DISK)

    def _may_be_on_disk(self) -> bool:
        """Whether this rank may choose where its slots are: the script has set no directory and no
        limit, and no other rank and no agent needs to find them.
        """
        has_limit = self._given["ram_dir"] or self._expected["ram_bytes_max"]
        is_alone = self._expected["world_size"] == 1 and self._expected["agent"] is None
        return is_alone and not has_limit and not is_url(self._path)

    def move_to_disk_if_needed(self, state: Any) -> None:
        """Opens the rank again with its RAM tier on disk, if memory has no room for `state`."""
        if not self._may_be_on_disk() or has_steps(self.settings["ram_dir"]):
            return
        if why := self.taken_apart.call(self.handle.why_no_room, state):
            self._move_to_disk(why)

    def _move_to_disk(self, why: str) -> None:
        logger.warning(
            "%s. tierkeep saves to files in %s instead: these also survive the process, but a slow "
            "disk delays the saves",
            why,
            self._on_disk,
        )
        in_memory = self.settings["ram_dir"]
        self.handle.close(_ABORT_SECONDS, True)
        _give_back(in_memory)
        os.makedirs(self._on_disk, exist_ok=True)
        self._given = {**self._given, "ram_dir": self._on_disk, "agent": "off"}
        self.opened = self._open()
        self.opened.begin(*self._begun_with)

    @property
    def shard_rank(self) -> int:
        """The rank whose shard this rank restores: itself if it saves, else the nearest saving rank
        below it, else the first.
        """
        savers: list[int] = self._expected["savers"]
        return max((saver for saver in savers if saver <= self.rank), default=savers[0])

    def promote(self, step: int) -> None:
        """On a saving rank, sends `step` to all tiers whatever their schedules. Raises nothing."""
        try:
            if self.rank in self._expected["savers"]:
                self.handle.promote(step)
        except FencedError:
            pass  # The newer start stores its own steps.
        except TierkeepError as error:
            logger.warning("step %d may stay in memory: %s", step, error)

    def find_loss(self) -> str | None:
        """The rank or the node that the job is known to have lost, in words."""
        visible = self.nodes.ranks_with_visible_locks()
        suspects = _random.sample(visible, min(len(visible), SUSPECTS))
        return self.handle.find_loss([rank for rank in suspects if rank != self.rank])

    def reader(self) -> Reader:
        """The tiers of the run, for reading. Takes no lock and creates nothing, unless only the
        node's agent may read the tiers: then this opens the handle.
        """
        if self.opened is None or self.closed:
            self.find_folder(asks_agent=True)
            reader = reader_for(self._path, self._given)
            if reader is not None:
                return reader
        return self.handle.reader()

    def check_own_folder(self) -> None:
        """Called if the agent has no checkpoint. Refuses to ignore one on a volume of this pod."""
        seals = Path(self.run).glob("0*/*/CHECKPOINT.json")
        if self.settings["agent"] is None or not os.path.isdir(self.run) or not any(seals):
            return
        reader = reader_for(self._path, {**self._given, "agent": "off"})
        if reader is not None and (step := reader.latest_step()) is not None:
            raise InvalidError(
                f"{self.run} has step {step} in this container, but the node's agent stores runs "
                "in its own directory and has no checkpoint of this one. Pass agent=False to "
                "resume in this folder, or copy the run to a bucket with `tierkeep restore --to` "
                "and resume from there"
            )

    def steps(self) -> list[StepInfo]:
        """The checkpoints in all tiers, oldest first."""
        return [StepInfo(**row) for row in self.reader().steps()]

    def counters(self) -> dict[str, float]:
        """Sums since the rank was taken."""
        return no_counters() if self.opened is None else self.opened.counters()

    def fence(self, timeout_s: float) -> bool:
        """Waits until no copy of the state is running. Returns False if `timeout_s`
        was too short.
        """
        return self.opened is None or self.opened.fence(timeout_s)

    def wait_for_copy(self, timeout_s: float) -> None:
        """As `fence`, but raises `DeadlineError`."""
        if not self.is_ours:
            return
        if not self.fence(timeout_s):
            raise DeadlineError(f"the copy of the state did not end within {timeout_s} s")

    def countdown(
        self, timeout_s: float | None, idle_s: float | None = None
    ) -> Callable[[], float]:
        """Returns a function for the seconds that are left of `timeout_s`. Without a timeout,
        `idle_s` counts from the last progress of any rank's copies.
        """
        begun = time.monotonic()

        def left() -> float:
            waited = time.monotonic() - begun
            if timeout_s is None and self.opened is not None:
                waited = min(waited, self.opened.idle_s())
            return max(0.0, (idle_s or IDLE_SECONDS if timeout_s is None else timeout_s) - waited)

        return left

    def close(self, left: Callable[[], float] | None, abort_s: float, *, failed: bool) -> bool:
        """Releases the rank after all saves have arrived in their tiers, or when no time is
        `left`. With None, it does so at once and keeps the RAM. Returns False if a save had not
        arrived.
        """
        done = False
        if self.opened is None:
            self.closed = True
            self.nodes.close(0, is_final=not failed)
            return True
        try:
            is_logged = failed or "object" not in self.settings
            while left is not None:
                seconds = min(left(), _LOOK_SECONDS)
                if (done := self.opened.close(seconds, False, failed)) or not left():
                    break
                if not is_logged and self.opened.idle_s() >= _QUIET_SECONDS:
                    is_logged = True
                    _status.report(
                        f"close() waits up to {left():.0f} s more for the last checkpoint of all "
                        f"ranks to reach {self.settings['object']}. It returns as soon as that is "
                        "done"
                    )
        finally:
            # The wait was too long or was interrupted. Close anyway: what is in RAM is safe there.
            if not done:
                self.opened.close(abort_s, True)
            self.closed = True
            if self._dispatcher is not None and self._dispatcher is not threading.current_thread():
                self._dispatcher.join(abort_s)  # It reports the remaining events.
            # After a failure, the agents free the stored steps too, unless a restart needs them.
            is_final = done and not (failed and self.may_leave_copies)
            seconds = left() if left else 0
            self.nodes.close(min(seconds, abort_s) if failed else seconds, is_final=is_final)
        if done and not failed:
            self._open_rank.withdraw()
            if self.ram_dir == self._on_disk:
                # All steps are in checkpoints, so the next start may try memory again.
                shutil.rmtree(self._on_disk, ignore_errors=True)
        return done


def _process_age() -> float:
    """The seconds since this process was started, or 0 if /proc does not have them."""
    try:
        ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
    except (OSError, ValueError, IndexError):
        return 0.0
    return time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")


def _listens(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            return probe.connect_ex(path) == 0
        except OSError:  # The path is too long, which opening the rank reports.
            return False


def _give_back(ram_dir: str | bytes) -> None:
    """Deletes the directory of a run's slots if no slot holds a step, because data loaders
    need the space in /dev/shm.
    """
    if not has_steps(ram_dir):
        shutil.rmtree(ram_dir, ignore_errors=True)
