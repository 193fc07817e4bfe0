"""The rows of the table: each library's loader, set up as its own documentation shows."""

from __future__ import annotations

import enum
import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import accelerate
import albumentations
import datasets
import grain
import litdata
import numpy
import streaming
import torch
import webdataset
from datasets.distributed import split_dataset_by_node
from lightning.pytorch.utilities import CombinedLoader
from litdata.streaming import Cache
from torch.utils.data import DataLoader, Dataset, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from loaders.scenarios import ROWS

SHARDS = 8
SHARD_ROWS = ROWS // SHARDS
SHUFFLE_BUFFER = 20
SEED = 7

# A shuffled stream of Parquet files sleeps for five seconds when it is closed.
datasets.config.SLEEP_TIME_ON_THREADS_SHUTDOWN = 0


@dataclass(frozen=True)
class Setup:
    """What a script knows when it creates its loader."""

    #: The folder that `write_files` has filled.
    files: Path
    rank: int
    ranks: int
    batch_size: int
    workers: int
    #: Whether the script is written for several ranks, even if this start has only one.
    is_distributed: bool


#: A loader, and the objects whose `set_epoch` a loop without tierkeep calls.
Made = tuple[Any, list[Any]]


class OwnResume(enum.Enum):
    LOADER = "the loader has state_dict and load_state_dict"
    ITERATOR = "its iterator has get_state and set_state"


@dataclass(frozen=True)
class Library:
    name: str
    title: str
    make: Callable[[Setup], Made]
    own_resume: OwnResume | None = None
    #: Whether two undisturbed jobs read the same batches.
    is_reproducible: bool = True
    #: Turns a batch into a dict with "row", and perhaps "noise" and (if it is endless) "epoch".
    columns: Callable[[Any], dict[str, Any]] = dict
    #: "lightning" or "accelerate", if that iterates over the loader in place of `ckpt.loop`.
    framework: str | None = None


def write_files(folder: Path) -> None:
    """Stores the rows in each library's format, with that library's writer."""
    rows = [{"row": row} for row in range(ROWS)]
    table = datasets.Dataset.from_list(rows)
    for shard in range(SHARDS):
        table.shard(SHARDS, shard).to_parquet(folder / f"{shard}.parquet")

    with webdataset.ShardWriter(f"{folder}/%d.tar", maxcount=SHARD_ROWS, verbose=0) as writer:
        for row in range(ROWS):
            writer.write({"__key__": f"{row:04}", "cls": row})

    with streaming.MDSWriter(out=f"{folder}/mds", columns={"row": "int"}, size_limit=512) as writer:
        for row in rows:
            writer.write(row)

    # This is the writer behind `litdata.optimize`, which would start processes of its own.
    (folder / "litdata").mkdir()
    cache = Cache(f"{folder}/litdata", chunk_size=SHARD_ROWS)
    for index, row in enumerate(rows):
        cache[index] = row
    cache.done()
    cache.merge()


class Rows(Dataset):
    def __init__(self, rows: range = range(ROWS)) -> None:
        self.rows = rows

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> dict[str, Any]:
        return {"row": self.rows[index]}


class NoisyRows(Rows):
    """Augments with the global generator, as torchvision's transforms do."""

    def __getitem__(self, index: int) -> dict[str, Any]:
        return {"row": self.rows[index], "noise": torch.rand(())}


class NumberedRows(NoisyRows):
    """For endless data, in which only a row can show its epoch."""

    epoch = 0

    def __getitem__(self, index: int) -> dict[str, Any]:
        return {**super().__getitem__(index), "epoch": self.epoch}


class Images(Rows):
    def __init__(self, transform: albumentations.Compose) -> None:
        super().__init__()
        self.transform = transform

    def __getitem__(self, index: int) -> dict[str, Any]:
        image = numpy.arange(256, dtype=numpy.uint8).reshape(16, 16, 1)
        return {"row": self.rows[index], "noise": self.transform(image=image)["image"]}


