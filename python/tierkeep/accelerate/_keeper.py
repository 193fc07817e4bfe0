"""`Keeper`: saves and restores what an `Accelerator` has prepared.

`Keeper` does not use `register_save_state_pre_hook` itself, because that hook can only keep
Accelerate from writing model weights. Accelerate pickles optimizers, schedulers and random numbers
to `output_dir` in any case, and with FSDP it writes the weights before it calls the hook. A
checkpoint would have two halves, and a crash could leave only one of them. The largest part would
go to disk while the training waits.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import logging
import os
from collections.abc import Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal

from accelerate import Accelerator

from tierkeep._base._advice import WayIn
from tierkeep._base._facts import Restored
from tierkeep._base.settings._retention import keeping
from tierkeep._job import edits, launcher
from tierkeep._job.carried_files import FILES
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.decisions import Action
from tierkeep._job.job import Job
from tierkeep._job.loaders import followed, of_accelerate
from tierkeep._restore._differences import Strict
from tierkeep._restore._rename import Rename
from tierkeep._restore._request import Request
from tierkeep._run._abort import is_success
from tierkeep._run._policy import chosen_every
from tierkeep._run.checks.base import Framework
from tierkeep._state._rng import Rng
from tierkeep._tierkeep import Save
from tierkeep.accelerate import _common
from tierkeep.accelerate._common import RankState, State, numbered
from tierkeep.accelerate._compat import check_accelerator, prepared, save_hooks
from tierkeep.accelerate._hooks import Hooks
from tierkeep.accelerate._passes import FollowedPlace, unprepared
from tierkeep.errors import InvalidError

if TYPE_CHECKING:
    from typing_extensions import Self

logger = logging.getLogger("tierkeep")


class Keeper:
    """Saves and restores everything that an `Accelerator` has prepared.

    After a restore, each prepared loader continues with the batch that follows the checkpoint. A
    script that calls `accelerator.skip_first_batches` gets the same batches. A stream reads the
    earlier batches of that epoch again to get there, unless it has a state and you have created the
    `Accelerator` with `DataLoaderConfiguration(use_stateful_dataloader=True)`.

    If all ranks have the same model (DistributedDataParallel), only the first rank saves it, as
    Accelerate itself does. If the model is sharded (FSDP2, ZeRO, tensor parallelism), every rank
    saves its own part.

    With `capture="overlap"`, a save copies the state in the background, and the parameters must not
    change until the copy is done. The prepared optimizers wait for the copy by themselves before
    they step.

    Your script may also write to the parameters, for example to evaluate averaged weights or to
    load the best weights. Before it does, wait for the copy by calling `keeper.ckpt.fence()`, where
    `keeper` is your `Keeper`.

    Args:
        accelerator: Your `Accelerator`. Call its `prepare` and `register_for_checkpointing` before
            the first restore or save.
        destination, every, options: These are passed to `tierkeep.Checkpointer`, and that
            `Checkpointer` is available as `keeper.ckpt`. If the accelerator's project configuration
            sets `total_limit`, tierkeep uses that number as the default for `keep_last`. If it sets
            `automatic_checkpoint_naming` without a limit, and you set `every` to a number, all
            checkpoints stay by default, as they do in Accelerate.
        trainable_only: If True, frozen parameters are left out of the checkpoints, as described for
            `tierkeep.torch.training_state`.

    Raises:
        InvalidError: The accelerator uses Megatron-LM or FSDP1. tierkeep supports neither here.
    """

    def __init__(
        self,
        accelerator: Accelerator,
        destination: str | os.PathLike[str],
        *,
        every: int | Literal["auto"] | None = None,
        trainable_only: bool = False,
        **options: Any,
    ) -> None:
        _common.check(accelerator)
        check_accelerator(accelerator)
        self.accelerator = accelerator
        project = accelerator.project_configuration
        self._is_auto = chosen_every({"every": every, **options}) == "auto"
        if project.total_limit or (project.automatic_checkpoint_naming and not self._is_auto):
            options = keeping(project.total_limit, options)
        self._trained: dict[int, State] | None = {} if trainable_only else None
        self.ckpt = Checkpointer(destination, every=every, **options)
        framework = _framework(accelerator)
        self._job = Job(
            self.ckpt, WayIn.ACCELERATE, framework=framework, is_own_loop=True, can_skip=True
        )
        of_accelerate.fix_positions(self._job.changes)
        self._untrained = edits.Untrained(self._job)
        self._hooks = Hooks(accelerator)
        self._held: RankState | None = None
        self._parts: list[int] = []
        #: By the ids of the prepared loaders.
        self._places: dict[int, FollowedPlace] = {}

    def restore(
        self,
        *,
        step: int | None = None,
        attempt: int | None = None,
        rollback: bool = False,
        rollback_to: int | str | None = None,
        accept_older: bool | None = None,
        strict: Strict = True,
        exclude: Iterable[str] | None = None,
        rename: Rename | None = None,
        cast: bool = False,
        grow: Iterable[str] = (),
        apply_changes: bool | None = None,
    ) -> Restored | None:
        """Restores the newest complete checkpoint, or the checkpoint of `step` if you pass one.

        Call it on all ranks, after the accelerator has prepared everything and before you begin to
        iterate over the data loaders. See `Checkpointer.restore` for the arguments and the result.

        With `rollback_to="500:skip=50"`, the result's `step` is 550, so that a script can still
        compute its epoch from the step.
        """
        if not prepared(self.accelerator).models and self.ckpt.latest_step() is None:
            raise InvalidError("nothing is prepared: call accelerator.prepare(...) first")
        request = Request(False, strict, None, exclude, rename, cast, grow, apply_changes).checked()
        if launcher.is_run(self._job.facts.run):
            launcher.begin()
            rollback_to = launcher.rollback_to() or rollback_to
        held = self._all()
        found = self._job.find(
            step,
            attempt,
            rollback=rollback,
            accept_older=accept_older,
            rollback_to=self._job.rollback(rollback_to),
            may_branch=True,
        )
        for place in self._places.values():
            place.saved_ranks = len(found.other_ranks) + 1 if found else self.ckpt.world_size
        extra = unprepared(found, len(prepared(self.accelerator).loaders)) if found else []
        restored = held.fill(found, request, extra)
        if found is not None:
            self._untrained.resumed(found.step)
            self._hooks.load(found, lambda: held.first(found))
        self._skip(skipped := self._job.facts.skipped_steps)
        return restored and dataclasses.replace(restored, step=restored.step + skipped)

    def _skip(self, steps: int) -> None:
        """The training data is the only loader, or the only one that was within an epoch."""
        places = [*self._places.values()]
        for place in places:
            place.skipped = 0, 0
        if not steps:
            return
        if len(places) > 1:
            places = [place for place in places if place.is_within_pass]
        if len(places) != 1:
            raise InvalidError(
                f"cannot skip the data of {steps} steps, because no single prepared loader was "
                "being read at that step: go back to a step within an epoch, or prepare only the "
                "training loader before the restore"
            )
        places[0].skipped = steps, steps * self.accelerator.gradient_accumulation_steps

    def step(
        self, step: int, *, metrics: Mapping[str, float] | None = None, tags: Iterable[str] = ()
    ) -> Save | None:
        """Saves a checkpoint if one is due at `step`, according to the interval `every`. If none is
        due, the method returns None.

        After SIGTERM or Ctrl-C, all ranks save the same step, regardless of `every`. The method
        then closes the `Keeper`, and exits the process with the code 143, or 130 after Ctrl-C. If
        your script calls `stop_requested`, the method only saves, and leaves the stop to you.

        Call `save` for your last step too, for the reason given under `Checkpointer.step`.
        """
        state = functools.partial(self._to_save, self._all(), step)
        action = self._job.after_step(step, metrics=metrics, state=state)
        if action is Action.CONTINUE and not (tags and self._is_auto):
            return None
        save = self.save(step, metrics=metrics, tags=tags)
        if action is Action.SAVE_AND_STOP:
            self._job.stop(step)
        return save

    def save(
        self, step: int, *, metrics: Mapping[str, float] | None = None, tags: Iterable[str] = ()
    ) -> Save:
        """Saves now, regardless of `every`. See `Checkpointer.save` for the details."""
        state = self._to_save(self._all(), step)
        return self.ckpt.save(step, state, metrics=metrics, tags=tags)

    def _to_save(self, held: RankState, step: int) -> Any:
        self._job.will_save(is_slow=bool(self._hooks.savers))
        self._hooks.call(step)
        return held.saved

    def stop_requested(self) -> bool:
        """Returns True if the training loop must end now, because the job has received a stop
        signal such as SIGTERM. Call it after each `step` if your script has work to do after a
        stop. `step` then no longer exits. See `Checkpointer.stop_requested` for the details.
        """
        return self.ckpt.stop_requested()

    def close(self) -> None:
        """Waits until the newest checkpoint is on disk and in the bucket, or in whichever of the
        two the run has. It then releases the run, so that another job can use it. See
        `Checkpointer.close` for the details.

        Raises:
            MismatchError: The script has changed the settings of an optimizer or a scheduler, but
                has trained no step with them, because the run was finished already.
        """
        self._job.end(then=self._untrained.take())

    def __enter__(self) -> Self:
        self.ckpt.__enter__()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if is_success(error):
            self.close()
        else:
            self._untrained.take()
            self.ckpt.__exit__(kind, error, trace)

    # -- the state ---------------------------------------------------------------------------

    def _all(self) -> RankState:
        """The state of everything that is prepared now. Made again if the script
        has prepared more since.
        """
        acc = self.accelerator
        lists = prepared(acc)
        parts = [id(part) for some in lists for part in some]
        if self._held is None or parts != self._parts:
            if not lists.models:
                logger.warning("the checkpoint has no model: call accelerator.prepare(...) first")
            rest: State = {"accelerator": _Count(acc, self._hooks), "rng": Rng()}
            for name, some in (
                ("scheduler", lists.schedulers),
                ("dataloader", list(itertools.starmap(self._place, enumerate(lists.loaders)))),
                ("custom_checkpoint", lists.custom),
            ):
                rest.update((numbered(name, index), part) for index, part in enumerate(some))
            if acc.scaler is not None:
                rest["scaler"] = acc.scaler
            internal = [
                key for key, part in rest.items() if isinstance(part, _Count | FollowedPlace)
            ]
            self._held = _common.of_prepared(
                self.ckpt, self._job, lists.models, lists.optimizers, self._trained, rest, internal
            )
            self._parts = parts
            self._job.follow(self._held.big)
        return self._held

    def _place(self, index: int, loader: Any) -> FollowedPlace:
        if id(loader) not in self._places:
            job = followed.Shared(self.ckpt.rank, self.ckpt.world_size, self._job.changes)
            job = dataclasses.replace(job, on_continue=self._job.continue_epoch)
            self._places[id(loader)] = FollowedPlace(loader, numbered("dataloader", index), job)
        return self._places[id(loader)]


def _framework(accelerator: Accelerator) -> Framework:
    def saves() -> list[Any] | None:
        return None if save_hooks(accelerator) else [*itertools.chain(*prepared(accelerator))]

    return Framework(
        "Pass {} to accelerator.register_for_checkpointing before the restore. An object without "
        "state_dict and load_state_dict needs a wrapper that has them",
        saves,
    )


class _Count:
    """The number of accumulated batches, and the files of the script's hooks."""

    def __init__(self, accelerator: Accelerator, hooks: Hooks) -> None:
        self._accelerator = accelerator
        self._hooks = hooks

    def state_dict(self) -> State:
        return {"step": self._accelerator.step, FILES: self._hooks.files}

    def load_state_dict(self, state: State) -> None:
        self._accelerator.step = state["step"]
        self._hooks.files = state.get(FILES, [])
