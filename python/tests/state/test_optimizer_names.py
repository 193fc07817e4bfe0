"""Moments find their parameters, whatever order these are given in."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from same import fingerprint
from test_restore import restore, save
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import tierkeep
from tierkeep._state.torch._named_optimizer import NamedOptimizer
from tierkeep.torch import training_state


def stepped(
    order: str, shapes: dict[str, int] | None = None, groups: bool = False
) -> dict[str, Any]:
    """Layers and an optimizer that has stepped them in this order; each has moments of its own."""
    sizes = {"a": 4, "b": 4, "c": 4} | (shapes or {})
    layers = nn.ModuleDict({name: nn.Linear(size, 2, bias=False) for name, size in sizes.items()})
    params = [layers[name].weight for name in order]
    given: Any = [{"params": [p], "lr": 0.1 * (i + 1)} for i, p in enumerate(params)]
    optimizer = torch.optim.AdamW(given if groups else params, lr=0.5)
    for name in order:
        layers[name].weight.grad = torch.full_like(layers[name].weight, float(ord(name)))
    optimizer.step()
    return {"model": layers, "optim": optimizer}


def moments(state: dict[str, Any]) -> dict[str, float]:
    known = state["optim"].state
    names = state["model"].named_parameters()
    return {n: round(known[p]["exp_avg"].mean().item(), 3) for n, p in names if p in known}


@pytest.mark.parametrize("groups", [False, True])
def test_reordered_parameters_get_their_own_optimizer_moments(run: Path, groups: bool) -> None:
    saved = stepped("abc", groups=groups)
    save(run, saved)
    live = stepped("cab", groups=groups)
    live["optim"].state.clear()
    restore(run, live)
    assert moments(live) == moments(saved)
    assert len(set(moments(live).values())) == 3
    if groups:
        by_name = {id(p): n for n, p in live["model"].named_parameters()}
        rates = {by_name[id(g["params"][0])]: g["lr"] for g in live["optim"].param_groups}
        assert rates == {"a.weight": 0.1, "b.weight": 0.2, "c.weight": pytest.approx(0.3)}


def test_new_parameter_group_keeps_the_settings_of_the_script(run: Path) -> None:
    saved = stepped("ab", groups=True)
    save(run, saved)
    live = stepped("abc", groups=True)
    live["optim"].state.clear()
    live["optim"].param_groups[2]["lr"] = 7.0
    with pytest.raises(tierkeep.MismatchError, match=r"optim/model\.c\.weight: not in"):
        restore(run, live)
    restore(run, live, strict=False)
    assert moments(live) == moments(saved)
    assert [group["lr"] for group in live["optim"].param_groups] == [0.1, 0.2, 7.0]


def test_optimizer_shapes_must_match_if_no_parameter_names_were_saved(run: Path) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {key: one.state_dict() for key, one in stepped("abc", {"a": 5}).items()})
    live = stepped("bac", {"a": 5})
    with pytest.raises(
        tierkeep.MismatchError, match="optim: its parameters have other shapes, or another order"
    ):
        restore(run, live)
    restore(run, stepped("abc", {"a": 5}))


def test_moments_of_another_optimizer_are_refused_at_the_restore(run: Path) -> None:
    saved = stepped("abc")
    momentum = torch.optim.SGD(saved["model"].parameters(), lr=0.1, momentum=0.9)
    momentum.step()
    save(run, {**saved, "optim": momentum})
    live = stepped("abc")
    with pytest.raises(
        tierkeep.MismatchError,
        match="another optimizer: its state has momentum_buffer, and AdamW keeps exp_avg",
    ):
        restore(run, live)
    restore(run, live, exclude=["optim"])


def test_optimizer_recreated_after_a_restore_is_saved_with_its_own_parameter_names(
    run: Path,
) -> None:
    """A notebook: model and optimizer are made anew after the restore."""
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(stepped("abc"))
        saved = stepped("bca")
        ckpt.save(1, saved)
    live = stepped("abc")
    restore(run, live)
    assert moments(live) == moments(saved)


def test_optimizer_load_avoids_a_linear_search_for_each_parameter(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """torch asks for each moment whether a group has its parameter."""
    save(run, stepped("abc"))
    asked: list[Any] = []
    policy = torch.optim.Optimizer._process_value_according_to_param_policy

    def watched(param: Any, value: Any, number: int, groups: Any, key: Any = None) -> Any:
        asked.extend(group["params"] for group in groups)
        return policy(param, value, number, groups, key)

    name = "_process_value_according_to_param_policy"
    monkeypatch.setattr(torch.optim.Optimizer, name, staticmethod(watched))
    restore(run, stepped("abc"))
    assert asked
    assert all(params == range(3) for params in asked)


WRAPPERS = {
    "none": lambda layer: layer,
    "checkpointed": checkpoint_wrapper,
    "compiled": lambda layer: torch.compile(layer, backend="eager"),
    "both": lambda layer: torch.compile(checkpoint_wrapper(layer), backend="eager"),
}


def wrapped(how, is_trained):
    model = nn.Sequential(WRAPPERS[how](nn.Linear(4, 4)), nn.Linear(4, 2))
    optimizer = torch.optim.AdamW(model.parameters())
    if is_trained:
        step(model, optimizer)
    return model, optimizer


def step(model, optimizer):
    for param in model.parameters():
        param.grad = torch.randn_like(param)
    optimizer.step()
    model.zero_grad()


def all_of(model, optimizer):
    return fingerprint([[param, optimizer.state[param]] for param in model.parameters()])


@pytest.mark.sample(2)
@pytest.mark.parametrize("after", WRAPPERS)
@pytest.mark.parametrize("before", WRAPPERS)
def test_layer_wrappers_do_not_change_optimizer_parameter_names(run, before, after):
    saved, live = wrapped(before, True), wrapped(after, False)
    save(run, training_state(*saved))
    assert set(tierkeep.load(run)["optim"]["state"]) == {"0.weight", "0.bias", "1.weight", "1.bias"}
    restore(run, training_state(*live))
    assert all_of(*live) == all_of(*saved)


@pytest.mark.parametrize("after", ["none", "both"])
def test_wrapped_parameter_names_saved_by_release_0_1_are_matched(run, after):
    (model, optimizer), live = wrapped("both", True), wrapped(after, False)
    named = NamedOptimizer.of(optimizer, [name for name, _ in model.named_parameters()])
    save(run, {**training_state(model), "optim": named})
    restore(run, training_state(*live))
    assert all_of(*live) == all_of(model, optimizer)


def test_parameter_group_added_during_training_is_saved_by_name(run):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    optimizer = torch.optim.AdamW(model[1].parameters())
    state = training_state(model, optimizer)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state)
        optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.5})
        step(model, optimizer)
        ckpt.save(2, state)
    other = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))
    live = torch.optim.AdamW([{"params": layer.parameters()} for layer in other])
    restore(run, training_state(other, live))
    assert all_of(other, live) == all_of(model, optimizer)
    assert [group["lr"] for group in live.param_groups] == [0.5, 0.001]


def test_param_names_keep_the_order_of_the_live_optimizer(run):
    model = nn.Linear(4, 2)
    save(run, training_state(model, torch.optim.AdamW(model.named_parameters())))
    live = torch.optim.AdamW(reversed([*model.named_parameters()]))
    restore(run, training_state(model, live))
    assert live.param_groups[0]["param_names"] == ["bias", "weight"]


class Container(torch.optim.Optimizer):
    """Several optimizers behind one, with a flat state, as torchtitan has."""

    def __init__(self, model, value):
        super().__init__(model.parameters(), {})
        self.moments = {n: torch.full_like(p, value) for n, p in model.named_parameters()}

    def state_dict(self):
        return dict(self.moments)

    def load_state_dict(self, state):
        self.moments = state


@pytest.mark.parametrize("state_of", [training_state, lambda m, o: {"model": m, "optim": o}])
def test_optimizer_with_a_custom_state_format_is_restored(run, state_of):
    model = nn.Linear(2, 2)
    save(run, state_of(model, Container(model, 7.0)))
    container = Container(model, 0.0)
    restore(run, state_of(model, container))
    assert container.moments["bias"].tolist() == [7.0, 7.0]
