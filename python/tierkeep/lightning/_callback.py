"""`CheckpointCallback`: translates the hooks of Lightning for a `Start` and a `Training`."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Literal

from tierkeep._base._advice import WayIn
from tierkeep._base._facts import Restored
from tierkeep._base.settings._checks import names
from tierkeep._job import signals
from tierkeep._job.checkpointer import Checkpointer
from tierkeep._job.experiment import Experiment
from tierkeep._job.patches import replaced, wrapped
from tierkeep.lightning import _compat, _experiment, _host, _own_files, _steps, _tuner
from tierkeep.lightning._loaders import Loaders
from tierkeep.lightning._start import Options, Start
from tierkeep.lightning._training import Training

_OF_RESTORE = (
    "step", "attempt", "rollback", "accept_older", "strict", "exclude", "rename", "cast", "grow",
    "rollback_to", "apply_changes",
)  # fmt: skip


@dataclass
class _Earlier:
    """What a `fit` must know about the time before it."""

    #: Whether a tuner has chosen the learning rate. `ddp_spawn` trains in other processes than the
    #: one that has run it.
    is_tuned: bool
    #: Whether any tuner has run, which may have changed the hyperparameters.
    has_tuner: bool = False
    #: `Start.is_ahead` of the last `fit`.
    was_ahead: bool = False
    experiment: Experiment | None = None
    #: What Lightning has loaded for `ckpt_path`.
    file: _own_files.Loaded | None = None


class CheckpointCallback(_host.Callback):  # type: ignore[misc]
    """Saves the full training state every few steps, and makes `fit` resume from the newest
    checkpoint.

        trainer = Trainer(callbacks=[tierkeep.lightning.CheckpointCallback("/ckpt/gpt", every=50)])
        trainer.fit(model, loader)      # the same line at first and after any failure

    The saved state consists of the model, the optimizers, the schedulers, the precision plugin,
    Lightning's loops, the other callbacks, the datamodule, the positions of the data loaders, the
    metrics logged in the current epoch, and the random number generators. A resumed job ends with
    the same weights as an uninterrupted one, bit for bit, even if it resumes in the middle of an
    epoch.

    At a save, each rank copies its own tensors to RAM, and no tensors are gathered between ranks.
    This is true both for DDPStrategy and for ModelParallelStrategy (FSDP2, tensor parallelism).
    Under DDP, the tensors that are identical on all ranks are stored only once on each node.

    The callback works alongside Lightning's `ModelCheckpoint`. If you do not want Lightning's own
    checkpoints, pass `enable_checkpointing=False` to the `Trainer`.

    The callback numbers each checkpoint with `trainer.global_step`. That counter can grow by more
    than 1 in a batch, for example with several optimizers. If it jumps over a number at which a
    save is due, the callback saves under the number that the counter has reached. Under manual
    optimization, Lightning counts only calls of the optimizer's `step` method, and so misses
    updates such as SAM's `second_step`. For each batch that has only such updates, the callback
    adds 1 to the numbers of its checkpoints.

    The callback saves only between two batches or two epochs, when all the work for the finished
    batch is done: its hooks, its scheduler steps and any validation. A resume therefore neither
    repeats nor skips any of this work.

    If you pass `keep_best`, the callback also saves a checkpoint after each validation, and records
    the validation's metric in it.

    A `ModelCheckpoint` can lose its best or its newest `.ckpt` file, for example if the job moves
    to another node. The resumed job then recreates the file from tierkeep's checkpoint of the same
    step. tierkeep keeps those checkpoints even if you do not pass `keep_best`.

    Once the run has a checkpoint, `fit` resumes from that checkpoint, also if its argument
    `ckpt_path` is the same as before, or is the newest file of this job. If `ckpt_path` names
    another file, `fit` raises an error. To train from that file, also pass `rollback_to=0`. A
    file that the run's checkpoint replaces may be unreadable or gone.

    If you start a finished job again, it does not train. A job is finished if it has reached
    `max_steps` or `max_epochs`, or if `EarlyStopping` has stopped it. After any other stop, the
    next start continues training. If your own callback or module stops training for good, let it
    set `self.tierkeep_finished = True` to mark the job as finished.

    A resume respects the module's `strict_loading`, and the changes that your `on_load_checkpoint`
    hook makes to the checkpoint. However, tierkeep compares the tensors' names and shapes before
    that hook runs, so the hook cannot fix a mismatch. If names or shapes have changed, pass
    `rename` or `exclude` to this callback.

    The training loaders return to their positions as they do under `Checkpointer.loop`. A stream
    without a state reads the earlier batches of the interrupted epoch again to get there. To save
    that time, give the stream a state, and load it with torchdata's `StatefulDataLoader`.

    After SIGTERM or Ctrl-C, all ranks save the same step and stop. `fit` then raises `SystemExit`
    with the code 143, or 130 after Ctrl-C. It calls `on_exception` in place of `on_train_end` and
    `on_fit_end`, so neither a hook nor the script takes the partly trained model as final.

    Under Slurm, Lightning requeues the job when it gets a certain signal, SIGUSR1 by default.
    tierkeep does not interfere with that, and saves at the SIGTERM that follows. If you want the
    job to save and stop on the first signal instead, list it in the option `stop_signals`.

    Args:
        destination: The run's directory or bucket URL, as for `tierkeep.Checkpointer`.
        every: The number of optimizer steps between two saves, or `"auto"` to let tierkeep choose.
        stop_on_sigterm: False means the same as `stop_signals=[]`: Lightning handles all signals,
            so SIGTERM makes the process exit with 143 at once, without a last save.
        exit_on_stop: If False, `fit` returns after a stop signal, as if training had finished. Your
            script must then check `stopped` before it uses the model or its metrics. `ddp_spawn`
            and `ddp_fork` always exit, because they train outside the script's process.
        trainable_only: If True, frozen parameters are left out of the checkpoints, as described for
            `tierkeep.torch.training_state`.
        options: The keyword arguments `strict`, `exclude`, `rename`, `cast`, `grow`, `step`,
            `attempt`, `rollback`, `rollback_to`, `accept_older` and `apply_changes` are passed to
            `Checkpointer.restore`. All others are passed to `tierkeep.Checkpointer`.

    Raises (when you call `fit`):
        InvalidError: The Trainer uses FSDPStrategy, DeepSpeedStrategy or XLA, none of which is
            supported.
        MismatchError: The checkpoint does not match this model, or you have changed the settings
            or the data of a finished job.
    """

    _way_in = WayIn.LIGHTNING

    def __init__(
        self,
        destination: str | os.PathLike[str],
        *,
        every: int | Literal["auto"] | None = None,
        stop_on_sigterm: bool = True,
        exit_on_stop: bool = True,
        trainable_only: bool = False,
        allow_pickle: Iterable[str | type] = (),
        **options: Any,
    ) -> None:
        self._destination, self._pid = destination, os.getpid()
        of_restore = {name: options.pop(name) for name in _OF_RESTORE if name in options}
        allowed = frozenset(names(allow_pickle))
        of_run = {"destination": destination, "every": every, "allow_pickle": allowed, **options}
        if not stop_on_sigterm:
            of_run["stop_signals"] = ()
        self._options = Options(of_run, of_restore, trainable_only)
        #: The checkpoint from which `fit` has resumed; None if it began anew.
        self.restored: Restored | None = None
        self._stop = signals.Stop(exits=exit_on_stop)
        self._earlier = _Earlier(_tuner.has_found_rate)
        # These belong to the running `fit`.
        self._start: Start | None = None
        self._training: Training | None = None
        self._loaders = Loaders()
        self._patches, self._reading = contextlib.ExitStack(), contextlib.ExitStack()
        self._read_errors: list[Exception] = []

    @property
    def checkpointer(self) -> Checkpointer | None:
        """The callback's `Checkpointer` while `fit` is running, and None at other times. Use it to
        call the methods `pin` and `steps`, or to read `last_error`, for example.
        """
        return None if self._start is None else self._start.ckpt

    @property
    def stopped(self) -> bool:
        """Whether a signal such as SIGTERM has stopped the last call of `fit`. Read it if you have
        passed `exit_on_stop=False`.
        """
        return self._stop.has_happened

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Orders the callbacks: `_First` comes before all others, and this one after them."""
        if stage != "fit":
            return
        self._stop.exits |= _compat.is_spawned(trainer)
        earlier = self._earlier
        earlier.has_tuner |= _tuner.has_found_rate or any(map(_compat.is_tuner, trainer.callbacks))
        if earlier.experiment is None or _steps.step_of(trainer) == 0:
            earlier.experiment = _experiment.of(trainer, pl_module, earlier.has_tuner)
        others = [c for c in trainer.callbacks if c is not self and not self._is_first(c)]
        # Make a new list, because Lightning is iterating over the old one.
        trainer.callbacks = [_First(self), *others, self]
        if not trainer.fast_dev_run:
            self._loaders.follow(trainer)
            around = functools.partial(_own_files.try_to_read, self._read_errors)
            connector = _compat.checkpoint_connector(trainer)
            self._reading.enter_context(wrapped(connector, "resume_start", around))

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        """Restores the newest checkpoint, because Lightning has now created everything."""
        if trainer.fast_dev_run:
            return
        earlier, self.restored = self._earlier, None
        earlier.is_tuned |= _tuner.has_found_rate
        self._start = start = Start(trainer, self._options, self._loaders, self._way_in, self._stop)
        step = start.resume(earlier.file, is_tuned=earlier.is_tuned, was_ahead=earlier.was_ahead)
        self.restored, earlier.was_ahead = start.restored, start.is_ahead
        self._training = Training(start, self, self._patches)
        # With `ddp_spawn`, Ctrl-C ends the parent, and so all ranks.
        start.job.start(step, takes_ctrl_c=os.getpid() == self._pid)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Puts back loaders and random numbers."""
        if self._start is not None:
            self._start.compare(self._earlier.experiment, is_finished=self._start.has_no_steps)
            self._start.put_back()

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Marks a file of Lightning as one of this run."""
        checkpoint[_own_files.MARK] = _own_files.mark_of(self._destination)
        if self._start is not None:
            self._start.rest.step_of_script = trainer.global_step

    on_save_checkpoint.only_marks = True  # type: ignore[attr-defined]

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        """Notes that the logged metrics belong to the current weights."""
        if self._training is not None:
            self._training.validations.has_run = not trainer.sanity_checking

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        """Without validation, the metrics of each epoch count."""
        if self._training is not None:
            self._training.validations.has_run |= not trainer.enable_validation

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        """A finished job may have had no `on_train_start`."""
        if self._start is not None:
            self._start.compare(self._earlier.experiment, is_finished=True)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Closes within seconds. Saved checkpoints stay in the tiers that they have reached."""
        if trainer.received_sigterm:
            signals.name_termination(exception)
        if start := self._forget(trainer):
            start.job.end(exception)

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Waits until the newest checkpoint is on disk, and in the bucket where it goes there."""
        if self._start is not None and self._training is not None and not self._is_cut_short:
            with replaced(self._start.rest, begun=False):  # Its loops and loaders are taken apart.
                self._training.final.store(self._start.state)
        self._end(trainer)

    def _end(self, trainer: Any) -> None:
        stopped_at = _steps.step_of(trainer) if self._is_cut_short else None
        if not (start := self._forget(trainer)):
            return
        try:
            start.job.end(stopped_at=stopped_at, is_finished=start.is_finished)
        except KeyboardInterrupt:  # Lightning would exit too, and leave Ctrl-C ignored for good.
            signals.exit_as_interrupted()

    @property
    def _is_cut_short(self) -> bool:
        """Whether the training would have continued without a signal."""
        if self._start is None or self._training is None or not self._training.is_cut_short:
            return False
        # Early stopping may have finished the job at the end of the same epoch.
        return not (self._start.rest.stop_record and _compat.stops(self._start.trainer))

    def _forget(self, trainer: Any) -> Start | None:
        start, self._start, self._training = self._start, None, None
        if start is not None:
            # After an exception Lightning does this later, and would put our handlers back.
            _compat.remove_signal_handlers(trainer)
        trainer.callbacks = [one for one in trainer.callbacks if not self._is_first(one)]
        self._patches.close()
        self._reading.close()
        self._loaders.close()
        self._loaders = Loaders()
        return start

    def _is_first(self, callback: Any) -> bool:
        return isinstance(callback, _First) and callback.owner is self


class _First(_host.Callback):  # type: ignore[misc]
    """Saves the end of an epoch before other callbacks begin the next one or end the training."""

    def __init__(self, owner: CheckpointCallback) -> None:
        self.owner = owner

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        owner = self.owner
        owner._reading.close()
        owner._earlier.file = _own_files.loaded(trainer, owner._read_errors)
        owner._read_errors.clear()

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        if training := self.owner._training:
            training.save_epoch()
            self._exit_if_stopped(trainer)

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        if training := self.owner._training:
            self._exit_if_stopped(trainer)
            training.updates.has_stepped = False

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        if training := self.owner._training:
            training.save_end()
            self._exit_if_stopped(trainer)

    def _exit_if_stopped(self, trainer: Any) -> None:
        """Lightning begins another batch or epoch if it is below `min_steps` or `min_epochs`."""
        if self.owner._stop.exits and self.owner._is_cut_short:
            self.owner._end(trainer)
