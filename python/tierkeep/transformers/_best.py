"""The evaluations of a Trainer: their metrics for `keep_best`, and `load_best_model_at_end`."""

from __future__ import annotations

import contextlib
import itertools
import json
import numbers
import os
import re
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import transformers.trainer
from safetensors import SafetensorError, safe_open
from transformers.trainer import TRAINER_STATE_NAME

from tierkeep._job import carried_files
from tierkeep._job.best_model import BestModels
from tierkeep._job.patches import replaced
from tierkeep._state._trainer_log import plain
from tierkeep.accelerate._common import RankState
from tierkeep.errors import CheckpointNotFoundError
from tierkeep.transformers._compat import save_model

#: The other files of a checkpoint. A subclass may give the weights any name.
_NO_WEIGHTS = r"(\.|optim|sched|scaler|rng_|training_args|tokenizer).*|.*\.(json|md|txt|jinja)"


def full_name(metric: str) -> str:
    """The name under which the Trainer logs a metric of an evaluation."""
    return f"eval_{metric.removeprefix('eval_')}"


class Evaluations:
    """The newest evaluation of one call of `train`.

    Args:
        metric: that of `keep_best`, if it is set.
        follows_trainer: the run keeps the Trainer's best checkpoint, and not a choice of the user.
    """

    def __init__(self, metric: str | None = None, follows_trainer: bool = False) -> None:
        self._metric, self._follows_trainer = metric, follows_trainer
        self._step: int | None = None
        self._values: dict[str, Any] = {}
        #: The step that must be saved. It depends on no value, so all ranks agree on it.
        self.due: int | None = None

    def was_evaluated(self, step: int, values: dict[str, Any]) -> None:
        """Called once for each data set of an evaluation."""
        self._values = {**self._values, **values} if step == self._step else dict(values)
        self._step = step
        if self._metric and not self._follows_trainer:
            self.due = step

    def was_written(self, step: int) -> None:
        """Called after the Trainer has written a checkpoint of its own."""
        if self._metric and step == self._step:
            self.due = step

    def resume(self, state: Any) -> None:
        """Called if the Trainer resumes from its own checkpoint, whose step the run lacks."""
        if values := {k: v for k, v in _logged(state).items() if k.startswith("eval_")}:
            self.was_evaluated(state.global_step, values)
            self.was_written(state.global_step)

    def metrics(self, state: Any, evaluates: bool) -> dict[str, Any]:
        """The metrics of the current weights. `evaluates`: the job has evaluations."""
        name, step = self._metric, state.global_step
        if name is None:
            return {}
        if self._follows_trainer:
            is_best = step == self.due == getattr(state, "best_global_step", step)
            return {name: state.best_metric} if is_best else {}
        if step != self._step:
            return {} if evaluates else {name: _logged(state).get(name)}
        values = _logged(state) | self._values
        if (value := values.get(full_name(name), values.get(name))) is not None:
            return {name: value}
        # The warning about the missing metric lists these.
        return {key: one for key, one in values.items() if isinstance(one, numbers.Real)}


def _logged(state: Any) -> dict[str, Any]:
    step, newest_first = state.global_step, reversed(state.log_history)
    rows = itertools.takewhile(lambda row: row.get("step") == step, newest_first)
    return {name: value for row in rows for name, value in row.items()}


def lost_checkpoint(resumed: str) -> str | None:
    """The path of the best checkpoint that the one at `resumed` names, if it is gone, is damaged,
    or has another job's model. That model is moved aside.
    """
    ours = _state_in(resumed)
    path: str | None = ours.get("best_model_checkpoint")
    with contextlib.suppress(OSError, ValueError, SafetensorError):
        if path and _state_in(path)["log_history"][:1] != ours["log_history"][:1]:
            # `save_total_limit` deletes every name that begins like a checkpoint's.
            os.rename(path, tempfile.mkdtemp(prefix="replaced-", dir=os.path.dirname(path)))
        elif path and _has_weights(Path(path)):
            return None
    return path


def _has_weights(folder: Path) -> bool:
    """Raises if a file is truncated."""
    for file in folder.rglob("*.safetensors"):
        safe_open(file, "pt")
    files = (file for file in folder.rglob("*") if file.is_file())
    return any(not re.fullmatch(_NO_WEIGHTS, file.name) for file in files)