class OnDevice:
    """A thin wrapper."""

    def __init__(self, loader: DataLoader) -> None:
        self.loader = loader

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
        for batch in self.loader:
            yield {name: values.to("cpu") for name, values in batch.items()}


def shuffled(setup: Setup, rows: Dataset, kind: type[DataLoader] = DataLoader) -> Made:
    if not setup.is_distributed:
        return kind(rows, setup.batch_size, shuffle=True, num_workers=setup.workers), []
    sampler = DistributedSampler(rows, setup.ranks, setup.rank, seed=SEED)
    return kind(rows, setup.batch_size, sampler=sampler, num_workers=setup.workers), [sampler]


def bare(setup: Setup) -> Made:
    return shuffled(setup, NoisyRows())


def wrapped(setup: Setup) -> Made:
    loader, samplers = bare(setup)
    return OnDevice(loader), samplers


def endless(setup: Setup, *, changes_batches: bool) -> Made:
    rows = NumberedRows()
    loader, samplers = shuffled(setup, rows)

    def batches() -> Iterator[Any]:
        for epoch in itertools.count():
            rows.epoch = epoch
            for sampler in samplers:
                sampler.set_epoch(epoch)
            yield from OnDevice(loader) if changes_batches else loader

    return batches(), []


def of_torchdata(setup: Setup) -> Made:
    return shuffled(setup, Rows(), StatefulDataLoader)


def of_datasets(setup: Setup, *, kind: type[DataLoader], shuffle: bool) -> Made:
    files = [f"{setup.files}/{shard}.parquet" for shard in range(SHARDS)]
    stream = datasets.IterableDataset.from_parquet(files)
    if shuffle:
        stream = stream.shuffle(seed=SEED, buffer_size=SHUFFLE_BUFFER)
    if setup.is_distributed:
        stream = split_dataset_by_node(stream, setup.rank, setup.ranks)
    return kind(stream, setup.batch_size, num_workers=setup.workers), [stream]


def of_accelerate(setup: Setup, **options: bool) -> Made:
    configuration = accelerate.DataLoaderConfiguration(**options)
    accelerator = accelerate.Accelerator(cpu=True, dataloader_config=configuration)
    assert accelerator.num_processes == setup.ranks
    loader = DataLoader(Rows(), setup.batch_size, shuffle=True, num_workers=setup.workers)
    return accelerator.prepare(loader), []


def for_keeper(setup: Setup, *, is_stream: bool = False, **options: bool) -> Made:
    configuration = accelerate.DataLoaderConfiguration(**options)
    accelerator = accelerate.Accelerator(cpu=True, dataloader_config=configuration)
    # Accelerate divides the rows among the ranks, and calls `set_epoch`.
    undivided = replace(setup, is_distributed=False)
    if is_stream:
        loader, _ = of_datasets(undivided, kind=DataLoader, shuffle=True)
    else:
        # A stateful loader does not save the random numbers of its workers.
        is_quiet = setup.workers and configuration.use_stateful_dataloader
        loader, _ = shuffled(undivided, Rows() if is_quiet else NoisyRows())
    loader = accelerator.prepare(loader)
    loader.accelerator = accelerator
    return loader, []


def for_trainer(setup: Setup, *, kind: type[DataLoader], rows: type[Rows]) -> Made:
    """Lightning adds a sampler that divides the rows among the ranks."""
    return shuffled(replace(setup, is_distributed=False), rows(), kind)


def of_litdata(setup: Setup, *, drop_last: bool | None = None) -> Made:
    folder = f"{setup.files}/litdata"
    rows = litdata.StreamingDataset(folder, shuffle=True, seed=SEED, drop_last=drop_last)
    options = {"batch_size": setup.batch_size, "num_workers": setup.workers}
    return litdata.StreamingDataLoader(rows, **options), []


