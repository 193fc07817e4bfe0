"""After a change of the world size, no per-rank value is lost or duplicated in silence."""

import ast
import contextlib
import re
import uuid

import pytest
import torch
from torch import nn

import tierkeep
from tierkeep.torch import training_state


def job(run, states, save=None, **options):
    """All ranks restore, and then save if `save` is a step."""
    start = {"world_size": len(states), "attempt_id": uuid.uuid4().hex}
    with contextlib.ExitStack() as stack:
        ranks = [tierkeep.Checkpointer(run, rank=rank, **start) for rank in range(len(states))]
        for ckpt in reversed(ranks):
            stack.enter_context(ckpt)
        for ckpt, state in zip(ranks, states, strict=True):
            ckpt.restore(state, **options)
        for ckpt, state in zip(ranks, states, strict=True) if save else ():
            ckpt.save(save, state)


def plain(model, optimizer, **more):
    return {"model": model, "optim": optimizer, **more}


def stage(build, layers, trained=()):
    """Layer n has its own group with the rate n + 1, and the momentum n + 1 if it is `trained`."""
    model = nn.ParameterDict({str(n): torch.zeros(2) for n in layers})
    groups = [{"params": [model[str(n)]], "lr": n + 1.0} for n in layers]
    optimizer = torch.optim.SGD(groups, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5**step)
    optimizer.step()
    for n in layers:
        moments = optimizer.state[model[str(n)]]
        if n in trained:
            moments["momentum_buffer"] = torch.full((2,), n + 1.0)
    if trained:
        scheduler.step()
    return build(model, optimizer, scheduler=scheduler)


ALL = range(4)
LAYOUTS = {
    "moments on the owner, fewer ranks": ([(ALL, [0, 2]), (ALL, [1, 3])], [ALL]),
    "moments on the owner, more ranks": ([(ALL, [0, 2]), (ALL, [1, 3])], [ALL] * 3),
    "fewer stages": ([([0, 1], ALL), ([2, 3], ALL)], [ALL]),
    "more stages": ([([0, 1], ALL), ([2, 3], ALL)], [[0], [1, 2], [3]]),
}


@pytest.mark.sample(2)
@pytest.mark.parametrize("build", [plain, training_state])
@pytest.mark.parametrize(("before", "after"), LAYOUTS.values(), ids=LAYOUTS)
def test_each_layer_keeps_its_moments_and_learning_rate_if_the_rank_count_changes(
    run, caplog, build, before, after
):
    job(run, [stage(build, *one) for one in before], save=1)
    states = [stage(build, layers) for layers in after]
    job(run, states)
    for layers, state in zip(after, states, strict=True):
        scheduler = state["scheduler"]
        moments = [scheduler.optimizer.state[state["model"][str(n)]] for n in layers]
        assert [one["momentum_buffer"][0] for one in moments] == [n + 1 for n in layers]
        scheduler.step()
        assert scheduler.get_last_lr() == [(n + 1) / 4 for n in layers]
    assert "differed" not in caplog.text


def test_resume_on_fewer_ranks_warns_of_values_that_differed_between_ranks(run, caplog):
    def state(rank):
        own = {"offset": rank, "buffer": torch.full((2,), rank), "files": {f"f{rank}": 1}}
        return {**own, "epoch": 3, "w": torch.ones(2), "rng": tierkeep.Rng()}

    job(run, [state(0), state(1)], save=1)
    job(run, [state(0), state(1)])
    assert "differed" not in caplog.text
    job(run, [state(0)])
    assert "differed between the ranks: offset, buffer, files/f1. " in caplog.text


def test_resume_on_another_rank_count_fails_if_weights_differed_between_ranks(run, caplog):
    experts = [{"model": nn.Linear(2, 2, bias=False)} for _ in range(3)]
    job(run, experts[:2], save=1)
    with pytest.raises(tierkeep.MismatchError, match="model/weight: the ranks saved different"):
        job(run, experts[2:])
    job(run, experts[2:], strict="state")
    assert torch.equal(experts[2]["model"].weight, experts[0]["model"].weight)
    assert "differed between the ranks: model/weight" in caplog.text


@pytest.mark.parametrize("build", [plain, training_state])
@pytest.mark.parametrize("is_sliced", [True, False])
def test_advice_for_moments_that_differed_between_ranks_lets_the_job_train(run, build, is_sliced):
    def trained(rank=None):
        model = nn.ParameterDict({"large": torch.zeros(4, 2), "small": torch.zeros(2, 2)})
        optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
        if rank is not None:
            moments = torch.full((2 if is_sliced else 4, 2), float(rank)), torch.ones(2, 2)
            for param, moment in zip(model.values(), moments, strict=True):
                optimizer.state[param]["momentum_buffer"] = moment
        return build(model, optimizer), model, optimizer

    job(run, [trained(rank)[0] for rank in (0, 1)], save=1)
    state, model, optimizer = trained()
    with pytest.raises(tierkeep.MismatchError) as refusal:
        job(run, [state])
    ((name, value),) = re.findall(r"restore\(state, (\w+)=(.*?)\)", str(refusal.value))
    assert name == ("exclude" if is_sliced else "strict")
    job(run, [state], **{name: ast.literal_eval(value)})
    sum(param.sum() for param in model.values()).backward()
    optimizer.step()


def test_resume_on_more_ranks_warns_of_a_generator_that_was_saved_per_rank(run, caplog):
    job(run, [{"noise": torch.Generator()}], save=1)
    job(run, [{"noise": torch.Generator()} for _ in range(2)])
    assert "noise: its state was saved with 1 ranks, and the job has 2" in caplog.text