def _state_in(folder: str) -> Any:
    with open(os.path.join(folder, TRAINER_STATE_NAME), encoding="utf-8") as file:
        return json.load(file, parse_constant=str)  # So NaN equals NaN.


def has_model(folder: Path) -> bool:
    """Whether `folder` has weights, of which none are known to be truncated."""
    with contextlib.suppress(OSError, SafetensorError):
        return _has_weights(folder)
    return False


def is_of_job(folder: str, state: Any) -> bool:
    """Whether `folder` has a model, and no log that differs from that of `state`."""
    if not has_model(Path(folder)):
        return False
    try:
        theirs = _state_in(folder)["log_history"][:1]
    except (OSError, ValueError):
        return True
    ours = json.dumps(state.log_history[: len(theirs)], default=plain)
    return bool(theirs == json.loads(ours, parse_constant=str))


def metric_of(args: Any, is_result: bool) -> str | None:
    """The metric by which the Trainer chooses a model that the user wants in the end.

    `is_result`: any best checkpoint counts, even if the Trainer does not load it.
    """
    has_best = args.metric_for_best_model and "no" not in (args.eval_strategy, args.save_strategy)
    is_wanted = (
        args.load_best_model_at_end or args.save_strategy == "best" or (is_result and has_best)
    )
    return full_name(args.metric_for_best_model or "loss") if is_wanted else None


def save(
    trainer: Any, best: BestModels, state: dict[str, Any], metrics: dict[str, Any], is_result: bool
) -> None:
    """Saves the current step, and keeps the Trainer's best model."""
    step, path = trainer.state.global_step, trainer.state.best_model_checkpoint
    paths = {os.path.basename(path): path} if path and metric_of(trainer.args, is_result) else {}
    best.save(step, state, metrics, paths, [name for name in paths if name.endswith(f"-{step}")])


def load_from_run(trainer: Any, held: RankState, load: Callable[[], None], is_own: bool) -> None:
    """Loads the model of the lost best checkpoint, on all ranks. Also writes it to `output_dir`,
    because the Trainer and scripts use that folder after training.

    Args:
        load: the trainer's `_load_best_model`.
        is_own: that is the script's code, which may need the last weights, and any of its files.
    """
    path = trainer.state.best_model_checkpoint
    step = int(path.rpartition("-")[2])
    folder = os.path.join(trainer.args.output_dir, name := os.path.basename(path))
    trainer.state.best_model_checkpoint = folder
    if BestModels(held.ckpt, has_some=True).put_files_back(name, folder):
        load()
        return
    try:
        found = held.job.reader().choose_for(held.ckpt.rank, step, None)
    except CheckpointNotFoundError as error:
        raise CheckpointNotFoundError(
            f"load_best_model_at_end needs {path}, which is gone, and the run has not kept step "
            f"{step}. Put that folder back, or turn the option off to end with the last model"
        ) from error
    shard = found if "model" in held.saved else held.first(found)

    def fill(*_: object, **__: object) -> None:
        held.job.fill_part(shard, {"model": held.big["model"]}, ["model/*"])

    last = [part.to("cpu", copy=True) for part in _parts_of(trainer.model) if is_own]
    fill()
    save_model(trainer, folder)
    carried_files.write(folder, carried_files.saved(found, "trainer"))
    if is_own:
        for part, values in zip(_parts_of(trainer.model), last, strict=True):
            part.copy_(values)
        trainer.accelerator.wait_for_everyone()
        # The folder lacks the formats of DeepSpeed and FSDP.
        with replaced(transformers.trainer, deepspeed_load_checkpoint=fill, load_fsdp_model=fill):
            load()


def _parts_of(model: Any) -> Iterator[Any]:
    """This rank's part of each tensor that training may change."""
    has_base = hasattr(model, "peft_config")
    params = (one for one in model.parameters() if one.requires_grad or not has_base)
    for tensor in (*params, *model.buffers()):
        part = getattr(tensor, "ds_tensor", tensor).detach()
        yield part.to_local() if hasattr(part, "to_local") else part
