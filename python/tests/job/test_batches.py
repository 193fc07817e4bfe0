"""`loop(accumulate=)` yields the batches of a plain `for` loop, also from a refilled buffer."""

import collections
import dataclasses
import itertools
import types

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import tierkeep
from tierkeep._job.loop import batches as module
from tierkeep._job.loop.batches import Batches

Pair = collections.namedtuple("Pair", "x y")


@dataclasses.dataclass(frozen=True, slots=True)
class Fields:
    x: object


#: How a batch holds its array, and how to get that back.
FORMS = {
    "bare": (lambda x: x, lambda batch: batch),
    "view": (lambda x: x[1:], lambda batch: batch),
    "tuple": (lambda x: (x, "name"), lambda batch: batch[0]),
    "named tuple": (lambda x: Pair(x, None), lambda batch: batch.x),
    "nested": (lambda x: {"a": [x], "n": [1, 2]}, lambda batch: batch["a"][0]),
    "mapping": (lambda x: collections.UserDict(a=x), lambda batch: batch["a"]),
    "dataclass": (Fields, lambda batch: batch.x),
    "nested object": (lambda x: [types.SimpleNamespace(x=x)], lambda batch: batch[0].x),
    "object": (lambda x: types.SimpleNamespace(x=x), lambda batch: batch.x),
}
ARRAYS = {"numpy": np.zeros, "torch": torch.zeros}


def refilled(create, wrap, buffers=1, keeps_batch=False):
    ring = [create() for _ in range(buffers)]
    kept = [wrap(one) for one in ring] if keeps_batch else None
    for number in itertools.count():
        ring[number % buffers][:] = number
        yield kept[number % buffers] if kept else wrap(ring[number % buffers])


def numbers(data, unwrap, steps=3):
    batches = Batches(data)
    taken = (batches.take(data.__next__, 4) for _ in range(steps))
    return [int(unwrap(batch)[0]) for step in taken for batch in step]


@pytest.fixture
def copies(monkeypatch):
    """The number of values in each copy."""
    sizes, copy = [], module._copy
    monkeypatch.setattr(module, "_copy", lambda x: sizes.append(np.prod(x.shape)) or copy(x))
    return sizes


def test_refilled_buffer_gives_each_batch_once():
    choices = itertools.product(FORMS, ARRAYS.values(), (1, 2), (False, True))
    for form, zeros, buffers, keeps_batch in choices:
        wrap, unwrap = FORMS[form]
        data = refilled(lambda zeros=zeros: zeros(2), wrap, buffers, keeps_batch)
        assert numbers(data, unwrap) == list(range(12)), (form, zeros, buffers, keeps_batch)


@pytest.mark.parametrize(
    ("create", "wrap"),
    [
        (lambda: np.zeros(2), torch.from_numpy),
        (lambda: torch.zeros(2), torch.Tensor.numpy),
        (lambda: torch.zeros(2), torch.Tensor.detach),
        (lambda: torch.zeros(2).share_memory_(), torch.Tensor.detach),
    ],
)
def test_new_array_in_old_memory_is_copied(create, wrap):
    assert numbers(refilled(create, wrap), lambda batch: batch) == list(range(12))


def test_refilled_list_gives_each_batch_once():
    def data(batch):
        for batch[0] in itertools.count():
            yield batch

    for batch in ([0], {0: 0}, bytearray(1)):
        assert numbers(data(batch), lambda batch: batch) == list(range(12))


@pytest.mark.parametrize(("workers", "count"), [(None, 0), (0, 6), (1, 0)])
def test_loop_copies_no_last_batch_and_none_of_a_list_or_a_worker(run, copies, workers, count):
    rows = list(torch.arange(8))
    data = rows if workers is None else DataLoader(rows, num_workers=workers)
    with tierkeep.Checkpointer(run, every=100) as ckpt:
        loop = ckpt.loop({}, 2, data=data, accumulate=4)
        assert [int(batch) for _, step in loop for batch in step] == list(range(8))
    assert len(copies) == count


def test_data_may_begin_to_refill_a_large_buffer_at_any_time():
    fresh = (np.full(1 << 18, number) for number in range(4))
    data = itertools.chain(fresh, refilled(lambda: np.zeros(1 << 18), lambda x: x))
    assert numbers(data, lambda batch: batch) == [*range(4), *range(8)]


def test_other_objects_in_a_batch_stay_the_same():
    task = types.SimpleNamespace(name="first")
    parts = (task, torch.nn.Linear(1, 1), torch.ones(1, requires_grad=True))
    data = itertools.repeat(parts)
    first, _ = Batches(data).take(data.__next__, 2)
    assert list(map(id, first)) == list(map(id, parts))