def of_webdataset(setup: Setup, *, is_seeded: bool) -> Made:
    shards = f"{setup.files}/{{0..{SHARDS - 1}}}.tar"
    options = {"shardshuffle": SHARDS, "nodesplitter": webdataset.split_by_node}
    if is_seeded:
        rows = webdataset.WebDataset(shards, detshuffle=True, seed=SEED, **options)
        rows = rows.compose(webdataset.detshuffle(SHUFFLE_BUFFER, seed=SEED))
    else:
        rows = webdataset.WebDataset(shards, **options).shuffle(SHUFFLE_BUFFER)
    batches = rows.decode().to_tuple("cls").batched(setup.batch_size)
    return webdataset.WebLoader(batches, batch_size=None, num_workers=setup.workers), []


def of_mosaic(setup: Setup) -> Made:
    rows = streaming.StreamingDataset(
        local=f"{setup.files}/mds", batch_size=setup.batch_size, shuffle=True, shuffle_seed=SEED
    )
    options = {"batch_size": setup.batch_size, "num_workers": setup.workers}
    return streaming.StreamingDataLoader(rows, **options), []


def of_grain(setup: Setup) -> Made:
    # Grain spawns its workers. With lambdas, they need not import this module and its libraries.
    share = ROWS // setup.ranks
    batches = (
        grain.MapDataset.source(range(ROWS))[setup.rank :: setup.ranks]
        .seed(SEED)
        .shuffle()
        .repeat()
        .map_with_index(lambda index, row: {"row": row, "epoch": index // share})
        .random_map(lambda sample, generator: {**sample, "noise": generator.random()})
        .to_iter_dataset(grain.ReadOptions(num_threads=1, prefetch_buffer_size=4))
        .batch(setup.batch_size)
    )
    if setup.workers:
        batches = batches.mp_prefetch(grain.MultiprocessingOptions(num_workers=setup.workers))
    return batches, []


def of_tensorflow(setup: Setup) -> Made:
    import tensorflow  # Only here, because its threads would not survive a fork.

    rows = tensorflow.data.Dataset.range(ROWS).shard(setup.ranks, setup.rank)
    batches = rows.shuffle(SHUFFLE_BUFFER, seed=SEED).batch(setup.batch_size)
    batches = batches.map(lambda row: {"row": row}, num_parallel_calls=setup.workers or None)
    return batches.prefetch(setup.workers), []


def of_lightning(setup: Setup, *, mode: str, second_rows: int) -> Made:
    first, samplers = shuffled(setup, Rows())
    second, more_samplers = shuffled(setup, Rows(range(ROWS, ROWS + second_rows)))
    return CombinedLoader({"first": first, "second": second}, mode), samplers + more_samplers


def of_albumentations(setup: Setup) -> Made:
    steps = [albumentations.RandomCrop(2, 2), albumentations.HorizontalFlip()]
    return shuffled(setup, Images(albumentations.Compose(steps, seed=SEED)))


def _columns_of_tuple(batch: Any) -> dict[str, Any]:
    return {"row": batch[0]}


def _columns_of_combined(item: Any) -> dict[str, Any]:
    batches = item[0] if isinstance(item, tuple) else item  # The Trainer unpacks the tuple.
    return {"row": torch.cat([batch["row"] for batch in batches.values()])}


LIBRARIES = [
    Library("bare", "`DataLoader`", bare),
    Library("wrapper", "`DataLoader` in a thin wrapper", wrapped),
    Library(
        "endless", "`DataLoader` in an endless generator", partial(endless, changes_batches=False)
    ),
    Library(
        "endless-changed",
        "Endless generator that changes the batches",
        partial(endless, changes_batches=True),
    ),
    Library("torchdata", "torchdata's `StatefulDataLoader`", of_torchdata, OwnResume.LOADER),
    Library(
        "datasets-plain",
        "`datasets`: shuffled stream, `DataLoader`",
        partial(of_datasets, kind=DataLoader, shuffle=True),
    ),
    Library(
        "datasets-shuffled",
        "`datasets`: shuffled stream, `StatefulDataLoader`",
        partial(of_datasets, kind=StatefulDataLoader, shuffle=True),
        OwnResume.LOADER,
    ),
    Library(
        "datasets-ordered",
        "`datasets`: unshuffled stream, `StatefulDataLoader`",
        partial(of_datasets, kind=StatefulDataLoader, shuffle=False),
        OwnResume.LOADER,
    ),
    Library("accelerate-default", "Accelerate: default", of_accelerate),
    Library(
        "accelerate-stateful",
        "Accelerate: stateful, seedable sampler",
        partial(of_accelerate, use_stateful_dataloader=True, use_seedable_sampler=True),
        OwnResume.LOADER,
    ),
    Library("litdata", "litdata", of_litdata, OwnResume.LOADER),
    # The default of drop_last depends on the number of ranks, and litdata refuses a change of it.
    Library(
        "litdata-drop-last",
        "litdata: `drop_last=True`",
        partial(of_litdata, drop_last=True),
        OwnResume.LOADER,
    ),
    Library(
        "webdataset-seeded",
        "WebDataset: seeded",
        partial(of_webdataset, is_seeded=True),
        columns=_columns_of_tuple,
    ),
    Library(
        "webdataset-usual",
        "WebDataset: usual shuffle",
        partial(of_webdataset, is_seeded=False),
        is_reproducible=False,
        columns=_columns_of_tuple,
    ),
    Library("mosaic", "Mosaic's streaming", of_mosaic, OwnResume.LOADER),
    Library("grain", "Grain", of_grain, OwnResume.ITERATOR),
    Library("tensorflow", "`tf.data`", of_tensorflow),
    Library(
        "combined",
        "Lightning's `CombinedLoader`",
        partial(of_lightning, mode="min_size", second_rows=ROWS),
        columns=_columns_of_combined,
    ),
    Library(
        "combined-cycle",
        "`CombinedLoader`: `max_size_cycle`",
        partial(of_lightning, mode="max_size_cycle", second_rows=ROWS // 3),
        columns=_columns_of_combined,
    ),
    Library("albumentations", "Albumentations", of_albumentations),
]


def _under_lightning(name: str, title: str, **changes: Any) -> Library:
    [library] = [one for one in LIBRARIES if one.name == name]
    names = {"name": f"lightning-{name}", "title": f"Lightning: {title}"}
    return replace(library, **names, framework="lightning", own_resume=None, **changes)


def _under_keeper(name: str, title: str, **options: bool) -> Library:
    make = partial(for_keeper, **options)
    return Library(f"keeper-{name}", f"`Keeper`: {title}", make, framework="accelerate")


LIBRARIES += [
    _under_lightning(
        "bare", "`DataLoader`", make=partial(for_trainer, kind=DataLoader, rows=NoisyRows)
    ),
    _under_lightning(
        "torchdata",
        "`StatefulDataLoader`",
        make=partial(for_trainer, kind=StatefulDataLoader, rows=Rows),
    ),
    _under_lightning("datasets-plain", "shuffled stream, `DataLoader`"),
    _under_lightning("datasets-ordered", "unshuffled stream, `StatefulDataLoader`"),
    _under_lightning("litdata", "litdata"),
    _under_lightning("webdataset-seeded", "seeded WebDataset"),
    _under_lightning("mosaic", "Mosaic's streaming"),
    _under_lightning("combined-cycle", "two loaders, `max_size_cycle`"),
    _under_keeper("default", "default loader"),
    _under_keeper(
        "stateful",
        "stateful, seedable sampler",
        use_stateful_dataloader=True,
        use_seedable_sampler=True,
    ),
    _under_keeper("stream", "shuffled stream", is_stream=True),
]
