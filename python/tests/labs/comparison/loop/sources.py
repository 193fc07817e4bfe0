"""The kinds of data that a loop can resume exactly. Each batch is a vector of numbers."""

import functools
import itertools
import random
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils import data as td
from torchdata.stateful_dataloader import StatefulDataLoader

KINDS = (
    *("shuffle", "shuffle", "generator", "distributed", "weighted", "counting", "unbatched"),
    *("torchdata", "torchdata distributed", "stream", "list", "cursor", "epochs", "endless"),
    *("drawing", "wrapper"),
)


class Source(NamedTuple):
    data: Any
    #: What a script without tierkeep calls before each epoch.
    set_epoch: Callable[[int], None] = lambda epoch: None
    #: What the script puts into its state.
    state: Any = None
    #: Whether only that state has the position. tierkeep cannot see this, so a resume warns.
    is_like_queue: bool = False


class Rows(td.Dataset):
    def __init__(self, count, noise):
        self.count = count
        self.noise = noise
        self.own = np.random.default_rng(5)
        self.transform = Transform()

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        draws = {
            "torch": lambda: torch.rand(()).item(),
            "numpy": np.random.rand,
            "python": random.random,
            "own": self.own.random,
            "transform": self.transform,
        }
        return torch.tensor(index + draws.get(self.noise, float)())


class Stream(td.IterableDataset):
    def __init__(self, rows):
        self.rows = rows
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        order = random.Random(self.epoch).sample(range(len(self.rows)), len(self.rows))
        worker = td.get_worker_info()
        return map(
            self.rows.__getitem__, order[worker.id :: worker.num_workers] if worker else order
        )


class Counting(td.Sampler):
    """It has no `set_epoch`, and makes batches of unequal sizes."""

    def __init__(self, count):
        self.count = count
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        order = np.random.default_rng(self.passes).permutation(self.count)
        return (batch.tolist() for batch in np.array_split(order, 3))


class Drawing(Counting):
    """It draws each batch when it is asked for, from the generator that training uses too."""

    def __iter__(self):
        return (torch.randint(self.count, (2,)).tolist() for _ in range(self.count))


class Wrapper:
    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        yield from self.loader


class Numbered(Wrapper):
    """It counts its batches, and draws from the generator that training uses too."""

    def __iter__(self):
        for number, batch in enumerate(self.loader):
            yield batch + number / 4 + torch.rand(())


class Ahead(Wrapper):
    """It reads one batch ahead, as a wrapper does that copies to a GPU."""

    def __iter__(self):
        batches = iter(self.loader)
        current = next(batches)
        for following in batches:
            yield current
            current = following
        yield current


class Summing(Wrapper):
    """Each batch depends on all earlier ones, so no batch can be skipped."""

    def __iter__(self):
        return itertools.accumulate(self.loader, lambda before, batch: batch + before.sum() % 3)


class Refilling(Wrapper):
    """It copies each batch into one buffer."""

    def __iter__(self):
        buffer = torch.empty(2)
        for batch in self.loader:
            yield buffer[: len(batch)].copy_(batch)


class Paired(Wrapper):
    """It has a second, shorter loader, which it begins again within the epoch."""

    def __init__(self, loader):
        self.loaders = [loader, td.DataLoader(torch.arange(5.0), 2, shuffle=True)]

    def __len__(self):
        return len(self.loaders[0])

    def __iter__(self):
        again = itertools.chain.from_iterable(itertools.repeat(self.loaders[1]))
        return map(torch.cat, zip(self.loaders[0], again, strict=False))


class Subclass(td.DataLoader):
    def __iter__(self):
        return (-batch for batch in super().__iter__())


class Transform:
    def __init__(self):
        self.steps = [functools.partial(random.Random.random, random.Random(3))]

    def __call__(self):
        return self.steps[0]()


class Epochs:
    """A loader of the script's own, without a state."""

    def __init__(self, batches):
        self.batches = batches

    def __len__(self):
        return len(self.batches)

    def __iter__(self):
        yield from random.sample(self.batches, len(self))


class Cursor(Epochs):
    """One with a state, which `set_epoch` rewinds."""

    def set_epoch(self, epoch):
        self.left = np.random.default_rng(epoch).permutation(len(self)).tolist()

    def __iter__(self):
        while self.left:
            yield self.batches[self.left.pop()]

    def state_dict(self):
        return {"left": list(vars(self).get("left", ()))}

    def load_state_dict(self, state):
        self.left = list(state["left"])


