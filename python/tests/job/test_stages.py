"""Scripts with several loops, and with a loop over epochs, end as they do without tierkeep."""

import contextlib
import copy
import itertools
import random

import pytest
import torch
from seeds import SEED

import tierkeep

ROWS = torch.arange(24.0).reshape(6, 4) / 24


class Crash(Exception):
    pass


def new_rate(job):
    job.state["optimizer"].param_groups[0]["lr"] /= 3


def new_optimizer(job):
    optimizer = torch.optim.SGD(job.model.parameters(), 0.02, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    job.state.update(optimizer=optimizer, scheduler=scheduler)


def new_head(job):
    job.model[2] = torch.nn.Linear(4, random.Random(job.model[2].out_features).randint(1, 9))
    new_optimizer(job)


def new_data(job):
    job.loader = job.new_loader(len(job.loader) % 3 + 1)


def freeze(job):
    job.model[0].requires_grad_(not job.model[0].weight.requires_grad)


def distil(job):
    job.teacher = copy.deepcopy(job.model[0]).requires_grad_(False)  # It is not in the state.


CHANGES = [new_rate, new_optimizer, new_head, new_data, freeze, distil]


class Job:
    """Each stage has its changes, its number of epochs, and its form of loop."""

    def __init__(self, stages, crash_at=None):
        torch.manual_seed(0)
        self.stages, self.crash_at, self.moments = stages, crash_at, itertools.count()
        layers = torch.nn.Linear(4, 4), torch.nn.Dropout(0.2), torch.nn.Linear(4, 1)
        self.model, self.teacher = torch.nn.Sequential(*layers), torch.nn.Identity()
        self.state = {"model": self.model, "optimizer": torch.optim.Adam(self.model.parameters())}
        self.generator = torch.Generator().manual_seed(1)
        self.loader = self.new_loader(2)

    def new_loader(self, size):
        return torch.utils.data.DataLoader(ROWS, size, shuffle=True, generator=self.generator)

    def may_crash(self):
        if next(self.moments) == self.crash_at:
            raise Crash

    def train(self, batch, index):
        self.may_crash()
        self.state["optimizer"].zero_grad()
        (self.model(batch) - self.teacher(batch).mean() - index).square().mean().backward()
        self.state["optimizer"].step()

    def before_epoch(self):
        self.model[2].bias.data += torch.rand(1)

    def after_epoch(self):
        self.may_crash()
        if "scheduler" in self.state:
            self.state["scheduler"].step()

    def run(self, ckpt=None):
        steps = epochs = 0
        for changes, count, form in self.stages:
            for change in changes:
                change(self)
            self.may_crash()
            steps, epochs = steps + count * len(self.loader), epochs + count
            if ckpt is None:
                self.plain(count, form)
            elif form == "outer":
                loop = ckpt.loop(self.state, data=self.loader, epochs=epochs)
                for _, batches in loop.epochs():
                    self.before_epoch()
                    for index, batch in enumerate(batches, batches.start):
                        self.train(batch, index)
                    self.after_epoch()
            else:
                limit = {"total": steps} if form == "steps" else {"epochs": epochs}
                for _, batch in (loop := ckpt.loop(self.state, data=self.loader, **limit)):
                    self.train(batch, loop.batch_index)
                    if loop.ends_epoch:
                        self.after_epoch()
            assert ckpt is None or (loop.step, loop.epoch + 1) == (steps, epochs)
        return self.model.state_dict()

    def plain(self, count, form):
        for _ in range(count):
            if form == "outer":
                self.before_epoch()
            for index, batch in enumerate(self.loader):
                self.train(batch, index)
            self.after_epoch()


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
@pytest.mark.parametrize(
    "seed", [*range(6), *(pytest.param(n, marks=pytest.mark.long) for n in range(6, 100))]
)
def test_stages_end_as_the_plain_script_through_any_crashes(run, seed, caplog):
    draw = random.Random(f"{SEED} {seed}")
    stages = [
        (
            draw.sample(CHANGES, draw.randint(0, 3) if number else 0),
            draw.randint(1, 2),
            draw.choice(["steps", "epochs", "outer"]),
        )
        for number in range(draw.randint(1, 3))
    ]
    expected, every = Job(stages).run(), draw.choice([1, 1, 2, 5])
    for crash_at in [*(draw.randrange(12) for _ in range(4)), None, None]:
        with contextlib.suppress(Crash), tierkeep.Checkpointer(run, every=every, keep_last=1) as it:
            torch.testing.assert_close(Job(stages, crash_at).run(it), expected, rtol=0, atol=0)
    warnings = [one.message for one in caplog.records if one.name == "tierkeep"]
    assert [text for text in warnings if "saved no newer step" not in text] == []


def counting(run, totals, data=None, back=None, finish_at=None, **options):
    """What each step has got. The script adds "|" after each loop."""
    state = {"seen": []}
    with tierkeep.Checkpointer(run, every=1, **options) as ckpt:
        for total in totals:
            for item in (loop := ckpt.loop(state, total, data, rollback_to=back)):
                state["seen"].append(item if data is None else item[1])
                if loop.step == finish_at:
                    loop.finish()
            state["seen"].append("|")
    return state["seen"]


def test_same_iterator_goes_on_in_the_next_loop(run):
    for totals in ([2], [2, 3], [2, 5], [2, 5]):
        seen = counting(run, totals, iter(range(9)))
    assert seen == [0, 1, "|", 2, 3, 4, "|"]


def test_finish_ends_only_its_loop(run):
    for _ in range(2):
        assert counting(run, [9, 4], finish_at=2) == [1, 2, "|", 3, 4, "|"]


@pytest.mark.parametrize("totals", [[3, 5], [1, 5], [5]])
def test_stage_that_the_run_has_left_cannot_change_without_a_rollback(run, totals):
    counting(run, [2, 4], keep_every=1)
    with pytest.raises(tierkeep.InvalidError, match=f"now ends at step {totals[0]}"):
        counting(run, totals)
    expected = counting(run.with_name("plain"), totals)
    for _ in range(2):
        assert counting(run, totals, back=min(2, totals[0])) == expected


def test_branch_and_skip_begin_in_a_later_stage(run):
    counting(run, [2, 5], range(9), keep_every=1)
    for total in (4, 6):
        seen = counting(
            run.with_name("branch"), [2, total], range(9), resume_from=run, resume_step=3
        )
    assert seen == [0, 1, "|", 2, 3, 4, 5, "|"]
    for total in (3, 4):
        seen = counting(run, [2, total], range(9), back="2:skip=2")
    assert seen == [0, 1, "|", 4, 5, "|"]


def test_loop_whose_limit_does_not_count_the_earlier_steps_gets_a_warning(run, caplog):
    assert counting(run, [2, 2]) == [1, 2, "|", "|"]
    assert "count from the beginning of the run" in caplog.text


def test_edit_of_the_last_stage_applies_or_fails(run):
    def train(total, rate):
        model = torch.nn.ParameterDict({"w": torch.zeros(1)})
        state = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), 1.0)}
        with tierkeep.Checkpointer(run) as ckpt:
            for last in (1, total):
                for _ in ckpt.loop(state, last):
                    model["w"].grad = -torch.ones(1)
                    state["optimizer"].step()
                state["optimizer"].param_groups[0]["lr"] = rate
        return model["w"].item()

    assert [train(2, 10.0), train(2, 10.0), train(3, 100.0), train(3, 100.0)] == [11, 11, 111, 111]
    with pytest.raises(tierkeep.MismatchError, match=r"100\.0 -> 5\.0"):
        train(3, 5.0)


@pytest.mark.parametrize("read", [0, 1])
def test_epoch_that_is_left_early_is_an_error(run, read):
    with tierkeep.Checkpointer(run) as ckpt:
        epochs = ckpt.loop({"n": 0}, data=range(3), epochs=2).epochs()
        list(itertools.islice(next(epochs)[1], read))
        with pytest.raises(tierkeep.InvalidError, match="has not read all batches of epoch 0"):
            next(epochs)


def test_restart_repeats_a_save_between_two_loops(run):
    for total in (4, 4, 6):
        state = {"n": torch.zeros(1)}
        with tierkeep.Checkpointer(run) as ckpt:
            for last in (2, total):
                for _ in ckpt.loop(state, last):
                    state["n"] += 1
                ckpt.save(last, state, tags=["first" if last == 2 else "last"]).wait("disk")
        assert [tierkeep.load(run, step=step)["n"] for step in (2, total)] == [2, total]
