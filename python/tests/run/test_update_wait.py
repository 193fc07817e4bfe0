"""Scheduled saves and stops wait while gradients do."""

import contextlib
import itertools
import logging
import signal

import polling
import processes
import pytest
import torch

import tierkeep
from tierkeep._run import _schedule
from tierkeep._state.torch import _gradients


def warnings(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]


class Job:
    """Two layers with an optimizer each, which step after so many batches. 0 is never."""

    def __init__(self, periods=(4, 4), clears="after", to_none=True):
        torch.manual_seed(0)
        self.periods, self.clears, self.to_none = periods, clears, to_none
        self.model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))
        self.optimizers = [torch.optim.SGD(one.parameters(), 0.01, 0.9) for one in self.model]
        self.state = {"model": self.model, "optimizers": self.optimizers}

    def train(self, step):
        pairs = [pair for pair in zip(self.optimizers, self.periods, strict=True) if pair[1]]
        for optimizer, period in pairs:
            if self.clears == "before" and (step - 1) % period == 0:
                optimizer.zero_grad(self.to_none)
        (self.model(torch.full((2,), float(step)).sin()) - 1).square().sum().backward()
        for optimizer, period in pairs:
            if step % period == 0:
                optimizer.step()
                if self.clears == "after":
                    optimizer.zero_grad(self.to_none)

    def weights(self):
        return [one.tolist() for one in self.model.parameters()]


def saved_steps(run, job, total, **options):
    saved = []
    with tierkeep.Checkpointer(run, **options) as ckpt:
        ckpt.restore(job.state)
        for step in range(1, total + 1):
            job.train(step)
            saved += [step] * (ckpt.step(step, job.state) is not None)
    return saved


def test_resume_equals_the_plain_script(run, caplog):
    choices = itertools.product([(4, 4), (1, 4), (2, 3)], ["after", "before"], [True, False])
    for number, form in enumerate(choices):
        plain = Job(*form)
        for step in range(1, 25):
            plain.train(step)
        for crash in (3, 7 + number, None):
            job = Job(*form)
            ckpt = tierkeep.Checkpointer(run / str(number), every=(1, 5, "auto")[number % 3])
            with contextlib.suppress(KeyError), ckpt:
                for step in ckpt.loop(job.state, 24):
                    if step == crash:
                        raise KeyError
                    job.train(step)
        assert job.weights() == plain.weights(), form
    assert not [text for text in warnings(caplog) if "in a row" not in text]


@pytest.mark.parametrize(
    ("job", "every", "expected"),
    [
        ({}, 5, [8, 12, 16, 20]),
        ({"periods": (1, 1), "clears": "never"}, 5, [5, 10, 15, 20]),
        ({"periods": (4, 4), "clears": "never"}, 5, [8, 12, 16, 20]),
        ({"periods": (1, 0)}, 2, [5, 6, 8, 10, 12, 14, 16, 18, 20]),
        ({"periods": (0, 0)}, 2, [10, 12, 14, 16, 18, 20]),
    ],
)
def test_every_script_gets_checkpoints(run, caplog, monkeypatch, job, every, expected):
    monkeypatch.setattr(_schedule, "_UPDATES_MAX", 3)
    monkeypatch.setattr(_schedule, "_STEPS_MAX", 8)
    assert saved_steps(run, Job(**job), 20, every=every) == expected
    assert not [text for text in warnings(caplog) if "same weights" not in text]


def test_wait_ends_after_its_time(run, caplog, monkeypatch):
    monkeypatch.setattr(_schedule, "_SECONDS_MAX", 0)
    assert saved_steps(run, Job(), 8, every=2) == [2, 4, 6, 8]
    (text,) = warnings(caplog)
    assert "step 6 was saved between a backward pass and optimizer.step()" in text


def test_only_a_few_saves_read_gradients_that_no_update_uses(run, monkeypatch):
    reads = []
    monkeypatch.setattr(_gradients, "_is_finite", lambda one: reads.append(one) or True)
    model = torch.nn.Linear(2, 1, bias=False)
    state = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), 0.01)}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        for step in range(1, 11):
            model(torch.ones(2)).backward()
            model.weight.data -= model.weight.grad  # An update that bypasses `optimizer.step`.
            ckpt.save(step, state)
    assert len(reads) == _gradients._READS_MAX


def test_gradients_left_by_the_other_network_delay_nothing(run, caplog):
    job = Job()

    def train(step):
        for optimizer in job.optimizers:
            optimizer.zero_grad()
            job.model(torch.ones(2)).backward()
            optimizer.step()

    job.train = train
    assert saved_steps(run, job, 6, every=2) == [2, 4, 6]
    assert not warnings(caplog)


