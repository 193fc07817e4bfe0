"""`ckpt.loop(..., epochs=N)` and `loop.ends_epoch`, also after a change of batches or ranks."""

import collections
import itertools
import logging
import random

import processes
import pytest
import torch
from comparison.loop.sources import Ahead, Wrapper
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import tierkeep


def long(seed):
    return pytest.param(seed, marks=pytest.mark.long)


def warnings(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]


def trained(run, data, stop=None, **options):
    """The epoch, the rows and `ends_epoch` of each step, until a crash after `stop` steps."""
    steps = []
    with tierkeep.Checkpointer(run, every=1) as ckpt:
        loop = ckpt.loop({}, data=data, **options)
        count = len(loop)
        for _, batch in loop:
            if len(steps) == stop:
                return steps
            batches = batch if options.get("accumulate") else [batch]
            steps.append(
                (loop.epoch, [int(row) for one in batches for row in one], loop.ends_epoch)
            )
    assert len(steps) == count
    return steps


@pytest.mark.parametrize("seed", [*range(10), *(long(seed) for seed in range(10, 400))])
def test_each_epoch_has_every_row_and_one_end_whatever_the_batches(run, caplog, seed):
    choose = random.Random(seed)
    rows = range(choose.randint(20, 45))
    create = choose.choice((DataLoader, StatefulDataLoader))
    wrap = choose.choice((None, Wrapper, Ahead if create is DataLoader else None))
    is_dealt = choose.choice((False, True))
    steps = []
    may_repeat = collections.Counter()
    for stop in (choose.randint(1, 6), choose.randint(1, 12), choose.randint(1, 3), None):
        if steps and steps[-1][0] == 2 and steps[-1][2]:
            break  # A finished run refuses another batch size.
        size = choose.choice((2, 3, 4, 8))
        sampler = DistributedSampler(rows, 1, 0) if is_dealt else None
        loader = create(rows, size, shuffle=not is_dealt, sampler=sampler)
        if steps:
            may_repeat[steps[-1][0]] += size
        accumulate = choose.choice((None, 2))
        steps += trained(
            run, wrap(loader) if wrap else loader, stop, epochs=3, accumulate=accumulate
        )

    assert [epoch for epoch, _ in itertools.groupby(step[0] for step in steps)] == [0, 1, 2]
    for epoch in range(3):
        own = [step for step in steps if step[0] == epoch]
        read = [row for step in own for row in step[1]]
        assert set(read) == set(rows)
        assert len(read) - len(rows) <= may_repeat[epoch]
        assert [step[2] for step in own] == [False] * (len(own) - 1) + [True]
    assert not [text for text in warnings(caplog) if "data" in text]


def test_epochs_may_grow_and_may_replace_a_total(run, caplog):
    loader = DataLoader(range(4), 2)
    assert trained(run, loader, total=3) == [
        (0, [0, 1], False),
        (0, [2, 3], True),
        (1, [0, 1], False),
    ]
    assert trained(run, loader, epochs=2) == [(1, [2, 3], True)]
    assert trained(run, loader, epochs=2) == []
    assert len(trained(run, loader, epochs=4)) == 4
    assert not warnings(caplog)
    assert trained(run, loader, epochs=1) == []
    (text,) = warnings(caplog)
    assert "epochs is 1, but this run has trained further" in text


def test_own_batches_of_another_size_keep_the_number_of_epochs(run, caplog):
    class Batches:
        def __init__(self, size):
            self.size = size

        def __len__(self):
            return 24 // self.size

        def __iter__(self):
            return (range(first, first + self.size) for first in range(0, 24, self.size))

    steps = trained(run, Batches(4), 3, epochs=2) + trained(run, Batches(2), epochs=2)
    assert [row for step in steps for row in step[1]] == [*range(24)] * 2
    assert sum("the batch size has changed" in text for text in warnings(caplog)) == 1


