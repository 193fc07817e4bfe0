"""What a loop stores of its data, and how it checks the position after a resume."""

import itertools
import logging
import random
import types
from pathlib import Path

import numpy as np
import pytest
import safetensors
import torch
from comparison.loop.sources import Ahead, Numbered, Wrapper
from torch.utils.data import ConcatDataset, DataLoader, Dataset, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

import tierkeep


def warnings(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]


def batches(run, total, data, state=None):
    with tierkeep.Checkpointer(run, every=10**6) as ckpt:
        loop = ckpt.loop(state or {}, total, data=data)
        return [np.asarray(batch).tolist() for _, batch in loop]


class Counted(Dataset):
    def __init__(self):
        self.loaded = []

    def __len__(self):
        return 500

    def __getitem__(self, index):
        self.loaded.append(index)
        return index


class Cursor:
    """Its state has whatever it is given."""

    def __init__(self, extra=None):
        self.at = 0
        self.extra = extra

    def __iter__(self):
        while True:
            self.at += 1
            yield self.at

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


@pytest.mark.parametrize("create", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize("wrap", [Wrapper, Numbered, Ahead])
def test_wrapper_gets_each_real_batch_of_the_epoch(run, caplog, wrap, create):
    class Noting(Wrapper):
        def __iter__(self):
            for batch in self.loader:
                seen.append(int(batch))
                yield batch

    for total in (8, 9, 12):
        seen = []
        batches(run, total, wrap(Noting(create(range(20)))))
        assert seen == list(range(total + (wrap is Ahead)))
    assert not warnings(caplog)


def test_prepared_loader_loads_no_skipped_row(run, caplog):
    from accelerate.data_loader import prepare_data_loader

    for total in (400, 401, 402):
        rows = Counted()
        found = batches(run, total, prepare_data_loader(DataLoader(rows), None, 1, 0))
    assert (found, rows.loaded) == ([[401]], [400, 401, 402])
    assert not warnings(caplog)


def test_wrapper_around_a_stream_with_a_state_loads_no_skipped_row(run, caplog):
    class Stream(Counted, Cursor, IterableDataset):
        at = 0

        def __iter__(self):
            return map(self.__getitem__, Cursor.__iter__(self))

        def state_dict(self):
            return {"at": self.at}

    for total in (400, 401, 402):
        rows = Stream()
        found = batches(run, total, Wrapper(StatefulDataLoader(rows)))
    assert (found, rows.loaded) == ([[402]], [402])
    assert not warnings(caplog)


def test_other_order_is_noticed_in_the_tensors_of_any_library(run, caplog):
    class Tensor:
        def __init__(self, row):
            self.numpy = lambda: np.array([row])

        def __array__(self, dtype=None, copy=None):
            return self.numpy()

    for total, order in ((1, [0, 1, 2, 3]), (2, [0, 1, 2, 3]), (3, [3, 2, 1, 0])):
        assert not warnings(caplog)
        batches(run, total, Wrapper(list(map(Tensor, order))))
    (text,) = warnings(caplog)
    assert "it does not begin as it did" in text


def test_wrapper_that_counts_its_epochs_continues_to(run, caplog):
    class Counting(Wrapper):
        def __init__(self):
            rows = range(10)
            super().__init__(DataLoader(rows, sampler=DistributedSampler(rows, 1, 0)))
            self.passes = 7

        def __iter__(self):
            self.passes += 1
            self.loader.sampler.set_epoch(self.passes)
            return iter(self.loader)

    plain = Counting()
    expected = [batch.tolist() for _ in range(4) for batch in plain]
    assert [row for total in (15, 26, 40) for row in batches(run, total, Counting())] == expected
    assert not warnings(caplog)


def test_wrapper_that_filters_is_read_again(run, caplog):
    class Odd(Wrapper):
        def __iter__(self):
            return (batch for batch in self.loader if batch % 2)

    found = batches(run, 6, Odd(DataLoader(range(20)))) + batches(
        run, 8, Odd(DataLoader(range(20)))
    )
    assert found == [[row] for row in range(1, 16, 2)]
    assert not warnings(caplog)


def test_wrapper_with_a_loader_whose_state_cannot_be_stored_is_read_again(run):
    class Stateful(DataLoader):
        def state_dict(self):
            return {"file": object()}

        def load_state_dict(self, state):
            raise AssertionError("there is no state to load")

    assert batches(run, 5, Wrapper(Stateful(range(9))))[-1] == [4]
    assert batches(run, 6, Wrapper(Stateful(range(9)))) == [[5]]


@pytest.mark.parametrize("shuffles", [False, True])
def test_replay_warns_only_if_its_last_batch_has_other_rows(run, caplog, shuffles):
    class Stream:
        def __len__(self):
            return 1000

        def __iter__(self):
            left = list(range(1000))
            while left:
                yield left.pop(random.randrange(len(left)) if shuffles else 0) + random.random()

    random.seed(0)
    for total in (500, 501):
        with tierkeep.Checkpointer(run, every=10**6) as ckpt:
            for _ in ckpt.loop({}, total, data=Stream()):
                random.random()
    expected = "its batch 500 is not the one that the job had read before the restart"
    assert [expected in text for text in warnings(caplog)] == [True] * shuffles


def test_batch_that_the_script_changes_causes_no_warning(run, caplog):
    class Tensors:
        def __len__(self):
            return 9

        def __iter__(self):
            return ({"x": torch.full((2,), row)} for row in range(9))

    for total in (5, 6):
        with tierkeep.Checkpointer(run, every=10**6) as ckpt:
            for step, batch in ckpt.loop({}, total, data=Tensors()):
                batch.pop("x").mul_(step)
    assert not warnings(caplog)


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested")
def test_batches_of_any_kind_can_be_read_again(run, caplog):
    class Odd:
        def __len__(self):
            return len(kinds)

        def __iter__(self):
            return iter(kinds)

    nested = torch.nested.nested_tensor([torch.ones(2), torch.ones(3)])
    values = [nested, torch.eye(2).to_sparse(), torch.empty(0), torch.ones(()), np.float32(1)]
    values += [np.array([None]), object(), {}, [], b"x", torch.ones(200, 200, requires_grad=True)]
    kinds = [dict(enumerate(values)), *values]
    for total in range(1, len(kinds) + 1):
        with tierkeep.Checkpointer(run, every=10**6) as ckpt:
            ((_, batch),) = ckpt.loop({}, total, data=Odd())
        assert batch is kinds[total - 1]
    assert not warnings(caplog)


def test_order_that_depends_on_the_batch_size_names_the_rows_at_risk(run, caplog):
    batches(run, 3, DataLoader(range(40), 4, sampler=range(40)))
    batches(run, 4, DataLoader(range(40), 2, sampler=range(39, -1, -1)))
    _, text = warnings(caplog)
    assert "About 12 of its 40 rows had been read, so up to 12 of those may come again" in text


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_generators_of_joined_data_sets_and_of_collate_fn_are_kept(tmp_path, workers):
    class Noisy(Dataset):
        def __init__(self):
            self.rows = [{"row": [row]} for row in range(20_000)]
            self.options = {"transforms": [{"noise": np.random.RandomState(1)}]}

        def __len__(self):
            return 10

        def __getitem__(self, index):
            return index + self.options["transforms"][0]["noise"].rand()

    class Masking:
        def __init__(self):
            self.numbers = torch.Generator().manual_seed(2)

        def __call__(self, rows):
            return torch.tensor(rows) + torch.rand((), generator=self.numbers)

    def trained(name, *totals):
        found = []
        for total in totals:
            rows = ConcatDataset([Noisy(), Noisy()])
            loader = DataLoader(rows, 2, num_workers=workers, collate_fn=Masking())
            found += batches(tmp_path / name, total, loader)
        return found

    assert trained("resumed", 3, 7, 10) == trained("undisturbed", 10)


@pytest.mark.parametrize("rows", [3, 200_000])
def test_arrays_of_the_data_come_back_and_are_no_tensors_of_the_checkpoint(run, caplog, rows):
    arrays = {
        "order": np.arange(2 * rows).reshape(2, rows).T,
        "names": np.arange(rows).astype("U6"),
        "scores": np.full(rows, np.inf, ">f4"),
        "seen": torch.arange(rows).to(torch.bfloat16)[::2],
        "none": torch.empty(0, 2),
    }
    batches(run, 2, Cursor(arrays), {"w": torch.ones(2)})
    (payload,) = tensor_names(run)
    assert set(payload) <= {"w", "~packed"}
    assert list(tierkeep.load(run)) == ["w"]

    resumed = Cursor()
    assert batches(run, 3, resumed, {"w": torch.ones(2)}) == [3]
    for name, saved in arrays.items():
        found = resumed.extra[name]
        assert (type(found), found.dtype, found.shape) == (type(saved), saved.dtype, saved.shape)
        assert (found == saved).all()
    assert not warnings(caplog)


def tensor_names(run):
    for path in Path(run).glob("0*/*/*.safetensors"):
        with safetensors.safe_open(path, "np") as file:
            yield file.keys()


def test_array_of_the_data_is_copied_before_the_save_returns(run):
    model = torch.nn.Linear(2000, 2000)
    state = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), 0.1)}
    data = Cursor(np.zeros(1 << 20))
    with tierkeep.Checkpointer(run, capture="overlap") as ckpt:
        for _ in ckpt.loop(state, 1, data=data):
            pass
        data.extra += 1
    resumed = Cursor()
    batches(run, 2, resumed, state)
    assert not resumed.extra.any()


