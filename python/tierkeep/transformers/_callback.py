"""`CheckpointCallback`: translates the events of the Trainer for a `Start` and a `Training`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any, Literal

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from tierkeep._base._advice import WayIn
from tierkeep._job import arguments, signals
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.edits import Effect
from tierkeep._job.experiment import Experiment
from tierkeep._restore._differences import Strict
from tierkeep._restore._rename import Rename
from tierkeep._restore._request import Request
from tierkeep.accelerate import _common
from tierkeep.errors import InvalidError
from tierkeep.transformers._compat import check_trainer
from tierkeep.transformers._own_checkpoints import OwnCheckpoints
from tierkeep.transformers._start import Asked, Start
from tierkeep.transformers._training import Training


class CheckpointCallback(TrainerCallback):  # type: ignore[misc]
    """Saves the Trainer's full training state at the interval `every`. Training waits only while
    the state is copied to RAM.

    The saved state consists of the model, the optimizer, the scheduler, the gradient scaler, and
    each rank's random number generators. It also has the `TrainerState` with the state of stateful
    callbacks, the seed that determines the order of the data, and the running sums that the Trainer
    has not logged yet, such as the loss.

    If all ranks have the same model (DistributedDataParallel), only the first rank saves it, as the
    Trainer itself does. If the model is sharded (FSDP2, DeepSpeed), every rank saves its own part.

    Some subclasses of the Trainer add their own files to a checkpoint. To get these files, tierkeep
    makes such a subclass write one of its usual checkpoints at each save. Training then waits for
    that write, as well as for the copy to RAM.

    After SIGTERM or Ctrl-C, all ranks save the same step and stop within seconds, regardless of
    `every`. `train` then raises `SystemExit` with the code 143, or 130 after Ctrl-C. It calls no
    `on_train_end`, so neither a callback nor the script takes the partly trained model as final.

    If the script calls `train` again with the same callback after such a stop, training continues
    until a new signal arrives.

    If you start a finished job again, it does not train. A job is finished if it has reached its
    limit of steps or epochs, or if `EarlyStoppingCallback` has stopped it. After any other stop,
    the next start continues training. If your own callback stops training for good, let it set
    `self.tierkeep_finished = True` to mark the job as finished. If you have changed the training
    arguments of a finished job, `train` raises `MismatchError`.

    If you pass `keep_best`, the callback also saves a checkpoint after each evaluation, and records
    the evaluation's metric in it.

    If you set the Trainer's `load_best_model_at_end`, this callback's option `keep_best` defaults
    to 1, so tierkeep keeps its checkpoint of the best step. If the best model is missing from
    `output_dir` at the end of training, it is loaded from that checkpoint.

    If you pass `fresh=True`, training ignores the run's checkpoints, and starts at step 0. To start
    from one of the Trainer's own checkpoints instead, also pass that checkpoint to `train` as
    `resume_from_checkpoint`.

    With `capture="overlap"`, a save copies the state in the background, and the parameters must not
    change until the copy is done. The optimizer therefore waits for the copy before it steps. The
    Trainer also waits at the end of each epoch, because it may load other weights next, as it does
    for `load_best_model_at_end`.

    Your own callbacks do not wait for the copy that `capture="overlap"` makes. If one of them
    changes parameters in place between the beginning of a step and the optimizer's update, it must
    first call `keeper.ckpt.fence()`, which waits until the copy is done.

    Args:
        destination, every, options: These are passed to `tierkeep.Checkpointer`. That
            `Checkpointer` is available as `keeper.ckpt` from the time you call `keeper.newest`
            until training ends.
        trainable_only: If True, frozen parameters are left out of the checkpoints, as described for
            `tierkeep.torch.training_state`. With PEFT, this means that the adapters are saved
            without the base model.
        exit_on_stop: If False, `train` returns after a stop signal, as if training had finished.
            Your script must then check `stopped` before it uses the model or its metrics.
    """

    _way_in = WayIn.TRAINER
    #: `Asked.uses_output_dir` and `Asked.named`, which only `tierkeep run` changes.
    _own_steps: tuple[bool, str | None] = True, None
    # `newest` sets these two.
    _start: Start
    _experiment: Experiment

    def __init__(
        self,
        destination: str | os.PathLike[str],
        *,
        every: int | Literal["auto"] | None = None,
        trainable_only: bool = False,
        exit_on_stop: bool = True,
        **options: Any,
    ) -> None:
        self.ckpt: Checkpointer | None = None
        self._options = {"destination": destination, "every": every, **options}
        self._trainable_only = trainable_only
        self._stop = signals.Stop(exits=exit_on_stop)
        self._training: Training | None = None

    @property
    def stopped(self) -> bool:
        """Whether a signal such as SIGTERM has stopped the last call of `train`. Read it if you
        have passed `exit_on_stop=False`.
        """
        return self._stop.has_happened

    def newest(
        self,
        trainer: Trainer,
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
    ) -> str | None:
        """Finds the checkpoint to resume from, and returns the value that you pass to `train` as
        `resume_from_checkpoint`. That is a path, or None if there is nothing to resume from. Call
        this method on all ranks, before `train`.

        The Trainer may also have written checkpoints of its own to `output_dir`. If one of those is
        complete and newer than tierkeep's newest checkpoint, this method chooses it.

        This method ignores checkpoints that another experiment has left in `output_dir`. It treats
        a checkpoint as another experiment's if it was written during a different tierkeep run, or
        if its logged losses differ from this run's.

        The keyword arguments mean the same as in `Checkpointer.restore`. Two of them, `rollback_to`
        and `apply_changes`, also work with the Trainer's own checkpoints. The others apply only to
        tierkeep's checkpoints.

        Raises:
            InvalidError: The Trainer uses FSDP1 or `auto_find_batch_size`. tierkeep supports
                neither here.
            MismatchError: The run belongs to another model.
        """
        _common.check(trainer.accelerator)
        check_trainer(trainer)
        if trainer.args.auto_find_batch_size:
            raise InvalidError(
                "auto_find_batch_size restarts training several times, which tierkeep does not "
                "support: find the size first, then set per_device_train_batch_size"
            )
        earlier: Start | None = getattr(self, "_start", None)
        if earlier is not None:
            earlier.ckpt.close()
        if earlier is None or earlier.trainer is not trainer:
            self._experiment = _experiment_of(trainer)
        if self not in trainer.callback_handler.callbacks:
            trainer.add_callback(self)
        how = Request(False, strict, None, exclude, rename, cast, grow, apply_changes).checked()
        self.ckpt = self._training = None
        self._start = Start(trainer, self._options, how, self._way_in, self._stop, self._own_save)
        self.ckpt = self._start.ckpt
        asked = Asked(step, attempt, rollback, rollback_to, accept_older, *self._own_steps)
        return self._start.choose(asked, self._experiment)

    def _own_save(self, save: Callable[..., Any], *args: Any, **more: Any) -> Any:
        if self._training is not None:
            self._training.before_own_save()
        return save(*args, **more)

    @property
    def _running(self) -> Training:
        assert self._training is not None, "the Trainer sends this event only while it trains"
        return self._training

    # -- events of the Trainer ---------------------------------------------------------------

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Restores the state, because the Trainer has now created and wrapped everything."""
        if self.ckpt is None:
            raise InvalidError(
                "the keeper does not know the Trainer: call "
                "trainer.train(resume_from_checkpoint=keeper.newest(trainer))"
            )
        if self._training is not None:
            raise InvalidError(
                "the keeper still belongs to a train() call that did not end: call "
                "keeper.newest(trainer) once for each call of train"
            )
        start, step = self._start, state.global_step
        if step < start.step:
            raise InvalidError(
                f"the training begins at step {step}, the run has step {start.step}: call "
                "trainer.train(resume_from_checkpoint=keeper.newest(trainer)). To start over, "
                "pass rollback_to=0 to newest"
            )
        start.job.start(step if start.has_steps_left else 0)
        self._training = Training(start, more, self._trainable_only, self._end, self)
        if step > start.step:  # The Trainer has loaded a checkpoint of its own.
            self._training.adopt(state)
        else:
            self._training.restore()
        self._experiment.report(
            start.job,
            step,
            is_finished=not start.has_steps_left,
            is_beyond_limit=step > state.max_steps,
        )

    def on_epoch_begin(self, *_: Any, **__: Any) -> None:
        """Notes the random numbers that decide the order of the rows, or puts them back."""
        self._running.begin_epoch()

    def on_pre_optimizer_step(self, *_: Any, **__: Any) -> None:
        """Waits for the copy of the state. The optimizer would wait in its step, but the gradient
        scaler may skip that step.
        """
        self._start.job.wait_for_copy()

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Stops the training after this step if the job was asked to stop."""
        if self._running.end_step(state.global_step):
            control.should_training_stop = True

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Notes the metrics for the save of this step."""
        if self.ckpt is not None:
            self._start.ending.has_evaluated = True
            self._start.evaluations.was_evaluated(state.global_step, more.get("metrics") or {})

    def on_save(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Notes a step that may have become the Trainer's best checkpoint."""
        if self._training is None:
            return
        start, step = self._start, state.global_step
        start.evaluations.was_written(step)
        start.subclass.was_written(step)
        if start.subclass.have_failed:
            self._training.scheduled = step
        if state.is_world_process_zero:
            OwnCheckpoints(args.output_dir, start.destination, start.label).was_written(step)

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Waits for the copy of the state."""
        self._running.end_epoch(state)

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: dict[str, Any] | None = None,
        **more: Any,
    ) -> None:
        """Saves the last step when the Trainer logs the sums of the whole training. An evaluation
        after an epoch may end the training, and so may the last epoch, without any sign before.
        """
        if self._training is not None and has_ended(state):
            self._training.save_last(state)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **more: Any
    ) -> None:
        """Waits until the newest checkpoint is on disk."""
        self._running.store_final_model()
        self._end()

    def _end(self) -> None:
        start, training = self._start, self._running
        self.ckpt = self._training = start.found = None
        start.patches.close()
        stopped_at = start.trainer.state.global_step if start.is_cut_short else None

        def clean_up() -> None:
            start.subclass.end(start.ending.will_continue(self._stop.has_happened))
            training.end()

        is_finished = not start.ending.will_continue(self._stop.has_happened)
        start.job.end(stopped_at=stopped_at, is_finished=is_finished, then=clean_up)


def has_ended(state: TrainerState) -> bool:
    """Whether the newest row of the log has the sums of the whole training."""
    # Other callbacks remove this key from `logs`, and an evaluation may have a "train_loss".
    return any("total_flos" in row for row in state.log_history[-1:])


def _experiment_of(trainer: Trainer) -> Experiment:
    given = arguments.of_trainer(trainer.args)
    for name, config in (getattr(trainer.model, "peft_config", None) or {}).items():
        dropout = {"lora_dropout": getattr(config, "lora_dropout", None)}
        given.update(arguments.of_known(dropout, Effect.TRAINING, f"{name}."))
    experiment = Experiment(trainer.model, given, trainer.args.output_dir)
    experiment.note_data(trainer.train_dataset)
    return experiment
