"""The pure functions behind the defaults of a job on several nodes."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from tierkeep._cluster.nodes import domains
from tierkeep._cluster.nodes.protection import NodeMemory, Protection, choose
from tierkeep._run import _supervisor
from tierkeep._state._size import bytes_at_least

GB = 1 << 30
NODES = st.lists(
    st.builds(
        NodeMemory,
        host=st.just("n"),
        state_bytes=st.integers(0, 4).map(GB.__mul__),
        room_bytes=st.integers(0, 30).map(GB.__mul__),
        left_bytes=st.sampled_from([None, None, 100 * GB, GB // 10]),
    ),
    min_size=2,
    max_size=4,
)


def fits(node, *allocations):
    return sum(allocations) <= node.room_bytes and node.left_bytes != GB // 10


@given(NODES, st.integers(1, 3), st.booleans())
def test_choice_is_the_best_one_that_fits_whichever_nodes_are_partners(nodes, slots, is_fixed):
    def own(node):
        return [node.state_bytes] * slots

    has_replicas = not is_fixed and all(
        fits(node, *own(node), *[node.state_bytes] * 2, *[partner.state_bytes] * 2)
        for node in nodes
        for partner in nodes
    )
    has_agents = all(fits(node, *own(node)) for node in nodes)
    best = "REPLICAS" if has_replicas else "AGENTS" if has_agents else "FOLDER"
    choice = choose(nodes, slots, are_slots_fixed=is_fixed)
    assert choice.protection is Protection[best]
    assert bool(choice.why) != has_replicas


@pytest.mark.parametrize(
    ("env", "jax_slice", "rack"),
    [
        ({}, None, None),
        ({}, 0, "slice-0"),
        ({"MEGASCALE_SLICE_ID": "3"}, 0, "slice-3"),
        ({"SLURM_TOPOLOGY_ADDR": "gpu17"}, None, None),
        ({"SLURM_TOPOLOGY_ADDR": "core.leaf,2.gpu17"}, 5, "core.leaf_2"),
    ],
)
def test_rack_of_a_node(env, jax_slice, rack):
    assert domains.rack(env, jax_slice) == rack


@pytest.mark.parametrize(
    ("count", "limit", "restarts"), [("0", "3", True), ("3", "3", False), ("", "3", False)]
)
def test_torchrun_restarts_until_its_limit(count, limit, restarts):
    env = {"TORCHELASTIC_RESTART_COUNT": count, "TORCHELASTIC_MAX_RESTARTS": limit}
    assert _supervisor.will_restart(env) == restarts


@pytest.mark.parametrize("kind", ["Adam", "AdamW", "SGD"])
def test_size_before_the_first_step_is_that_after_it(kind):
    model = torch.nn.Sequential(torch.nn.Linear(100, 100), torch.nn.Linear(100, 100))
    model[0].requires_grad_(False)
    state = {"model": model, "optimizer": getattr(torch.optim, kind)(model.parameters())}
    before = bytes_at_least(state, 1)
    model(torch.ones(100)).sum().backward()
    state["optimizer"].step()
    assert before == pytest.approx(bytes_at_least(state, 1), abs=16)  # Adam's step counters