def wrapped_source_of(seed, rank=0, world=1):
    choose = random.Random(f"{seed} wrapper").choice
    wrap = choose((Wrapper, Numbered, Ahead, Summing, Paired, Subclass, Refilling, Refilling))
    workers = choose((0, 0, 0, 2))
    is_stateful = wrap in (Wrapper, Numbered) and choose((False, True))
    noises = [None, "own", "transform"]
    # A replay cannot repeat the draws that lie between the steps of the training.
    noises += ["torch", "numpy", "python"] if workers or wrap is not Summing else []
    rows = Rows(choose((9, 16)), None if is_stateful and workers else choose(noises))
    options = {"num_workers": workers, "persistent_workers": choose((False, workers > 0))}
    sampler = td.DistributedSampler(rows, world, rank) if choose((False, True)) else None
    create = Subclass if wrap is Subclass else StatefulDataLoader if is_stateful else td.DataLoader
    loader = create(rows, 2, shuffle=sampler is None, sampler=sampler, **options)
    source = Source(loader if wrap is Subclass else wrap(loader))
    return source if sampler is None else source._replace(set_epoch=sampler.set_epoch)


def source_of(seed, rank=0, world=1):
    if seed % 3 == 0:
        return wrapped_source_of(seed, rank, world)
    choose = random.Random(f"{seed} data").choice
    kind = choose(KINDS)
    workers = choose((0, 0, 0, 1, 2))
    noise = choose((None, "torch", "numpy", "python", "own", "transform"))
    is_in_state = choose((False, True))
    options = {"num_workers": workers, "persistent_workers": choose((False, workers > 0))}
    batching = {"batch_size": 2, "drop_last": choose((False, True))}
    generator = torch.Generator().manual_seed(rank)
    # Unless a sampler deals out the rows, each rank has another number of batches.
    count = choose((5, 8, 15)) + (0 if "distributed" in kind else 2 * rank)
    rows = Rows(count, noise)
    batches = list(torch.arange(float(count)).split(2))
    if kind == "list":
        return Source(batches)
    if kind == "epochs":
        return Source(Epochs(batches))
    if kind == "cursor":
        cursor = Cursor(batches)
        return Source(cursor, cursor.set_epoch, cursor if is_in_state else None)
    if kind == "endless":
        endless = (torch.rand(2, generator=generator) for _ in itertools.count())
        return Source(endless, state=generator if is_in_state else None, is_like_queue=is_in_state)
    if kind == "stream":
        stream = Stream(Rows(count, None if noise in ("own", "transform") else noise))
        loader = td.DataLoader(stream, num_workers=workers, **batching)
        return Source(loader, stream.set_epoch)
    if kind == "counting":
        return Source(td.DataLoader(rows, batch_sampler=Counting(count), **options))
    if kind == "drawing":
        return Source(td.DataLoader(rows, batch_sampler=Drawing(count), **options))
    if kind == "wrapper":
        return Source(Wrapper(td.DataLoader(rows, shuffle=True, generator=generator, **batching)))
    if kind == "unbatched":
        return Source(td.DataLoader(batches, batch_size=None, shuffle=True, **options))

    create = td.DataLoader
    if "torchdata" in kind:
        create = StatefulDataLoader
        rows.noise = None if workers else noise  # torchdata does not save its workers' numbers.
    options |= batching
    if "distributed" in kind:
        options["sampler"] = td.DistributedSampler(rows, world, rank)
    elif kind == "weighted":
        options["sampler"] = td.WeightedRandomSampler(range(1, count + 1), count)
    else:
        has_generator = kind == "generator" or (kind == "torchdata" and choose((False, True)))
        options |= {"shuffle": True, "generator": generator if has_generator else None}
    loader = create(rows, **options)
    saved = loader if "torchdata" in kind else generator
    source = Source(loader, state=saved if is_in_state else None)
    return source._replace(set_epoch=loader.sampler.set_epoch) if "distributed" in kind else source


def plain_steps(source, total, accumulate):
    """(step, epoch, batches), without tierkeep."""
    step = 0
    batches = []
    for epoch in itertools.count():
        source.set_epoch(epoch)
        for batch in source.data:
            batches.append(batch.clone())  # A plain loop has used it before it reads the next.
            if len(batches) == (accumulate or 1):
                step += 1
                yield step, epoch, batches
                batches = []
            if step == total:
                return


def steps_of(loop, accumulate):
    """The same from a loop."""
    for step, batch in loop:
        yield step, loop.epoch, batch if accumulate else [batch]


def seed_all(seed):
    random.seed(seed)
    np.random.seed(seed)
    torch.default_generator.manual_seed(seed)