def test_state_that_cannot_be_stored_is_refused_after_the_first_step(run):
    data = Cursor(open)
    with pytest.raises(tierkeep.InvalidError, match=r"position of the Cursor.*extra"):
        batches(run, 100, data)
    assert data.at == 1


class Forwarding(Ahead):
    """It has the loader's `state_dict`, which is one batch ahead."""

    def __getattr__(self, name):
        return getattr(self.loader, name)


class Delegating(Wrapper):
    def state_dict(self):
        return self.loader.state_dict()

    def load_state_dict(self, state):
        self.loader.load_state_dict(state)


class Several:
    def __init__(self, combine, *loaders):
        self.combine = combine
        self.loaders = loaders

    def __iter__(self):
        return self.combine(*self.loaders)


SHAPES = {
    "forwarding": lambda one, _: Forwarding(one),
    "delegating": lambda one, _: Delegating(one),
    "filter": lambda *both: Several(lambda one, _: (x for x in one if x[0] != 10), *both),
    "chain": lambda *both: Several(itertools.chain, *both),
    "twice": lambda *both: Several(lambda one, _: (x for x in one for _ in range(2)), *both),
    "in turns": lambda *both: Several(
        lambda *all: itertools.chain.from_iterable(zip(*all, strict=False)), *both
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "create"),
    [
        *((shape, StatefulDataLoader) for shape in SHAPES),
        *(
            pytest.param(shape, DataLoader, marks=[pytest.mark.long] * (number > 0))
            for number, shape in enumerate(one for one in SHAPES if one != "delegating")
        ),
    ],
)
def test_wrapper_that_only_looks_thin_resumes_after_any_step(tmp_path, shape, create):
    def trained(name, *totals):
        found = []
        for total in totals:
            torch.manual_seed(0)
            data = SHAPES[shape](create(range(14), 2), create(range(20, 30), 2, shuffle=True))
            with tierkeep.Checkpointer(tmp_path / name, every=100) as ckpt:
                loop = ckpt.loop({}, total, data=data)
                found += [(batch.tolist(), torch.rand(()).item()) for _, batch in loop]
        return found

    assert trained("resumed", *range(1, 21)) == trained("undisturbed", 20)


