"""Under Lightning and Accelerate, a resumed job gets the batches of a job without tierkeep."""

from __future__ import annotations

import contextlib
import logging
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.state import AcceleratorState, GradientState, PartialState
from comparison.loop.endless import forever, moving
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from torch.utils.data import DataLoader, Dataset, IterableDataset, RandomSampler, Sampler
from torchdata.stateful_dataloader import StatefulDataLoader

import tierkeep.lightning
from tierkeep._job.loaders.of_accelerate import Place
from tierkeep.accelerate import Keeper
from tierkeep.accelerate._passes import FollowedPlace
from tierkeep.lightning._loaders import Loaders

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated"),
    pytest.mark.filterwarnings("ignore::UserWarning:lightning"),
    pytest.mark.filterwarnings("ignore::FutureWarning"),
]

ROWS, BATCH, EPOCHS = 12, 2, 3
#: Within the first epoch, at its end, twice within the second, and before that one's last batch.
STOPS = (2, 6, 7, 10, 11)
PERSISTENT: dict[str, Any] = {"num_workers": 2, "persistent_workers": True}


class Crash(Exception):
    pass


class Rows(Dataset):
    """Augments with a global generator, and with one of its own."""

    def __init__(self, count: int = ROWS, *, is_noisy: bool = True) -> None:
        self.count, self.is_noisy = count, is_noisy
        self.generator = random.Random(1)

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, row: int) -> torch.Tensor:
        noise = [torch.rand(()).item(), self.generator.random()] if self.is_noisy else []
        return torch.tensor([row, *noise])


class Stream(IterableDataset):
    """Shuffles by the number of its passes."""

    def __init__(self) -> None:
        self.rows, self.passes = Rows(), 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        self.passes += 1
        return map(self.rows.__getitem__, random.Random(self.passes).sample(range(ROWS), ROWS))


class SizedStream(IterableDataset):
    def __len__(self) -> int:
        return ROWS

    def __iter__(self) -> Iterator[torch.Tensor]:
        yield from torch.randperm(ROWS)


class StreamWithState(IterableDataset):
    def __init__(self) -> None:
        self.rows, self.left = Rows(), []

    def __iter__(self) -> Iterator[torch.Tensor]:
        self.left = self.left or torch.randperm(ROWS).tolist()
        while self.left:
            yield self.rows[self.left.pop()]

    def state_dict(self) -> dict[str, Any]:
        return {"left": self.left}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.left = list(state["left"])


class Counting(Sampler):
    """Shuffles by the number of its passes."""

    def __init__(self) -> None:
        self.passes = 0

    def __len__(self) -> int:
        return ROWS

    def __iter__(self) -> Iterator[int]:
        self.passes += 1
        yield from random.Random(self.passes).sample(range(ROWS), ROWS)


def wrapped_sampler() -> Any:
    """What Lightning makes of a sampler on several ranks."""
    return DistributedSamplerWrapper(RandomSampler(range(ROWS)), num_replicas=1, rank=0)


LOADERS: dict[str, Callable[[], Any]] = {
    "stream": lambda: DataLoader(Stream(), BATCH),
    "shuffled": lambda: DataLoader(Rows(), BATCH, shuffle=True),
    "workers": lambda: DataLoader(Rows(), BATCH, shuffle=True, num_workers=2),
    "persistent": lambda: DataLoader(Rows(), BATCH, shuffle=True, **PERSISTENT),
    "sampler": lambda: DataLoader(Rows(), BATCH, sampler=Counting()),
    "sized stream": lambda: DataLoader(SizedStream(), BATCH),
}
OF_LIGHTNING: dict[str, Callable[[], Any]] = {
    "stream with a state": lambda: StatefulDataLoader(StreamWithState(), BATCH),
    **LOADERS,
    "stateful": lambda: StatefulDataLoader(Rows(), BATCH, shuffle=True),
    "stateful, persistent": lambda: StatefulDataLoader(
        Rows(is_noisy=False), BATCH, sampler=wrapped_sampler(), **PERSISTENT
    ),
    "stateful, wrapped": lambda: StatefulDataLoader(Rows(), BATCH, sampler=wrapped_sampler()),
    "wrapped": lambda: DataLoader(Rows(), BATCH, sampler=wrapped_sampler()),
    "cycled": lambda: [LOADERS["shuffled"](), DataLoader(Rows(4), BATCH, shuffle=True)],
    "cycled stream": lambda: [DataLoader(Rows(4), BATCH, shuffle=True), LOADERS["stream"]()],
    "generator": lambda: (torch.tensor([row]) for row in range(100)),
}


