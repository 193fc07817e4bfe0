"""Generators over loaders, as scripts write them that count steps and not epochs."""

import itertools
import random

import torch
from torch.utils import data as td
from torchdata.stateful_dataloader import StatefulDataLoader

from comparison.loop.sources import Counting, Rows, Stream


def forever(loader):
    while True:
        yield from loader


def with_epochs(loader):
    for epoch in itertools.count(3):
        for part in (loader.sampler, loader.dataset):
            if hasattr(part, "set_epoch"):
                part.set_epoch(epoch)
        for batch in loader:  # noqa: UP028
            yield batch


def restarting(loader):
    """It begins a pass some time before it reads the first batch."""
    batches = iter(loader)
    yield torch.zeros(1)
    while True:
        try:
            yield next(batches)
        except StopIteration:
            batches = iter(loader)


def shortened(loader):
    while True:
        yield from itertools.islice(loader, 2)


def moving(loader):
    return (batch.clone() for batch in forever(loader))


def summing(loader):
    """It changes each batch in place, by a value from the earlier ones."""
    for count, batch in enumerate(forever(loader)):
        yield batch.add_(count)


def caching(loader):
    return itertools.cycle(itertools.chain(loader))


def peeked(loader):
    batches = forever(loader)
    next(batches)
    return batches


def chained(*loaders):
    return itertools.chain.from_iterable(itertools.cycle(loaders))


def in_turns(*loaders):
    return map(next, itertools.cycle(list(map(forever, loaders))))


def zipped(*loaders):
    return map(torch.cat, zip(*map(forever, loaders), strict=True))


def recreated(create):
    while True:
        yield from create()


OF_ONE = (forever, with_epochs, restarting, shortened, moving, summing, peeked)
#: They keep the batches of their first pass.
CACHES = (itertools.cycle, caching)
OF_TWO = (chained, in_turns, zipped)
SHAPES = (*OF_ONE, *CACHES, *OF_TWO, recreated, forever, with_epochs)
LOADERS = ("shuffle", "generator", "distributed", "counting", "torchdata", "stream", "accelerate")


def loader_of(seed, shape):
    choose = random.Random(seed).choice
    kind = choose(("shuffle", *LOADERS))
    workers = choose((0, 0, 0, 0, 2))
    noises = [None, "own", "transform"]
    # A replay cannot repeat the draws that lie between the steps of the training.
    noises += ["torch", "numpy", "python"] if workers or shape not in CACHES else []
    # torchdata does not save the numbers of its workers.
    rows = Rows(choose((5, 8, 13)), None if workers and kind == "torchdata" else choose(noises))
    # tierkeep starts persistent workers again if the script has used them before the loop.
    is_persistent = choose((False, workers > 0 and shape is not peeked and kind != "stream"))
    options = {"num_workers": workers, "persistent_workers": is_persistent}
    if kind == "counting":
        return td.DataLoader(rows, batch_sampler=Counting(len(rows)), **options)
    if kind == "stream":
        return td.DataLoader(Stream(rows), 2, **options)
    if kind == "distributed":
        return td.DataLoader(rows, 2, sampler=td.DistributedSampler(rows, 1, 0), **options)
    generator = torch.Generator().manual_seed(1) if kind == "generator" else None
    create = StatefulDataLoader if kind == "torchdata" else td.DataLoader
    loader = create(rows, 2, shuffle=True, generator=generator, **options)
    if kind == "accelerate":
        from accelerate.data_loader import prepare_data_loader

        is_seeded = choose((False, True))
        return prepare_data_loader(loader, None, 1, 0, use_seedable_sampler=is_seeded)
    return loader


def generator_of(seed):
    shape = SHAPES[seed % len(SHAPES)]
    if shape is recreated:
        return recreated(lambda: loader_of(seed, shape))
    count = 2 if shape in OF_TWO else 1
    return shape(*(loader_of(f"{seed} {index}", shape) for index in range(count)))