def test_gradients_of_master_weights_wait_in_the_model(run):
    job = Job()
    master = job.model[0].weight.detach().clone()
    optimizer = job.state["optimizers"] = torch.optim.SGD([master], 0.1)

    def train(step):
        job.model(torch.ones(2)).backward()
        if step % 4 == 0:
            master.grad = job.model[0].weight.grad.clone()
            optimizer.step()
            job.model.zero_grad()

    job.train = train
    assert saved_steps(run, job, 8, every=3) == [4, 8]


@pytest.mark.parametrize("to_none", [True, False])
def test_step_that_a_scaler_skips_gets_no_warning(run, caplog, to_none):
    model, scaler = torch.nn.Linear(1, 1), torch.amp.GradScaler("cpu")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    state = {"model": model, "optimizer": optimizer, "scaler": scaler}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        for step in range(1, 9):
            optimizer.zero_grad(to_none)
            scaler.scale(model(torch.tensor([1e38 if step % 3 else 1.0]))).backward()
            scaler.step(optimizer)
            scaler.update()
            ckpt.save(step, state)
    assert scaler.get_scale() == 2**10
    assert not warnings(caplog)


def test_kept_step_is_saved_and_a_later_one_reaches_the_disk_in_its_place(run):
    assert saved_steps(run / "kept", Job(), 12, every=5, keep_every=10) == [8, 10, 12]
    job = Job()
    with tierkeep.Checkpointer(run / "disk", every=5, disk_every=10) as ckpt:
        for step in ckpt.loop(job.state, 20):
            job.train(step)
            polling.until_idle(ckpt)
            if step == 17:
                on_disk = [path.parts[-3] for path in (run / "disk").glob("*/*/CHECKPOINT.json")]
    assert [name[-2:] for name in on_disk] == ["12"]


def test_script_that_ends_within_an_accumulation_keeps_its_weights(run, caplog):
    job = Job()
    assert saved_steps(run, job, 30, every=10) == [12, 20]
    assert tierkeep.load(run)["model"]["1.bias"].tolist() == job.model[1].bias.tolist()
    (text,) = warnings(caplog)
    assert "the next start resumes from step 20" in text
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore(job.state).step == 20


def test_number_of_updates_may_serve_as_the_step(run, caplog):
    job, saved = Job(), []
    with tierkeep.Checkpointer(run, every=2) as ckpt:
        ckpt.restore(job.state)
        for batch in range(1, 20):
            job.train(batch)
            saved += [batch] * (ckpt.step(batch // 4, job.state) is not None)
    assert saved == [8, 16]
    assert not warnings(caplog)


def test_stop_requested_waits_for_the_update(run):
    job = Job((1, 4))
    with tierkeep.Checkpointer(run, every=100) as ckpt:
        ckpt.restore(job.state)
        for step in range(1, 20):
            job.train(step)
            if step == 2:
                signal.raise_signal(signal.SIGTERM)
            ckpt.step(step, job.state)
            if ckpt.stop_requested():
                break
    assert step == tierkeep.latest_step(run) == 4


RANKS = """
    import contextlib, itertools, signal, sys, time, torch, torch.distributed as dist, tierkeep
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from tierkeep._run import _stop

    dist.init_process_group("gloo")
    rank = dist.get_rank()

    def by_step(ckpt, state):
        ckpt.restore(state)
        for step in itertools.count(1):
            yield step
            ckpt.step(step, state)
            if ckpt.stop_requested():
                return

    def by_loop(ckpt, state):
        return ckpt.loop(state, 10**6)

    forms = [(by_loop, 500), (by_loop, "auto"), (by_step, 3), (by_step, "auto"), (by_step, 1)]
    for number, (steps, every) in enumerate(forms):
        model = torch.nn.Linear(2, 2)
        is_sharded = number in (0, 2)
        if is_sharded:
            fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        run = f"{sys.argv[1]}/{number}"
        ckpt = tierkeep.Checkpointer(run, every=every, keep_last=100)
        with contextlib.suppress(SystemExit), ckpt:
            for step in steps(ckpt, {"model": model, "optimizer": optimizer}):
                dist.barrier()
                if is_sharded:
                    model.set_requires_gradient_sync(step % 7 == 0)
                if rank == 0 or every != 1:  # In the last form, one rank never has gradients.
                    model(torch.ones(2)).sum().backward()
                if step % 7 == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                if (step, rank) == (9, 1):
                    signal.raise_signal(signal.SIGTERM)
        _stop.forget()
        dist.barrier()
        found = tierkeep.steps(run)
        assert step == tierkeep.latest_step(run), (number, step, found)
        assert every == 1 or all(one.step % 7 == 0 for one in found), (number, found)
        print(step)
"""


@pytest.mark.slow
def test_ranks_save_and_stop_at_the_same_update(run):
    first, second = map(processes.ended, processes.start(2, RANKS, run))
    assert (first[0], second[0]) == (0, 0), first[2] + second[2]
    assert first[1] == second[1]
