"""A script for the Trainer of transformers."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from safetensors.torch import load_file
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import get_last_checkpoint

from comparison.probe import BATCH, EPOCHS, STEPS_PER_PAUSE, Probe, Rows

_TIMES = ("_runtime", "_per_second", "_time")


class Model(torch.nn.Module):
    def __init__(self, net: torch.nn.Module) -> None:
        super().__init__()
        self.net = net

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": (self.net(x) - labels).square().mean()}


def _mixture(probe: Probe) -> Any:
    """The Trainer writes each of its experts under a name that only `from_pretrained` can read."""
    sizes = {"vocab_size": 2, "hidden_size": 4, "intermediate_size": 4, "num_local_experts": 2}
    counts = {"num_hidden_layers": 1, "num_attention_heads": 1, "num_key_value_heads": 1}
    config = transformers.MixtralConfig(
        **sizes, **counts, num_labels=1, pad_token_id=0, use_cache=False
    )
    model = transformers.MixtralForSequenceClassification(config)
    load = model.load_state_dict

    def load_converted(state: dict[str, torch.Tensor], strict: bool) -> Any:
        converted = type(model).from_pretrained(None, config=config, state_dict=state)
        return load(converted.state_dict())

    if probe.way == "plain":  # Or the reference would end with the last experts, not the best.
        model.load_state_dict = load_converted
    return model


def _as_embeddings(rows: list[dict[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    batch = torch.utils.data.default_collate(rows)
    return {"inputs_embeds": batch["x"][:, None], "labels": batch["labels"]}


class Stream(torch.utils.data.IterableDataset[Any]):
    def __init__(self, rows: Rows) -> None:
        self.rows = rows

    def __iter__(self) -> Iterator[Any]:
        return (self.rows[index] for index in range(len(self.rows)))


class Shrink(transformers.TrainerCallback, ExportableState):
    """A callback whose state changes the weights."""

    count = 0

    def on_optimizer_step(self, *_: Any, optimizer: Any, **__: Any) -> None:
        self.count += 1
        optimizer.param_groups[0]["params"][-1].data.mul_(1 - 0.001 * self.count)

    def state(self) -> dict[str, Any]:
        return {"args": {}, "attributes": {"count": self.count}}


class ScalingTrainer(transformers.Trainer):
    """Keeps state in a file of its own, as the trainers of TRL and axolotl do."""

    scale = 1.0

    def compute_loss(self, model: Any, *rest: Any, **more: Any) -> Any:
        loss = super().compute_loss(model, *rest, **more)
        if not model.training:
            return loss
        self.scale *= 0.9
        return loss * self.scale

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        folder = Path(self._get_output_dir(trial), f"checkpoint-{self.state.global_step}")
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "scale.txt").write_text(repr(self.scale))
        super()._save_checkpoint(model, trial)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        if checkpoint:
            self.scale = float(Path(checkpoint, "scale.txt").read_text())

    def _load_best_model(self) -> None:
        _load_best_model(self, super()._load_best_model)


def _load_best_model(trainer: Any, inherited: Callable[[], None]) -> None:
    """Needs the last weights, the best ones, and a file of the best checkpoint."""
    param = trainer.optimizer.param_groups[0]["params"][-1]
    last = param.detach().clone()
    inherited()
    param.data.lerp_(
        last, float(Path(trainer.state.best_model_checkpoint, "scale.txt").read_text())
    )


def _patch(trainer: Any, owner: Any) -> None:
    """Does what `ScalingTrainer` does, with closures in `owner`: the trainer or its class."""

    def loss(inherited: Any, *_: Any) -> Any:
        if not trainer.model.training:
            return inherited()
        trainer.scale *= 0.9
        return inherited() * trainer.scale

    def save(inherited: Any, folder: str) -> None:
        inherited()
        Path(folder, "scale.txt").write_text(repr(trainer.scale))

    def load(inherited: Any, folder: str) -> None:
        inherited()
        trainer.scale = float(Path(folder, "scale.txt").read_text())

    def wrap(original: Any, around: Any) -> Any:
        first = 0 if owner is trainer else 1
        return lambda *args, **more: around(lambda: original(*args, **more), *args[first:])

    trainer.scale = 1.0
    owner.compute_loss = wrap(owner.compute_loss, loss)
    owner._save = wrap(owner._save, save)
    owner._load_from_checkpoint = wrap(owner._load_from_checkpoint, load)
    owner._load_best_model = wrap(owner._load_best_model, partial(_load_best_model, trainer))


class Halve(transformers.TrainerCallback):
    def on_train_end(self, *_: Any, optimizer: Any, **__: Any) -> None:
        optimizer.param_groups[0]["params"][-1].data.mul_(0.5)


class Pause(transformers.TrainerCallback):
    """Saves and stops, as a job does before its time limit."""

    def __init__(self, probe: Probe) -> None:
        self.probe = probe

    def is_due(self, moment: str) -> bool:
        return self.probe.options.pause == moment

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.is_due("steps") and state.global_step % STEPS_PER_PAUSE == 0:
            control.should_save = True
            control.should_training_stop |= self.probe.pauses()

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self.is_due("epoch"):
            control.should_save = True
            control.should_training_stop |= self.probe.pauses()


class Backup(transformers.TrainerCallback):
    def __init__(self, probe: Probe) -> None:
        self.probe = probe

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        step = state.global_step
        self.probe.back_up(Path(args.output_dir, f"checkpoint-{step}"), step)


def _with_backup(base: type, probe: Probe) -> type:
    class BackupTrainer(base):
        def train(self, *args: Any, **more: Any) -> Any:
            probe.own_file("status.txt").write_text("started")
            return super().train(*args, **more)

        def _save_checkpoint(self, model: Any, trial: Any) -> None:
            super()._save_checkpoint(model, trial)
            step = self.state.global_step
            probe.back_up(Path(self.args.output_dir, f"checkpoint-{step}"), step)

    return BackupTrainer


class Tracker(transformers.TrainerCallback):
    def __init__(self, probe: Probe) -> None:
        self.probe = probe

    def on_log(self, args: Any, state: Any, control: Any, logs: Any, **_: Any) -> None:
        self.probe.log(state.global_step, _metrics(logs))

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_save |= state.global_step in self.probe.also_saves

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.probe.record("written", state.global_step)


def _metrics(row: dict[str, float]) -> dict[str, float]:
    """Without times, and without the last row, which describes only one call of `train`."""
    return {} if "train_loss" in row else {k: row[k] for k in row if not k.endswith(_TIMES)}


def _arguments(probe: Probe) -> transformers.TrainingArguments:
    options = probe.options
    on_plateau = options.scheduler == "plateau"
    return transformers.TrainingArguments(
        probe.out,
        seed=probe.seed % 2**32,  # numpy takes no more.
        num_train_epochs=EPOCHS,
        max_steps=options.max_steps or (9 if options.stream else -1),
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=options.accumulation,
        dataloader_num_workers=options.workers,
        optim=options.optimizer,
        learning_rate=0.1,
        lr_scheduler_type="reduce_lr_on_plateau" if on_plateau else options.scheduler,
        lr_scheduler_kwargs={"patience": 0, "factor": 0.5} if on_plateau else {},
        eval_strategy=options.evaluation or "no",
        eval_steps=2,
        eval_on_start=bool(options.evaluation and options.eval_on_start),
        save_strategy=options.evaluation if options.best else options.saving,
        save_steps=2,
        save_total_limit=options.total_limit,
        load_best_model_at_end=options.best,
        metric_for_best_model="loss" if options.evaluation else None,
        restore_callback_states_from_checkpoint=options.hooks,
        logging_steps=options.logging_steps,
        label_names=["labels"],
        remove_unused_columns=options.hidden != "experts",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )


def train(probe: Probe) -> None:
    options = probe.options
    if options.hidden == "experts":
        model = net = _mixture(probe)
    else:
        model = Model(net := probe.network())
    if options.lora:
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["0", "3"]))
    callbacks = [Tracker(probe), probe.callback(transformers.TrainerCallback)]
    if options.patience:
        callbacks.append(transformers.EarlyStoppingCallback(options.patience))
    if options.hooks:
        callbacks.append(Shrink())
    if options.end_hook:
        callbacks.append(Halve())
        probe.record("end hook", "Halve.on_train_end")
    if options.overrides and options.best:
        probe.record("end hook", "Trainer._load_best_model")
    if options.pause:
        callbacks.append(probe.renamed(Pause))
    kind = ScalingTrainer if options.overrides == "subclass" else transformers.Trainer
    if options.side_effects == "subclass":
        kind = _with_backup(kind, probe)
    elif options.side_effects == "hooks":
        callbacks.append(Backup(probe))
    rows = Rows(options.rows, options.noisy_rows)
    has_optimizer = options.hidden in ("inner", "unfreezing")
    trainer = kind(
        model,
        _arguments(probe),
        train_dataset=Stream(rows) if options.stream else rows,
        eval_dataset=Rows(BATCH),
        callbacks=callbacks,
        data_collator=_as_embeddings if options.hidden == "experts" else None,
        optimizers=(probe.optimizer(model.parameters()) if has_optimizer else None, None),
    )
    if options.overrides in ("object", "class"):
        _patch(trainer, trainer if options.overrides == "object" else transformers.Trainer)
    net.register_forward_pre_hook(
        lambda *_: probe.trains(trainer.state.global_step) if net.training else None
    )
    if probe.way == "callback":
        from tierkeep.transformers import CheckpointCallback

        keeper = CheckpointCallback(
            probe.run, every=options.every, trainable_only=options.trainable_only
        )
        if (path := keeper.newest(trainer)) and path.startswith(probe.out):
            probe.record("own checkpoint", path)
        trainer.train(resume_from_checkpoint=path)
    elif probe.way == "run":
        trainer.train()
    else:
        trainer.train(resume_from_checkpoint=get_last_checkpoint(probe.out))

    trainer.save_model(final := os.path.join(probe.out, "final"))
    folders = {"final model": final}
    if options.best:
        folders["best model"] = trainer.state.best_model_checkpoint
    for name, folder in folders.items():
        for file in Path(folder).glob("*.safetensors") if folder else ():
            probe.model(name, load_file(file))
            probe.record("file", str(file))
    for row in trainer.state.log_history:
        probe.log(row["step"], {f"log_history's {k}": v for k, v in _metrics(row).items()})
