"""A checkpoint has the gradients that no optimizer has used, so no save waits for an update."""

import contextlib
import itertools
import json
import logging
import signal
import subprocess

import exports
import processes
import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

import tierkeep
from tierkeep._restore._gradients import shares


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


def stored(run):
    """The names of the tensors in the newest checkpoint that are gradients."""
    with tierkeep.Checkpointer(run) as ckpt:
        found = ckpt._restorer.find(read_only=True)
        return [name for name in found.tensors if "tierkeep_gradients" in name]


@pytest.mark.parametrize("periods", [(4, 4), (1, 0), (0, 0)])
@pytest.mark.parametrize("clears", ["after", "never"])
def test_every_script_is_saved_on_schedule(run, caplog, periods, clears):
    assert saved_steps(run, Job(periods, clears), 20, every=5) == [5, 10, 15, 20]
    assert not [text for text in warnings(caplog) if "same weights" not in text]


@pytest.mark.parametrize("to_none", [True, False])
@pytest.mark.parametrize("clears", ["after", "before", "never"])
@pytest.mark.parametrize("restores", [True, False])
def test_save_right_after_an_update_stores_no_gradient(run, clears, to_none, restores):
    job = Job((2, 2), clears, to_none)
    with tierkeep.Checkpointer(run, every=1) as ckpt:
        if restores:
            ckpt.restore(job.state)
        for step in range(1 if restores else 2, 5):
            job.train(step)
            ckpt.step(step, job.state).wait("ram")
            assert len(stored(run)) == 4 * (step % 2)


def test_gradient_that_was_cleared_in_place_comes_back_as_zero(run):
    """An optimizer skips a parameter without a gradient, but applies its momentum to a zero."""
    saved_steps(run, Job((1, 1), to_none=False), 1)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore((job := Job()).state)
    assert [one.grad.count_nonzero() for one in job.model.parameters()] == [0] * 4


@pytest.mark.parametrize("to_none", [True, False])
def test_layer_that_only_some_steps_use_resumes_exactly(run, to_none):
    def train(path, last):
        job = Job()
        with tierkeep.Checkpointer(path) as ckpt:
            for step in ckpt.loop(job.state, last):
                job.model.zero_grad(to_none)
                job.model[: 1 + (step % 5 == 1)](torch.ones(2)).square().sum().backward()
                for optimizer in job.optimizers:
                    optimizer.step()
        return job.weights()

    resumed = [train(run, last) for last in (1, 3, 6, 12)][-1]
    assert resumed == train(run.with_name("plain"), 12)


def test_restore_replaces_the_scripts_gradients_in_their_memory(run):
    saved_steps(run, saved := Job((1, 4)), 2, every=2)
    job = Job()
    job.train(1)
    before = [one.grad for one in job.model.parameters()]
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(job.state)
    for old, now, expected in zip(
        before, job.model.parameters(), saved.model.parameters(), strict=True
    ):
        assert now.grad is old
        assert torch.equal(old, torch.zeros_like(old) if expected.grad is None else expected.grad)


def test_sparse_gradients_of_a_state_that_is_one_object_resume(run):
    class Learner:
        def __init__(self):
            self.model = torch.nn.Embedding.from_pretrained(torch.ones(9, 2), False, sparse=True)
            self.optimizer = torch.optim.SGD(self.model.parameters(), 0.5)

        def state_dict(self):
            return {"model": self.model.state_dict()}

        def load_state_dict(self, state):
            self.model.load_state_dict(state["model"])

    for steps in ([1, 2], [3]):
        with tierkeep.Checkpointer(run, every=1) as ckpt:
            ckpt.restore(learner := Learner())
            for step in steps:
                learner.model(torch.tensor([step])).sum().backward()
                ckpt.step(step, learner)
    learner.optimizer.step()
    assert learner.model.weight[:5, 0].tolist() == [1, 0.5, 0.5, 0.5, 1]