def numbers_of(batch: Any) -> list[Any]:
    """The batch, and the number that a dropout would get."""
    parts = batch if isinstance(batch, list) else [batch]
    return [*(part.tolist() for part in parts), torch.rand(()).item()]


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    ours = (one for one in caplog.records if one.name == "tierkeep")
    return [one.message for one in ours if one.levelno >= logging.WARNING]


# -- Lightning -------------------------------------------------------------------------------


class Module(pl.LightningModule):
    def __init__(self, make: Callable[[], Any], stop: int | None, counts_steps: bool) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))
        self.make, self.stop, self.counts_steps = make, stop, counts_steps
        self.seen: list[Any] = []

    def train_dataloader(self) -> Any:
        return self.make()

    def on_train_epoch_start(self) -> None:
        torch.rand(())  # In the first epoch, this is between `iter` and the first batch.

    def training_step(self, batch: Any) -> torch.Tensor:
        if self.global_step == self.stop:
            raise Crash
        self.seen.append([self.current_epoch, *numbers_of(batch)])
        return self.weight.sum()

    def configure_optimizers(self) -> Any:
        if self.counts_steps:  # Lightning then creates the loaders before the restore.
            assert self.trainer.estimated_stepping_batches
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(
    run: Path | None,
    make: Callable[[], Any],
    stop: int | None = None,
    *,
    counts_steps: bool = False,
    **options: Any,
) -> list[Any]:
    pl.seed_everything(0, verbose=False)
    module = Module(make, stop, counts_steps)
    trainer = pl.Trainer(
        max_epochs=EPOCHS, accelerator="cpu", logger=False, enable_checkpointing=False,
        callbacks=[tierkeep.lightning.CheckpointCallback(run, every=1)] if run else [],
        enable_progress_bar=False, enable_model_summary=False, **options,
    )  # fmt: skip
    with contextlib.suppress(Crash):
        trainer.fit(module)
    return module.seen


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, {}) for name in OF_LIGHTNING if name != "generator"),
        *((name, {"limit_train_batches": 3}) for name in ("generator", "stream", "stateful")),
        *((name, {"counts_steps": True}) for name in ("sampler", "persistent", "stateful")),
        *((name, {"reload_dataloaders_every_n_epochs": 1}) for name in ("stream", "shuffled")),
    ],
    ids=lambda value: value if isinstance(value, str) else " ".join(value),
)
def test_lightning_resumes_with_the_batches_of_a_plain_job(
    run: Path, caplog: pytest.LogCaptureFixture, name: str, options: dict[str, Any]
) -> None:
    make = OF_LIGHTNING[name]
    expected = fit(None, make, **options)
    stops = [*(stop for stop in STOPS if stop < len(expected)), None]
    assert [step for stop in stops for step in fit(run, make, stop, **options)] == expected
    assert not warnings_in(caplog)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("shape", "name", "options"),
    [
        (forever, "shuffled", {}),
        (forever, "shuffled", {"counts_steps": True}),
        (forever, "shuffled", {"limit_train_batches": 7}),
        (moving, "shuffled", {}),
        *((forever, name, {}) for name in ("sampler", "stream", "stateful")),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, dict) else None,
)
def test_lightning_resumes_the_loader_in_a_generator(
    run: Path, caplog: pytest.LogCaptureFixture, shape: Any, name: str, options: dict[str, Any]
) -> None:
    def start(run: Path | None, stop: int | None = None) -> list[Any]:
        return fit(run, lambda: shape(OF_LIGHTNING[name]()), stop, max_steps=16, **options)

    stops = (1, 6, 7, 9, 14, None)
    assert [step for stop in stops for step in start(run, stop)] == start(None)
    assert not warnings_in(caplog)


