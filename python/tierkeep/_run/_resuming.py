"""`Resuming`: how a start of one rank begins, from a checkpoint or from nothing.

This module owns `restore`, and the errors that must come before the first training step. It does
not own how a state is filled (`_restore`), nor saves (`_checkpointer`).

# Invariants

- After a restore that failed, every save is refused, because it would replace good checkpoints with
  a state that does not continue them.
- A run that has checkpoints goes on only after a call of `restore`, or with `fresh=True`.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from tierkeep._facts import Restored
from tierkeep._restore._copy_plan import Strict
from tierkeep._restore._inference import outside_inference_mode
from tierkeep._restore._plan import Wish, planned
from tierkeep._restore._rename import Rename
from tierkeep._run import _early
from tierkeep._run._beginning import begins_new
from tierkeep._run._optimizer_guard import FENCE_SECONDS
from tierkeep._run._session import Session
from tierkeep._run._view import RunView
from tierkeep._settings._checks import switch
from tierkeep._settings._ranks import Ranks
from tierkeep._state._left_out import LeftOut
from tierkeep._state._paths import Exclude, Include
from tierkeep._state._script import Script
from tierkeep._tierkeep import Found
from tierkeep._torch import _fsdp1
from tierkeep.errors import CorruptError, DeadlineError, InvalidError, UnavailableError

logger = logging.getLogger("tierkeep")


class Beginning(NamedTuple):
    """The arguments of `Checkpointer` that decide where the run begins."""

    fresh: bool
    #: Another run, or a file. A run without checkpoints begins with its weights.
    init_from: str | None
    allow_pickle: set[str]


class Resuming(RunView):
    """The part of `Checkpointer` that begins a run or continues it."""

    def __init__(self, session: Session, ranks: Ranks, beginning: Beginning) -> None:
        super().__init__(session, ranks)
        self._fresh, self._init_from, self._allow_pickle = beginning
        self._fresh_was_said = self._fresh
        self._begun = False
        # Whether `_check_begun` has looked for checkpoints of this run.
        self._looked = False
        # The newest step that was restored, or given to `step` or `save`.
        self._newest = 0
        self._script = Script(self.rank, self.world_size)
        self._left_out = LeftOut()
        # The step of a restore that has begun and not succeeded. `save` refuses while it is set.
        self._lost: int | None = None

    @property
    def _threads(self) -> int | None:
        threads: int | None = self.settings["threads"]
        return threads

    @property
    def _ram_dir(self) -> str | None:
        return self._session.ram_dir

    def fence(self, timeout_s: float = FENCE_SECONDS) -> None:
        """Waits for the background copy of `capture="overlap"`. Afterwards, you may change any
        tensor in place.

        Raises:
            DeadlineError: the copy took longer than `timeout_s` seconds.
        """
        if not self._session.is_ours:
            return
        if not self._session.fence(timeout_s):
            raise DeadlineError(f"the copy of the state did not end within {timeout_s} s")
        self._session.stager.settled()

    @outside_inference_mode
    def restore(
        self,
        state: Any,
        *,
        step: int | None = None,
        attempt: int | None = None,
        rollback: bool = False,
        read_only: bool = False,
        accept_older: bool = False,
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
        the tensors of torch modules, and those that are in `state` itself. Names match by path; the
        names in a plain file may also be those inside the only module of `state`. At least one
        tensor must match. A tensor that gets nothing from the source, and is not tied to one that
        does, is an error. With `strict=False` it keeps the script's values, and so does a tensor of
        another shape; a warning names them. Use this for a new head or adapter. Optimizers, other
        objects and plain values stay unchanged, unless the source is a run and `include` names
        them. `include` applies to every restore, so remove it once this run has its own
        checkpoints.

        Args:
            state: the same tree that you pass to `save`.
            step: restore this step instead of the newest. An older step also needs `rollback=True`
                or `read_only=True`.
            attempt: the number of the attempt that saved the step, if several did.
            rollback: abandon the checkpoints that are newer than `step`.
            read_only: take no lock and write nothing. This is safe while the job is training.
            accept_older: restore an older checkpoint if a tier or a node that may have a newer one
                does not answer. `TIERKEEP_ACCEPT_OLDER=1` does the same for every start.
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
            The step and the restored state, or None if the run has no checkpoint.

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
        self.fence()
        # With `include`, `state` may be only a part of what the script will save.
        is_whole = not read_only and include is None
        if is_whole:
            _fsdp1.check_savers(state, self.settings["savers"], self.world_size)
            _early.examine(self._session, state)
        self._script.look(state)
        grow = (grow,) if isinstance(grow, str) else tuple(grow)
        found = self._find(step, attempt, rollback, read_only, accept_older)
        if found is None:
            if self._init_from is not None:
                self._initialise(state, include, rename, read_only, cast, grow, strict)
        else:
            if self._init_from is not None and include is not None and not read_only:
                logger.warning(
                    "this run has checkpoints of its own, so init_from has no effect, and "
                    "include=%r leaves all else as the script has it: leave out include from now "
                    "on",
                    include,
                )
            if not read_only:
                self._lost = found.step
            savers, who = self.settings["savers"], (self.rank, self.world_size)
            only = (Include(include), strict, savers, self._allow_pickle, Exclude(exclude))
            wish = Wish(rename, *only, *who, cast, grow)
            plan, make = planned(found, state, wish)
            run = os.fsdecode(self.settings["destination"])
            plan.name = f"step {found.step} of {run}"
            record = plan.record
            plan.is_new = lambda keys: self._script.is_new(keys, record)
            plan.check()
            try:
                tier, damaged = plan.fill(self._threads)
            except CorruptError as error:
                if not read_only and step is None:
                    error.add_note("The next start skips this step and restores the one before")
                raise
            new = make()
            self._script.restored(new, plan.record)
            plan.tell()
        if not read_only:
            self._lost = None
            self._tell_beginning(found)
            if is_whole:
                self._prepare_behind(state)
                self._left_out.look(state, bool(strict))
        if found is None:
            if read_only:
                run = os.fsdecode(self.settings["destination"])
                logger.warning("%s has no checkpoint: nothing was restored", run)
            return None
        return Restored(found.step, found.attempt, tier, new, found.meta, tuple(damaged))

    def _tell_beginning(self, found: Found | None) -> None:
        """Logs that the run is new, which a person may not expect."""
        if found is None and self.rank == 0 and not self._fresh_was_said:
            run, is_new_folder = self.settings["destination"], self._session.is_new_folder
            begins_new(os.fsdecode(run), self._session.storage_options, is_new_folder=is_new_folder)

    def _prepare_behind(self, state: Any) -> None:
        """Reserves memory for the first save in the background. Raises now
        what that save would raise.
        """
        _early.prepare(self._session, state)

    def _initialise(
        self,
        state: Any,
        include: Iterable[str] | None,
        rename: Rename | None,
        read_only: bool,
        cast: bool,
        grow: tuple[str, ...],
        strict: Strict,
    ) -> None:
        from tierkeep._weights._init_from import Origin  # Only here: a restart does not need it.

        assert self._init_from is not None
        agree = (lambda wish: wish) if read_only else self._handle.agree_on_init
        savers, shard = self.settings["savers"], self._session.shard_rank
        options = self._session.storage_options
        origin = Origin(self._init_from, self._ram_dir, savers, shard, agree, options)
        how = (self._allow_pickle, self._threads, cast, grow, strict is False)
        text = origin.fill(state, include, rename, *how, strict=bool(strict))
        if read_only:
            logger.info("%s", text)
        else:
            self._handle.report_init(text)

    def _find(
        self,
        step: int | None,
        attempt: int | None,
        rollback: bool,
        read_only: bool,
        accept_older: bool,
    ) -> Found | None:
        if read_only:
            reader = self._session.reader()
            if step is None and attempt is None and not self._complete():
                return None
            return reader.choose_for(self.rank, step, attempt)
        if rollback and step is None:
            raise InvalidError("rollback=True needs the step to go back to: add step=")
        by_variable = not accept_older and switch("TIERKEEP_ACCEPT_OLDER")
        how = "rollback" if rollback else "older" if accept_older or by_variable else "newest"
        if self._fresh:
            if step is not None or attempt is not None:
                raise InvalidError(
                    "fresh=True starts at step 0: leave out step= and attempt=, or fresh=True"
                )
            how = "fresh"
        found = self._session.begin(how, step, attempt)
        if found is None and by_variable and (tier := self._handle.skipped_tier()):
            raise UnavailableError(
                f"no checkpoint was found, but the restore skipped {tier}. TIERKEEP_ACCEPT_OLDER "
                "does not start at step 0 without that tier: restore(accept_older=True) does"
            )
        self._begun, self._fresh = True, False
        self._newest = found.step if found else 0
        return found

    def _begin_before(self, step: int) -> None:
        """Begins an attempt that goes on from the newest checkpoint before `step`. Newer ones count
        until the attempt has a complete checkpoint. An agent of release 0.1 refuses this.
        """
        found = self._handle.begin("replace", step)
        self._newest = found.step if found else 0

    @contextlib.contextmanager
    def _bringing_back(self, found: Found | None) -> Iterator[None]:
        """Blocks saves while an adapter restores `found`. They stay blocked if that fails, because
        the state is then not that of the checkpoint.
        """
        self._lost = None if found is None else found.step
        yield
        self._lost = None

    def _check_begun(self) -> None:
        """Raises at the first step what the first save would raise, perhaps hours later."""
        if self._begun or self._looked:
            return
        self._looked = True
        if self._session.nodes.may_refuse:
            _ = self._handle
        if not self._fresh and self._complete():
            self._begin_if_new()

    def _begin_if_new(self) -> None:
        if self._begun:
            return
        if self._init_from is not None:
            raise InvalidError(
                "restore loads what init_from names: call restore(state) before the first save"
            )
        self._session.begin("fresh" if self._fresh else "new")
        self._begun, self._fresh = True, False
