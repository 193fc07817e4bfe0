"""`training_state` with the list of a pipeline's parts. An unsplit model gives the answers."""

import json
import sys

import pytest
import torch
from hosts.rank_job import job
from same import fingerprint
from torch import nn
from torch.distributed.checkpoint.state_dict import get_model_state_dict

import tierkeep
from tierkeep.torch import training_state

LAYERS = 4


class Stage(nn.Module):
    def __init__(self, numbers, seed):
        super().__init__()
        torch.manual_seed(seed)
        layers = [nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)) for _ in range(LAYERS)]
        self.layers = nn.ModuleDict({str(number): layers[number] for number in numbers})


class Hooked(Stage):
    def get_extra_state(self):
        return self.note

    def set_extra_state(self, note):
        self.note = note


def build(split, seed, has_one_optimizer=False):
    parts = [Stage(numbers, seed) for numbers in split]
    trained = [nn.ModuleList(parts)] if has_one_optimizer else parts
    optimizers = [torch.optim.AdamW(one.parameters(), lr=0.1) for one in trained]
    return parts, optimizers


def train(parts, optimizers, steps):
    """Each layer has a loss of its own, so the result does not depend on the split."""
    losses = {}
    for step in steps:
        for name, layer in (row for part in parts for row in part.layers.items()):
            batch = torch.randn(8, 4, generator=torch.Generator().manual_seed(step))
            loss = (layer(batch) - batch).square().mean()
            loss.backward()
            losses[name] = loss.item()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return losses


def resume(run, split, first, last, has_one_optimizer=False):
    parts, optimizers = build(split, first, has_one_optimizer)
    state = training_state(parts, optimizers[0] if has_one_optimizer else optimizers)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        losses = train(parts, optimizers, range(first, last))
        ckpt.save(last, state).wait("disk", 60)
    return losses


def undisturbed(steps):
    return train(*build([range(LAYERS)], 0), range(steps))


@pytest.mark.parametrize("has_one_optimizer", [False, True])
@pytest.mark.parametrize("split", [[[0, 1], [2, 3]], [[3], [0], [2, 1]], [[0, 1, 2, 3]]])
def test_parts_resume_exactly_with_any_split(run, split, has_one_optimizer):
    resume(run, [[0, 1], [2, 3]], 0, 2)
    assert resume(run, split, 2, 4, has_one_optimizer) == undisturbed(4)
    assert resume(run, [[0, 1], [2, 3]], 4, 6) == undisturbed(6)


@pytest.mark.long
def test_stages_move_between_ranks(run):
    interleaved = [[[0], [2]], [[1], [3]]]
    splits = [interleaved, interleaved, [[[0, 1]], [[3], [2]]], [[[0, 1, 2], [3]]], interleaved]
    for number, of_ranks in enumerate(splits):
        arguments = json.dumps([str(run), of_ranks, 2 * number, 2 * number + 2])
        _, log = job(__file__, arguments, world=len(of_ranks))
        assert "differed between the ranks" not in log


def test_names_are_those_of_get_model_state_dict(run):
    parts = [Stage([0, 1], 0), torch.compile(Hooked([2, 3], 0), backend="eager")]
    parts[1]._orig_mod.set_extra_state("saved")
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, training_state(parts))
        others = [Stage([0, 1, 2], 1), Hooked([3], 1)]
        others[1].set_extra_state("new")
        ckpt.restore(training_state(others))
    expected = get_model_state_dict(parts[0]) | get_model_state_dict(parts[1])
    assert fingerprint(dict(tierkeep.load(run)["model"])) == fingerprint(dict(expected))
    restored = get_model_state_dict(others[0]) | get_model_state_dict(others[1])
    assert fingerprint(dict(sorted(restored.items()))) == fingerprint(
        dict(sorted(expected.items()))
    )


def test_frozen_layers_of_parts_are_left_out(run):
    parts = [Stage([0], 0).requires_grad_(False), Stage([1], 0)]
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, training_state(parts, trainable_only=True))
        others = [Stage([0], 0).requires_grad_(False), Stage([1], 1)]
        ckpt.restore(training_state(others, trainable_only=True))
    assert "layers.0.0.weight" not in tierkeep.load(run)["model"]
    assert fingerprint(others[1].state_dict()) == fingerprint(parts[1].state_dict())


def test_moments_that_no_part_takes_are_a_mismatch(run):
    resume(run, [[0, 1], [2, 3]], 0, 2)
    parts, optimizers = build([[0], [1, 2], [3]], 1)
    refused = pytest.raises(tierkeep.MismatchError, match=r"layers\.3\.0\.weight: in the checkp")
    with tierkeep.Checkpointer(run) as ckpt, refused:
        ckpt.restore(training_state(parts, optimizers[:2]), read_only=True)


@pytest.mark.parametrize(
    ("parts", "message"),
    [
        ([Stage([0], 0), Stage([0], 1)], r"parts 0 and 1 .* layers\.0\.0\.weight.*nn\.ModuleDict"),
        ([], "list of parts is empty"),
        ([Stage([0], 0), "stage"], "part 1 of the model is a str"),
    ],
)
def test_unusable_parts_are_refused(parts, message):
    with pytest.raises(tierkeep.InvalidError, match=message):
        training_state(parts)


if __name__ == "__main__":
    run, of_ranks, first, last = json.loads(sys.argv[1])
    torch.distributed.init_process_group("gloo")
    losses = resume(run, of_ranks[torch.distributed.get_rank()], first, last)
    assert losses and losses.items() <= undisturbed(last).items()
    torch.distributed.destroy_process_group()