@pytest.mark.parametrize(("size", "accumulate", "warns"), [(2, None, True), (2, 2, False)])
def test_total_warns_if_an_epoch_has_other_steps(run, caplog, size, accumulate, warns):
    trained(run, DataLoader(range(16), 4), total=2)
    trained(run, DataLoader(range(16), size), total=8, accumulate=accumulate)
    expected = (
        "had 4 steps when this checkpoint was saved, and has 8 now. So step 8, the last one, "
    )
    assert [expected + "comes after 1.25 epochs" in text for text in warnings(caplog)] == [
        True
    ] * warns


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"total": 3, "epochs": 1, "data": [1]}, "pass only one"),
        ({"data": [1]}, "or pass epochs="),
        ({"epochs": 1}, "add data="),
        ({"epochs": -1, "data": [1]}, "epochs = -1"),
        ({"epochs": 1, "data": itertools.count()}, "may be endless"),
        ({"epochs": 1, "data": DataLoader(range(1), 2, drop_last=True)}, "has no batch"),
    ],
)
def test_length_of_a_run_must_be_clear(run, options, message):
    with tierkeep.Checkpointer(run) as ckpt, pytest.raises(tierkeep.InvalidError, match=message):
        ckpt.loop({}, **options)


def test_end_of_an_epoch_is_not_guessed_for_a_stream(run):
    with pytest.raises(
        tierkeep.InvalidError, match=r"loop\.ends_epoch needs the number of batches"
    ):
        trained(run, iter([[1], [2]]), total=2)


def test_length_that_the_data_does_not_keep_gets_one_warning(run, caplog):
    class Short(Wrapper):
        def __len__(self):
            return 3

    assert len(trained(run, Short([[1], [2]]), epochs=3)) == 9
    (text,) = warnings(caplog)
    assert "len() of the data is 3, but its last epoch had 2" in text


@pytest.mark.slow
def test_ranks_with_unequal_data_end_their_epochs_together(run):
    script = """
        import sys, torch.distributed as dist, tierkeep
        dist.init_process_group("gloo")
        rows = list(range(3 + 2 * dist.get_rank()))
        with tierkeep.Checkpointer(sys.argv[1], every=1) as ckpt:
            loop = ckpt.loop({}, data=rows, epochs=int(sys.argv[2]))
            for step, row in loop:
                dist.barrier()
                print(row, end="." if loop.ends_epoch else "")
    """
    for epochs, expected in ((1, ["01201.", "01234."]), (3, ["20120.12012.", "01234.01234."])):
        ended = [processes.ended(one) for one in processes.start(2, script, run, epochs)]
        assert [(code, out.splitlines()[-1]) for code, out, _ in ended] == [
            (0, text) for text in expected
        ]


@pytest.mark.parametrize(("before", "stop"), [(False, 5), (True, 4), (False, 4)])
def test_epoch_ends_once_if_only_its_last_batch_changes(run, caplog, before, stop):
    steps = trained(run, DataLoader(range(9), 2, drop_last=before), stop, epochs=2)
    steps += trained(run, DataLoader(range(9), 2, drop_last=not before), epochs=2)
    assert [epoch for epoch, _, ends in steps if ends] == [0, 1]
    assert not [text for text in warnings(caplog) if "batch size" in text]


@pytest.mark.parametrize("is_per_step", [False, True])
def test_schedule_that_counts_steps_gets_the_new_last_step(run, caplog, is_per_step):
    for size, epochs in ((2, 2), (4, 4)):
        optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)], 0.1)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5)
        with tierkeep.Checkpointer(run, every=100) as ckpt:
            state = {"optimizer": optimizer, "scheduler": scheduler}
            loop = ckpt.loop(state, data=DataLoader(range(24), size), epochs=epochs)
            for _ in loop:
                optimizer.step()
                if is_per_step or loop.ends_epoch:
                    scheduler.step()
    expected = "the run now ends at step 36"
    assert [expected in text for text in warnings(caplog)] == [True] * is_per_step