def test_wrapper_that_an_earlier_start_saved_by_its_state_keeps_its_row(run):
    class Earlier(Forwarding, Delegating):
        __iter__ = Wrapper.__iter__

    class Later(Forwarding):
        __iter__ = Wrapper.__iter__

    def loader():
        return StatefulDataLoader(range(20), shuffle=True)

    found = batches(run, 9, Earlier(loader())) + batches(run, 20, Later(loader()))
    assert sorted(found) == [[row] for row in range(20)]


def test_other_order_at_the_end_of_an_epoch_affects_no_row(run, caplog):
    batches(run, 3, DataLoader(range(3), sampler=[0, 1, 2]))
    assert batches(run, 4, DataLoader(range(3), sampler=[2, 1, 0])) == [[2]]
    assert not warnings(caplog)


@pytest.mark.parametrize(("first", "reason"), [([0, 1], "the batch size"), ([0, 2, 1], "it does")])
def test_warning_names_the_batch_size_only_if_that_has_changed(run, caplog, first, reason):
    batches(run, 1, Wrapper([[0, 1, 2], [3]]))
    batches(run, 2, Wrapper([first, [3]]))
    (text,) = warnings(caplog)
    assert f"because {reason}" in text


@pytest.mark.parametrize("stop", [6, 8])
def test_loader_that_outlasts_the_epochs_gets_its_own_warning(run, caplog, stop):
    class Endless(Wrapper):
        def __init__(self):
            super().__init__(DataLoader(range(50), shuffle=True))
            self.batches = itertools.chain.from_iterable(itertools.repeat(self.loader))

        def __len__(self):
            return 4

        def __iter__(self):
            return itertools.islice(self.batches, 4)

    batches(run, stop, Endless())
    batches(run, 9, Endless())
    (text,) = warnings(caplog)
    assert "continues its pass from one epoch to the next" in text