@pytest.mark.parametrize("kind", ["sampler", "stream"])
def test_lightning_skips_nothing_if_the_script_has_restored_the_position(
    run: Path, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    class Rest(Sampler, IterableDataset):
        def __init__(self, first: int) -> None:
            self.first = first

        def __iter__(self) -> Iterator[int]:
            yield from range(self.first, 100)

    def rows(first: int, stop: int) -> list[int]:
        rest = Rest(first)
        loader = DataLoader(range(100), sampler=rest) if kind == "sampler" else DataLoader(rest)
        return [row for _, (row,), _ in fit(run, lambda: loader, stop)]

    assert rows(0, 3) + rows(3, 5) + rows(5, 8) == list(range(8))
    assert ["if your script restores the position" in one for one in warnings_in(caplog)] == [1, 1]


@pytest.mark.sample(1)
@pytest.mark.parametrize("size", [1, 4])
def test_lightning_finishes_the_epoch_with_another_batch_size(run: Path, size: int) -> None:
    steps = fit(run, lambda: DataLoader(range(ROWS), BATCH, shuffle=True), 4)
    steps += fit(run, lambda: DataLoader(range(ROWS), size, shuffle=True))
    for epoch in range(EPOCHS):
        rows = [row for its_epoch, batch, _ in steps if its_epoch == epoch for row in batch]
        assert sorted(rows) == list(range(ROWS))


def test_lightning_resumes_a_position_of_release_0_3(
    run: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    begun = []

    def note(self: Loaders, start: Any, fetcher: Any) -> None:
        begun[:] = [torch.get_rng_state()]
        start(fetcher)

    def make() -> Any:
        return DataLoader(range(ROWS), BATCH, shuffle=True)

    with monkeypatch.context() as released:
        released.setattr(Loaders, "around_epoch_start", note)
        released.setattr(Loaders, "state_dict", lambda *_: {"begun": begun, "lengths": [6]})
        steps = fit(run, make, 8)
    assert steps + fit(run, make, 10) + fit(run, make) == fit(None, make)
    assert not warnings_in(caplog)


# -- Accelerate ------------------------------------------------------------------------------

STATEFUL = {"use_stateful_dataloader": True, "use_seedable_sampler": True}


@pytest.fixture(autouse=True)
def new_accelerator() -> Iterator[None]:
    yield
    for state in (AcceleratorState, PartialState, GradientState):
        state._reset_state()


def loop(
    run: Path | None,
    make: Callable[[], Any],
    stop: int | None = None,
    *,
    looks: bool = False,
    **options: Any,
) -> list[Any]:
    """`looks`: some steps take the first batch of another pass over the loader."""
    GradientState._reset_state()
    torch.manual_seed(0)
    accelerator = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(**options))
    model, loader = accelerator.prepare(torch.nn.Linear(1, 1), make())
    seen = []
    with contextlib.ExitStack() as stack:
        keeper = stack.enter_context(Keeper(accelerator, run)) if run else None
        found = keeper.restore() if keeper else None
        step = found.step if found else 0
        for _ in range(loader.iteration, EPOCHS):
            for batch in loader:
                step += 1
                torch.nn.init.constant_(model.weight, step)
                seen.append(numbers_of(batch))
                if looks and step in (4, 9):
                    seen.append(numbers_of(next(iter(loader))))
                if keeper and step == stop:
                    keeper.save(step)
                    return seen
    return seen


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("shuffled", STATEFUL),
        *((name, {}) for name in LOADERS),
        ("stream", {"dispatch_batches": False}),
        ("shuffled", {"dispatch_batches": True}),
        ("shuffled", {"use_seedable_sampler": True}),
        ("shuffled", {"looks": True}),
    ],
    ids=lambda value: value if isinstance(value, str) else " ".join(value),
)
def test_accelerate_resumes_with_the_batches_of_a_plain_job(
    run: Path, caplog: pytest.LogCaptureFixture, name: str, options: dict[str, Any]
) -> None:
    make = LOADERS[name]
    resumed = [step for stop in (*STOPS, None) for step in loop(run, make, stop, **options)]
    assert resumed == loop(None, make, **options)
    assert not warnings_in(caplog)


def test_accelerate_resumes_a_position_of_release_0_3(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def make() -> Any:
        return DataLoader(Rows(is_noisy=False), BATCH, shuffle=True)

    with monkeypatch.context() as released:
        released.setattr(FollowedPlace, "state_dict", Place.state_dict)
        steps = loop(run, make, 8, **STATEFUL)
    steps += loop(run, make, 10, **STATEFUL) + loop(run, make, **STATEFUL)
    assert steps == loop(None, make, **STATEFUL)
