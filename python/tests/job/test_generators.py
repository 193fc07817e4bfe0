"""A generator as the data of a loop resumes like the plain script that is never interrupted."""

import collections
import dataclasses
import itertools
import logging
import queue
import random
import weakref

import numpy as np
import pytest
import torch
from comparison.loop.endless import forever, generator_of, moving, with_epochs
from comparison.loop.sources import Rows, seed_all
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

import tierkeep
from tierkeep._job.loaders import data as data_module
from tierkeep._job.loaders.passes import Follower

TOTAL = 24
SEEDS = [
    pytest.param(seed, marks=pytest.mark.slow if seed < 6 else pytest.mark.long)
    for seed in range(150)
]


def warnings(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]


def trained(batches):
    """Training draws from the global generators too."""
    return [(np.asarray(one).tolist(), torch.rand(()).item(), random.random()) for one in batches]


def start(run, total, data, state=None):
    with tierkeep.Checkpointer(run, every=10**6) as ckpt:
        return trained(batch for _, batch in ckpt.loop(state or {}, total, data=data))


def rows(run, total, data, state=None):
    return [int(row) for batch, *_ in start(run, total, data, state) for row in batch]


class Noisy(Dataset):
    """It augments without a seed."""

    def __init__(self, count):
        self.count = count

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        return index + np.random.default_rng().random() / 2


@pytest.mark.parametrize("seed", SEEDS)
def test_each_start_gets_the_batches_and_numbers_of_the_plain_script(seed, run, caplog):
    seed_all(seed)
    expected = trained(itertools.islice(generator_of(seed), TOTAL))
    found = []
    for total in [*sorted(random.Random(seed).sample(range(1, TOTAL), 4)), TOTAL]:
        seed_all(seed)
        found += start(run, total, generator_of(seed))
    assert found == expected
    assert not warnings(caplog)


class Making:
    """No attribute leads to the loader."""

    def __init__(self, make):
        self.make = make

    def __iter__(self):
        yield from self.make()


class Endless:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        while True:
            yield from self.loader


OBJECTS = {
    "attribute": Endless,
    "closure": lambda loader: Making(lambda: forever(loader)),
    "one pass": lambda loader: Making(lambda: loader),
}


@pytest.mark.parametrize("name", OBJECTS)
def test_object_that_yields_from_a_loader_resumes_like_the_plain_script(run, caplog, name):
    def data():
        seed_all(0)
        return OBJECTS[name](DataLoader(range(10), 2, shuffle=True))

    expected = trained(itertools.islice(forever(data()), TOTAL))
    totals = (3, 5, 7, 8, 10, 13, 20, TOTAL)
    assert [one for total in totals for one in start(run, total, data())] == expected
    assert not warnings(caplog)


class Counting:
    """It counts the rows that pass through it, and passes the batches on."""

    def __init__(self, loader):
        self.loader = loader
        self.seen = collections.Counter()

    def __iter__(self):
        for batch in self.loader:
            self.seen.update(batch.tolist())
            yield batch