class Lazy(DataLoader):
    """Like the loaders of litdata and Mosaic, it counts the epochs itself, and creates PyTorch's
    iterator only when it is asked for a batch.
    """

    def __init__(self):
        super().__init__(range(6))
        self.at = {"epoch": 0, "row": 0}

    def __iter__(self):
        for batch in itertools.islice(super().__iter__(), self.at["row"], None):
            self.at["row"] += 1
            yield batch + 10 * self.at["epoch"]
        self.at = {"epoch": self.at["epoch"] + 1, "row": 0}

    def state_dict(self):
        return dict(self.at)

    def load_state_dict(self, state):
        self.at = dict(state)


def masked(rows):
    return torch.tensor(rows) + torch.rand(len(rows))


def with_seeded_collator(workers):
    import transformers

    tokenizer = types.SimpleNamespace(mask_token="?")
    collator = transformers.DataCollatorForLanguageModeling(tokenizer, seed=3)

    def draw(rows):
        if collator.generator is None:  # As its `torch_call` does.
            collator.create_rng()
        return torch.rand(len(rows), generator=collator.generator)

    collator.torch_call = draw
    return DataLoader(range(12), 2, collate_fn=collator, num_workers=workers)


def of_accelerate():
    import accelerate

    options = accelerate.DataLoaderConfiguration(
        use_stateful_dataloader=True, use_seedable_sampler=True
    )
    loader = DataLoader(range(12), 2, shuffle=True, collate_fn=masked)
    return accelerate.Accelerator(cpu=True, dataloader_config=options).prepare(loader)


def of_nodes():
    from torchdata import nodes

    batches = nodes.Batcher(nodes.IterableWrapper(range(12)), 2)
    return nodes.Loader(nodes.Mapper(batches, torch.tensor))


LOADERS = {
    "lazy": Lazy,
    "lazy, read ahead": lambda: Ahead(Lazy()),
    "seeded collator": lambda: with_seeded_collator(0),
    "seeded collator in a worker": lambda: with_seeded_collator(1),
    "accelerate": of_accelerate,
    "nodes": of_nodes,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LOADERS)
def test_loader_of_a_library_keeps_its_epoch_and_all_random_numbers(run, caplog, name):
    torch.manual_seed(0)
    data = LOADERS[name]()
    expected = [(epoch, x.tolist(), torch.rand(()).item()) for epoch in range(3) for x in data]
    found = []
    for total in (1, 4, 6, 8, 11, 12, 18):
        torch.manual_seed(0)
        with tierkeep.Checkpointer(run, every=100) as ckpt:
            loop = ckpt.loop({}, total, data=LOADERS[name]())
            found += [(loop.epoch, x.tolist(), torch.rand(()).item()) for _, x in loop]
    assert found == expected
    assert not warnings(caplog)


@pytest.mark.parametrize("size", [5, 12])
def test_data_set_may_get_another_size_at_the_end_of_an_epoch(run, size):
    rows = list(range(8))
    found = []
    with tierkeep.Checkpointer(run, every=100) as ckpt:
        loop = ckpt.loop({}, 8 + size, data=DataLoader(rows, shuffle=True))
        for step, batch in loop:
            found.append((loop.epoch, batch.item()))
            if step == 8:
                rows[:] = range(size)
    assert sorted(found[8:]) == [(1, row) for row in range(size)]


@pytest.mark.parametrize("wrap", [lambda loader: loader, Wrapper])
@pytest.mark.parametrize("create", [DataLoader, StatefulDataLoader])
def test_other_ranks_with_the_same_global_batch_continue_after_the_used_rows(run, create, wrap):
    def data(replicas, size):
        return wrap(create(range(80), size, sampler=DistributedSampler(range(80), replicas, 0)))

    order = list(DistributedSampler(range(80), 1, 0))
    batches(run, 5, data(2, 2))
    assert batches(run, 6, data(1, 4)) == [order[20:24]]


@pytest.mark.parametrize("wrap", [lambda loader: loader, Wrapper])
def test_state_is_loaded_although_its_rows_fill_no_larger_batch(run, wrap):
    larger = Lazy()
    vars(larger)["batch_size"] = 2
    assert batches(run, 7, wrap(Lazy()))[-1] == [10]
    assert batches(run, 8, wrap(larger)) == [[11]]
