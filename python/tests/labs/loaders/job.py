"""One rank of one start: a tiny training script, with `ckpt.loop` or with a plain loop."""

from __future__ import annotations

import contextlib
import logging
import pickle
import random
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy
import torch
import torch.distributed as dist

import tierkeep
from loaders.libraries import Library, OwnResume, Setup
from loaders.scenarios import EPOCH
from loaders.verdicts import Batch, Log

#: No start reaches this step, unless its epochs never end.
TOTAL = 20 * EPOCH


@dataclass(frozen=True)
class Task:
    library: Library
    setup: Setup
    #: The folder that all starts of the job share, and its RAM tier.
    folder: Path
    ram: Path
    stop: int | None
    epochs: int


class Recorder:
    """Creates the loader, and records its batches."""

    def __init__(self, task: Task, log: Log) -> None:
        self.task = task
        self.log = log
        random.seed(0)
        numpy.random.seed(0)
        torch.manual_seed(0)
        self.loader, self.with_epoch = task.library.make(task.setup)

    def record(self, epoch: int, batch: Any) -> torch.Tensor:
        """Returns the model's input."""
        columns = {
            name: numpy.asarray(values).ravel().tolist()
            for name, values in self.task.library.columns(batch).items()
        }
        rows = columns["row"]
        epochs = columns.get("epoch", [epoch] * len(rows))
        # The dropout gets the same numbers only if the loader has drawn as many.
        noise = [*columns.get("noise", []), torch.rand(()).item()]
        self.log.batches.append(Batch(epochs, rows, noise))
        return torch.tensor(rows).float().unsqueeze(1)

    def use_seed_in_first_epoch(self) -> None:
        """Accelerate has started the workers before it put in the seeded sampler."""
        if getattr(self.loader, "use_stateful_dataloader", False) and self.task.setup.workers:
            self.loader.load_state_dict({})


class Trainer(Recorder):
    """Trains on the batches."""

    def __init__(self, task: Task, log: Log) -> None:
        super().__init__(task, log)
        # The dropout draws from the global generator between batches.
        self.model = torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.Dropout())
        if task.setup.ranks > 1:
            self.model = torch.nn.parallel.DistributedDataParallel(self.model)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)

    def train(self, epoch: int, batch: Any) -> bool:
        """Returns False once all ranks are past the epochs that are checked."""
        self.model(self.record(epoch, batch)).tanh().mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

        slowest = torch.tensor(min(self.log.batches[-1].epochs))
        if self.task.setup.ranks > 1:
            dist.all_reduce(slowest, dist.ReduceOp.MIN)
        return slowest.item() < self.task.epochs


class _Warnings(logging.Handler):
    def __init__(self, messages: list[str]) -> None:
        super().__init__(logging.WARNING)
        self.messages = messages

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())


@contextlib.contextmanager
def noting_warnings(log: Log) -> Iterator[None]:
    logger, handler = logging.getLogger("tierkeep"), _Warnings(log.warnings)
    logger.addHandler(handler)
    yield
    logger.removeHandler(handler)


def with_tierkeep(task: Task, log: Log) -> None:
    trainer = Trainer(task, log)
    state = {"model": trainer.model, "optimizer": trainer.optimizer}
    with (
        tierkeep.Checkpointer(task.folder / "run", ram_dir=task.ram, every=TOTAL) as ckpt,
        noting_warnings(log),
    ):
        loop = ckpt.loop(state, TOTAL, data=trainer.loader)
        for step, batch in loop:
            # As in a crash, the step after the checkpoint has begun, and is lost.
            if (task.stop and step > task.stop) or not trainer.train(loop.epoch, batch):
                break
            if step == task.stop:
                loop.report(saved=1)


def without_tierkeep(task: Task, log: Log) -> None:
    """A plain loop over the epochs. If it is interrupted, it uses the library's own resume."""
    trainer = Trainer(task, log)
    files = sorted(task.folder.glob("saved-*"))
    saved = pickle.loads(files[task.setup.rank % len(files)].read_bytes()) if files else {}
    step = saved.get("step", 0)
    if not saved:
        trainer.use_seed_in_first_epoch()
    for epoch, iterator in _epochs(trainer, saved):
        # A `for` loop would call `__iter__` again, which rewinds some iterators.
        while (batch := next(iterator, None)) is not None:
            step += 1
            if not trainer.train(epoch, batch) or step == TOTAL:
                return
            if step == task.stop:
                is_in_loader = task.library.own_resume is OwnResume.LOADER
                position = trainer.loader.state_dict() if is_in_loader else iterator.get_state()
                saved = {
                    "step": step,
                    "epoch": step // EPOCH,
                    "generator": torch.get_rng_state(),
                    "position": position,
                }
                (task.folder / f"saved-{task.setup.rank}").write_bytes(pickle.dumps(saved))
                return


def _epochs(trainer: Trainer, saved: dict[str, Any]) -> Iterator[tuple[int, Iterator[Any]]]:
    first = saved.get("epoch", 0)
    for epoch in range(first, trainer.task.epochs + 2):
        for one in trainer.with_epoch:
            one.set_epoch(epoch)
        if saved and epoch == first:
            yield epoch, _resumed(trainer, saved)
            # After a position from an epoch's end, some loaders yield the empty rest of that epoch.
            if trainer.log.batches or saved["step"] % EPOCH:
                continue
        yield epoch, iter(trainer.loader)


def _resumed(trainer: Trainer, saved: dict[str, Any]) -> Iterator[Any]:
    torch.set_rng_state(saved["generator"])
    if trainer.task.library.own_resume is OwnResume.LOADER:
        trainer.loader.load_state_dict(saved["position"])
        return iter(trainer.loader)
    iterator = iter(trainer.loader)
    iterator.set_state(saved["position"])
    return iterator
