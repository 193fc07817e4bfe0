"""A loop over a `StatefulDataLoader` reads the rows, and draws the numbers, that it does without
tierkeep, wherever it is saved and resumed.
"""

import contextlib
import multiprocessing
import random
from types import SimpleNamespace

import pytest
import torch
from seeds import SEED
from torch.utils.data import DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

import tierkeep
from tierkeep.torch import training_state

ROWS = 6
ORDERS = ("distributed", "stateful", "own", "shuffle", "generator", "stream")
#: Before the loop, and in each of three epochs after three batches and at its end.
MOMENTS = 13


class Rows:
    label = 0

    def __len__(self):
        return ROWS

    def __getitem__(self, row):
        return row + 100 * self.label


class Order:
    """Has its epoch in its state, and continues where it was."""

    epoch = 0
    at = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        rows = random.Random(self.epoch).sample(range(ROWS), ROWS)
        while self.at < ROWS:
            self.at += 1
            yield rows[self.at - 1]
        self.at = 0

    def state_dict(self):
        return {"epoch": self.epoch, "at": self.at}

    def load_state_dict(self, state):
        vars(self).update(state)


class Stream(Order, IterableDataset):
    pass


class Holder:
    def __init__(self, loader):
        self.loaders = [loader]

    def state_dict(self):
        return {"train": self.loaders[0].state_dict()}

    def load_state_dict(self, state):
        self.loaders[0].load_state_dict(state["train"])


def build(job, seed):
    torch.manual_seed(seed)
    generator = torch.Generator().manual_seed(seed)
    data = Stream() if job.order == "stream" else Rows()
    options = {
        "distributed": {"sampler": DistributedSampler(Rows(), 1, 0)},
        "stateful": {"sampler": StatefulDistributedSampler(Rows(), 1, 0)},
        "own": {"sampler": Order()},
        "shuffle": {"shuffle": True},
        "generator": {"shuffle": True, "generator": generator},
        "stream": {},
    }[job.order]
    options["num_workers"] = int(job.workers != "none")
    loader = StatefulDataLoader(data, 2, persistent_workers=job.workers == "persistent", **options)
    state = {"loader": Holder(loader) if job.form == "holder" else loader}
    state |= {"epoch": 1, "generator": generator}
    if job.form == "training_state":
        return loader, training_state(torch.nn.Linear(1, 1), **state)
    return loader, {"rng": tierkeep.Rng(), **state}


def loop(loader, state):
    """Yields what it has read and drawn, at each moment at which a script may save."""
    while state["epoch"] <= 3:
        # Persistent workers see only what was set before they started.
        loader.dataset.label = 1 if loader.persistent_workers else state["epoch"]
        for part in (loader.sampler, loader.dataset):
            if hasattr(part, "set_epoch"):
                part.set_epoch(state["epoch"])
        for rows in loader:
            own = torch.rand(1, generator=state["generator"])
            yield rows.tolist(), torch.rand(1).item(), own.item()
        state["epoch"] += 1
        yield torch.rand(1).item()


def jobs():
    for order in ORDERS:
        for workers in ("none", "each epoch", "persistent"):
            forms = ["dict", "training_state", "holder"]
            quick = random.Random(f"{SEED} {order} {workers}").choice(forms)
            for form in forms:
                is_sampled = form == quick and order in ("distributed", "own")
                job = SimpleNamespace(order=order, workers=workers, form=form)
                with_workers = pytest.mark.slow if is_sampled else pytest.mark.long
                marks = () if workers == "none" else with_workers
                yield pytest.param(job, id=f"{order}-{workers}-{form}", marks=marks)


@pytest.mark.slow
@pytest.mark.sample(7)
@pytest.mark.parametrize("job", list(jobs()))
def test_resumed_loop_equals_the_loop_without_tierkeep(run, job):
    expected = list(loop(*build(job, 0)))
    found = []
    # Starts end before the loop, at an epoch's end, within an epoch and after its last batch.
    for number, moments in enumerate([0, 4, 0, 1, 0, 2, MOMENTS]):
        loader, state = build(job, number)
        with tierkeep.Checkpointer(run) as ckpt:
            children = set(multiprocessing.active_children())
            ckpt.restore(state)
            ckpt.save(2 * number, state)
            assert set(multiprocessing.active_children()) <= children
            found += [one for _, one in zip(range(moments), loop(loader, state), strict=False)]
            ckpt.save(2 * number + 1, state)
        loader.load_state_dict({})  # Ends its workers.
    assert found == expected


def test_new_run_does_not_call_the_sampler(run):
    calls = []

    class Eager:
        def __iter__(self):
            calls.append("iter")
            return iter(range(ROWS))

    loader = StatefulDataLoader(Rows(), sampler=Eager())
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(training_state(torch.nn.Linear(1, 1), loader=loader))
    assert not calls
    assert next(iter(loader)).tolist() == [0]
    assert calls == ["iter"]


def save_after(run, loader, batches):
    list(zip(range(batches), loader, strict=False))
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, [loader, torch.zeros(1)])


def restore(run, loader, size=1):
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore([loader, torch.zeros(size)])


def test_script_can_read_the_restored_sampler_before_its_loop(run):
    old, new = (StatefulDataLoader(Rows(), sampler=Order()) for _ in range(2))
    old.sampler.set_epoch(5)
    save_after(run, old, 2)
    restore(run, new)
    assert new.sampler.state_dict() == {"epoch": 5, "at": 2}


@pytest.mark.parametrize("is_refused", [False, True])
def test_script_can_rewind_to_the_state_that_it_took_after_a_restore(run, is_refused):
    save_after(run, StatefulDataLoader(Rows(), shuffle=True), 2)
    loader = StatefulDataLoader(Rows(), shuffle=True)
    with contextlib.suppress(tierkeep.MismatchError):
        restore(run, loader, size=1 + is_refused)
    position = loader.state_dict()
    rows = list(loader)
    assert len(rows) == (ROWS if is_refused else ROWS - 2)
    loader.load_state_dict(position)
    assert list(loader) == rows


def test_position_beyond_the_last_row_is_an_error_at_each_try(run):
    save_after(run, StatefulDataLoader(range(8)), 6)
    restore(run, loader := StatefulDataLoader(range(4)))
    for _ in range(2):
        with pytest.raises(tierkeep.InvalidError, match="fewer rows"):
            iter(loader)


@pytest.mark.parametrize("wrap", [lambda loader: loader, Holder])
def test_position_is_taken_over_from_torch_save(run, tmp_path, wrap):
    old, new = (StatefulDataLoader(Rows(), shuffle=True) for _ in range(2))
    next(rest := iter(old))
    torch.save({"loader": wrap(old).state_dict(), "w": torch.ones(1)}, tmp_path / "old.pt")
    with tierkeep.Checkpointer(run, resume_from=tmp_path / "old.pt", resume_step=1) as ckpt:
        ckpt.restore({"loader": wrap(new), "w": torch.zeros(1)})
    assert list(new) == list(rest)