def test_gradients_that_are_not_finite_are_no_damaged_weights(run, caplog):
    job = Job()
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(job.state)
        for step, value in enumerate([1.0, torch.inf, torch.nan], 1):
            job.model(torch.full((2,), value)).sum().backward()
            ckpt.save(step, job.state)
    job = Job()
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore(job.state).step == 3
    assert job.model[0].weight.grad.isnan().all()
    assert not warnings(caplog)


def test_load_and_export_leave_the_gradients_out(run, tmp_path):
    saved_steps(run, Job(), 2, every=2)
    assert stored(run)
    assert tierkeep.load(run).keys() == {"model", "optimizers"}
    for flags in (["--state"], ["--prefix", ""]):
        target = tmp_path / f"{len(flags)}.pt"
        subprocess.run([exports.COMMAND, "export", run, "--to", target, *flags], check=True)
        assert "gradients" not in repr(torch.load(target))


def test_gradients_without_a_parameter_are_named(run, caplog):
    saved_steps(run, Job(), 2, every=2)
    model = Job().model[:1]
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"model": model}, strict="state")
    assert model[0].weight.grad.any()
    assert "cannot restore those of model/1.bias, model/1.weight" in caplog.text


def test_number_of_updates_may_serve_as_the_step(run, caplog):
    """Such a script resumes at a multiple of 4 batches, so a checkpoint must not have a part."""
    job, saved = Job(), []
    with tierkeep.Checkpointer(run, every=2) as ckpt:
        ckpt.restore(job.state)
        for batch in range(1, 40):
            job.train(batch)
            if batch == 21:
                signal.raise_signal(signal.SIGTERM)
            saved += [batch] * (ckpt.step(batch // 4, job.state) is not None)
            if ckpt.stop_requested():
                break
    assert saved == [8, 16, 24]
    assert not warnings(caplog)


@pytest.mark.parametrize("stop", [1, 2])
def test_stop_does_not_wait_for_the_update(run, stop):
    job = Job()
    with tierkeep.Checkpointer(run, every=100) as ckpt:
        ckpt.restore(job.state)
        for step in itertools.takewhile(lambda _: not ckpt.stop_requested(), range(1, 20)):
            job.train(step)
            if step == stop:
                signal.raise_signal(signal.SIGTERM)
            ckpt.step(step, job.state)
    assert step == tierkeep.latest_step(run) == stop


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize("to_none", [True, False])
@pytest.mark.parametrize("last", [3, 6, 7])
def test_script_that_clears_at_the_top_of_each_epoch_resumes_exactly(run, last, to_none):
    """An epoch has 6 steps, so the script itself drops the gradients of steps 5 and 6."""

    def train(path, until):
        job, loader = Job(), StatefulDataLoader(range(6))
        state = {**job.state, "loader": loader, "epoch": 0}
        with tierkeep.Checkpointer(path, every=1) as ckpt:
            step = found.step if (found := ckpt.restore(state)) else 0
            for epoch in range(state["epoch"], 2):
                state["epoch"] = epoch
                job.model.zero_grad(to_none)
                for _ in loader:
                    job.train(step := step + 1)
                    ckpt.step(step, state)
                    if step == until:
                        return None
        return job.weights()

    train(run, last)
    assert train(run, None) == train(run.with_name("plain"), None)


BRANCHES = """
    import contextlib, sys, torch, torch.distributed as dist, tierkeep

    dist.init_process_group("gloo")
    rank = dist.get_rank()

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.heads = torch.nn.ModuleList(torch.nn.Linear(2, 1) for _ in range(3))
            self.register_buffer("center", torch.zeros(2))

        def forward(self, x, head):
            return self.heads[head](x - self.center.lerp_(x, 0.5))

    def train(run, last):
        torch.manual_seed(0)
        inner = Model()
        model = torch.nn.parallel.DistributedDataParallel(inner, find_unused_parameters=True)
        optimizer = torch.optim.AdamW(model.parameters(), 0.1)
        with tierkeep.Checkpointer(f"{sys.argv[1]}/{run}") as ckpt:
            for step in ckpt.loop({"model": inner, "optimizer": optimizer}, last):
                with model.no_sync() if step % 4 else contextlib.nullcontext():
                    x = torch.tensor([step, 3.0 * rank]).sin()
                    model(x, int(step % 4 == 1 + rank)).square().sum().backward()
                if step % 4 == 0:
                    optimizer.step()
                    optimizer.zero_grad()
        return [one.tolist() for one in inner.state_dict().values()]

    train("resumed", 6)
    assert train("resumed", 12) == train("plain", 12)
"""


@pytest.mark.slow
def test_ddp_remembers_what_no_sync_has_used_and_not_sent(run):
    for code, _, log in list(map(processes.ended, processes.start(2, BRANCHES, run))):
        assert code == 0, log


def test_shares_keep_the_mean_and_read_each_rank_about_once():
    for saved, now in itertools.product(range(1, 13), repeat=2):
        weights = [shares(saved, rank, now) for rank in range(now)]
        assert [sum(own.values()) for own in weights] == pytest.approx([1] * now)
        totals = [sum(own.get(rank, 0) for own in weights) / now for rank in range(saved)]
        assert totals == pytest.approx([1 / saved] * saved)
        assert sum(map(len, weights)) < saved + now


RANKS = """
    import contextlib, json, sys, torch, torch.distributed as dist, tierkeep
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo")
    rank, world, last = dist.get_rank(), dist.get_world_size(), int(sys.argv[2])
    results = {}
    for number, (forms, syncs) in enumerate(json.loads(sys.argv[3])):
        form = forms[last == 4]
        torch.manual_seed(0)
        model = inner = torch.nn.Sequential(torch.nn.Linear(40, 41), torch.nn.Linear(41, 1))
        if form == "FSDP2":
            for part in (model[0], model):
                fully_shard(part, mesh=init_device_mesh("cpu", (world,)))
        else:
            model = torch.nn.parallel.DistributedDataParallel(inner)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with tierkeep.Checkpointer(f"{sys.argv[1]}/{number}") as ckpt:
            for step in ckpt.loop({"model": model, "optimizer": optimizer}, last):
                is_local = step not in syncs
                if form == "FSDP2":
                    model.set_requires_gradient_sync(not is_local)
                rows = (torch.arange(240.0).reshape(6, 40) * step).sin()[rank::world]
                with model.no_sync() if is_local and form == "DDP" else contextlib.nullcontext():
                    model(rows).square().mean().backward()
                if step == 4:
                    optimizer.step()
        weights = [getattr(p, "full_tensor", p.detach)().flatten() for p in inner.parameters()]
        results[number] = torch.cat(weights).tolist()
    print(json.dumps(results))
"""


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("worlds", [(2, 3), (2, 2), (3, 2), (2, 1)])
def test_other_ranks_resume_with_the_same_mean_gradient(run, worlds):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(40, 41), torch.nn.Linear(41, 1))
    for step in range(1, 5):
        model((torch.arange(240.0).reshape(6, 40) * step).sin()).square().mean().backward()
    expected = torch.cat([(one - 0.1 * one.grad).flatten() for one in model.parameters()])
    forms = itertools.product(["DDP", "FSDP2"], repeat=2)
    cases = json.dumps([*itertools.product(forms, ([4], [1, 4], [1, 2, 3, 4]))])
    for world, last in zip(worlds, (2, 4), strict=True):
        ended = list(map(processes.ended, processes.start(world, RANKS, run, last, cases)))
        assert not [log for code, _, log in ended if code or "gradients" in log]
    for _, out, _ in ended:
        for number, weights in json.loads(out).items():
            assert torch.allclose(torch.tensor(weights), expected, atol=1e-5), number