@pytest.mark.parametrize("create", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize("shape", [forever, lambda one: Making(lambda: forever(one))])
def test_generator_sees_the_rows_that_it_sees_in_the_plain_script(run, caplog, shape, create):
    def data():
        seed_all(0)
        counting = Counting(create(range(14), 2, shuffle=True))
        return shape(counting), counting.seen

    for total in (5, 6, 12, 17, TOTAL):
        (plain, expected), (resumed, seen) = data(), data()
        start(run, total, resumed)
        seed_all(0)
        trained(itertools.islice(plain, total))
        assert seen == expected
    assert not warnings(caplog)


def test_augmentation_without_a_seed_causes_no_warning(run, caplog):
    found = [
        row for total in (13, 14, 27) for row in rows(run, total, forever(DataLoader(Noisy(10))))
    ]
    assert found == [step % 10 for step in range(27)]
    assert not warnings(caplog)


@pytest.mark.parametrize(("seconds", "lines"), [(0, 1), (3600, 0)])
def test_slow_resume_names_the_fast_form_once(run, capfd, monkeypatch, seconds, lines):
    monkeypatch.setattr(data_module, "_SLOW_SECONDS", seconds)
    monkeypatch.delenv("TIERKEEP_QUIET", raising=False)
    for total in (13, 14):
        rows(run, total, forever(DataLoader(range(10))))
    assert capfd.readouterr().err.count("To skip them, pass a DataLoader itself") == lines


@pytest.mark.parametrize("given", [1, 9, 30])
def test_position_of_an_earlier_release_counts_by_the_place_of_the_loader(run, monkeypatch, given):
    """After a new batch size, release 0.4.0 had given the generator another number of batches."""
    saved = Follower.saved

    def as_earlier(self, **options):
        return dataclasses.replace(saved(self, **options), given=given, began_at=17 - given)

    with monkeypatch.context() as patch:
        patch.setattr(Follower, "saved", as_earlier)
        rows(run, 17, forever(DataLoader(range(12))))
    assert rows(run, 19, forever(DataLoader(range(12)))) == [5, 6]


def test_script_without_a_seed_finishes_its_pass(run, caplog):
    found = []
    for total in (3, 27, 31, 40):
        torch.seed()
        found += rows(run, total, forever(DataLoader(range(20), shuffle=True)))
    assert sorted(found[:20]) == sorted(found[20:]) == list(range(20))
    assert not warnings(caplog)


@pytest.mark.parametrize("shape", [forever, moving, itertools.cycle])
@pytest.mark.parametrize(("size", "first"), [(2, 20), (8, 16), (24, 0)])
def test_other_batch_size_continues_at_the_row_in_the_loader(run, caplog, shape, size, first):
    def data(size):
        return shape(DataLoader(range(48), size))

    rows(run, 17, data(4))
    found = rows(run, 18, data(size)) + rows(run, 19, data(size))
    assert found == list(range(first, first + 2 * size))
    assert not warnings(caplog)


def test_other_ranks_continue_after_the_used_rows(run):
    def data(replicas, size):
        sampler = DistributedSampler(range(40), replicas, 0)
        return with_epochs(DataLoader(range(40), size, sampler=sampler))

    rows(run, 13, data(2, 2))
    assert rows(run, 14, data(1, 4)) == next(itertools.islice(data(1, 4), 13, None)).tolist()


@pytest.mark.parametrize(("size", "first"), [(2, 20), (8, 16), (32, 0)])
def test_other_batch_size_continues_at_the_row_without_a_loader(run, caplog, size, first):
    def data(size):
        return (np.arange(row, row + size) for row in itertools.count(0, size))

    rows(run, 5, data(4))
    found = rows(run, 6, data(size)) + rows(run, 7, data(size))
    assert found == list(range(first, first + 2 * size))
    assert not warnings(caplog)


@pytest.mark.parametrize("shape", [forever, moving])
def test_loader_with_other_rows_begins_its_pass_again_and_warns(run, caplog, shape):
    rows(run, 14, shape(DataLoader(range(10))))
    assert rows(run, 16, shape(DataLoader(range(12)))) == [0, 1]
    (text,) = warnings(caplog)
    assert "had 10 rows and has 12 now" in text


class Queued(IterableDataset):
    def __init__(self, items):
        self.items = items

    def __iter__(self):
        return iter(self.items.get_nowait, None)


QUEUES = {
    "bare": lambda items: (item for item in Queued(items)),
    "in a loader": lambda items: forever(DataLoader(Queued(items), batch_size=None)),
    "of files": lambda items: (
        batch for item in Queued(items) for batch in DataLoader([item], batch_size=None)
    ),
}


@pytest.mark.parametrize("name", QUEUES)
def test_queue_loses_no_item_and_each_resume_warns(run, caplog, name):
    items = queue.SimpleQueue()
    sequences = [[0] * 3 + [number] * number for number in range(1, 16)]
    for sequence in sequences:
        items.put(torch.tensor(sequence))
    found = [one for total in (5, 10, 15) for one, *_ in start(run, total, QUEUES[name](items))]
    assert found == sequences
    assert ["So it starts over, unless" in text for text in warnings(caplog)] == [True, True]


def test_generator_that_begins_with_other_rows_warns_that_it_starts_over(run, caplog):
    rows(run, 5, ([row, row + 1] for row in itertools.count(0, 2)))
    assert rows(run, 6, ([row] for row in itertools.count(100))) == [100]
    (text,) = warnings(caplog)
    assert "So it starts over" in text


def test_cycle_that_augments_with_the_numbers_of_training_warns(run, caplog):
    for total in (8, 9, 10):
        rows(run, total, itertools.cycle(DataLoader(Rows(5, "torch"))))
    # Only the first resume ends at a batch whose checksum shows the other numbers.
    _, text = warnings(caplog)
    assert "augmented with other numbers" in text


def test_loader_that_the_state_has_is_not_moved_twice(run):
    found = []
    for total in (7, 13, 15):
        loader = StatefulDataLoader(range(5))
        found += rows(run, total, forever(loader), {"loader": loader})
    assert found == [0, 1, 2, 3, 4] * 3


def test_epoch_that_the_state_has_is_not_counted_twice(run, caplog):
    def data(epoch):
        loader = DataLoader(range(5), sampler=DistributedSampler(range(5), 1, 0))
        while True:
            loader.sampler.set_epoch(int(epoch))
            yield from loader
            epoch += 1

    for total in (12, 13):
        epoch = torch.zeros(())
        rows(run, total, data(epoch), {"epoch": epoch})
    assert epoch == 2
    assert len(warnings(caplog)) == 1


def test_loaders_that_training_picks_at_random_each_keep_their_row(run):
    def data():
        both = [forever(DataLoader(range(first, first + 7))) for first in (0, 10)]
        yield from map(next, both)
        while True:
            yield next(random.choice(both))

    random.seed(0)
    expected = trained(itertools.islice(data(), 40))
    random.seed(0)
    found = [one for total in (9, 30, 40) for one in start(run, total, data())]
    assert [one[0] for one in found] == [one[0] for one in expected]


def test_loader_that_the_generator_has_dropped_is_released(run):
    files = []

    def load():
        assert not any(file() for file in files)
        data = Noisy(2)
        files.append(weakref.ref(data))
        return data

    def data():
        while True:
            yield from DataLoader(load())

    assert rows(run, 7, data()) == [0, 1, 0, 1, 0, 1, 0]


def test_generator_that_has_ended_does_not_start_over(run):
    for _ in range(2):
        with pytest.raises(tierkeep.InvalidError, match="no batch for step 7"):
            rows(run, 9, itertools.chain(DataLoader(range(3)), DataLoader(range(3))))


def test_saved_generator_of_a_loader_is_not_reported_as_missing(run, caplog):
    numbers = torch.Generator().manual_seed(1)
    loader = StatefulDataLoader(range(9), shuffle=True, generator=numbers)
    with tierkeep.Checkpointer(run, every=2) as ckpt:
        for _ in ckpt.loop({"w": torch.ones(1)}, 4, data=forever(loader)):
            pass
    assert not warnings(caplog)


@pytest.mark.parametrize("kind", ["python", "numpy", "torch"])
def test_generator_that_shuffles_with_random_numbers_of_the_state(run, caplog, kind):
    def train(path, total):
        rng, order = {
            "python": (random.Random(3), lambda: rng.sample(range(10), 10)),
            "numpy": (np.random.default_rng(3), lambda: rng.permutation(10)),
            "torch": (torch.Generator().manual_seed(3), lambda: torch.randperm(10, generator=rng)),
        }[kind]
        rows = (int(row) for _ in itertools.count() for row in order())
        with tierkeep.Checkpointer(path) as ckpt:
            return [row for _, row in ckpt.loop({"rng": rng}, total, data=rows)]

    resumed = [row for total in (4, 14, 20, 33) for row in train(run, total)]
    assert resumed == train(run.with_name("plain"), 33)
    assert warnings(caplog) == []
