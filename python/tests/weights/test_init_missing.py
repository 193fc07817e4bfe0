"""`init_from` names every tensor that it leaves at its initial value."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from same import fingerprint
from test_init import begin, save
from torch import nn

import tierkeep
from tierkeep.torch import training_state

HEAD = ["model/head.weight", "model/head.bias"]


def net(seed: int, classes: int = 0, hooked: bool = False) -> nn.ModuleDict:
    torch.manual_seed(seed)
    model = nn.ModuleDict({"body": nn.Linear(3, 3)})
    if classes:
        model["head"] = nn.Linear(3, classes)
    if hooked:
        model.register_load_state_dict_post_hook(lambda *_: None)
    return model


def written(run: Path, tensors: dict[str, torch.Tensor]) -> Path:
    file = run.with_name("model.safetensors")
    safetensors.torch.save_file(tensors, file)
    return file


@pytest.mark.slow
@pytest.mark.parametrize("hooked", [False, True])
@pytest.mark.parametrize("how", [{}, {"strict": "state"}, {"include": ["model"]}])
@pytest.mark.parametrize("kind", ["file", "run"])
def test_missing_tensors_are_an_error_and_nothing_changes(
    run: Path, kind: str, how: dict[str, Any], hooked: bool
) -> None:
    source = written(run, net(1).state_dict())
    if kind == "run":
        save(source := run.with_name("base"), {"model": net(1)})
    state = {"model": net(2, 4, hooked)}
    before = fingerprint(state)
    with pytest.raises(tierkeep.MismatchError, match="strict=False") as caught:
        begin(run, state, source, how)
    assert caught.value.differences == [f"{path}: not in the source" for path in HEAD]
    assert all(path in str(caught.value) for path in HEAD)
    assert fingerprint(state) == before


@pytest.mark.parametrize(("saved_classes", "hooked"), [(0, False), (0, True), (2, True)])
def test_head_missing_from_the_initial_weights_warns_and_is_later_restored_normally(
    run: Path, saved_classes: int, hooked: bool, caplog: pytest.LogCaptureFixture
) -> None:
    source = written(run, net(1, saved_classes).bfloat16().state_dict())
    model = net(2, 4, hooked)
    with tierkeep.Checkpointer(run, init_from=source) as ckpt:
        ckpt.restore({"model": model}, strict=False)
        assert ", ".join(HEAD) in caplog.text
        assert torch.equal(model["body"].weight, net(1).bfloat16().float()["body"].weight)
        assert fingerprint(model["head"]) == fingerprint(net(2, 4)["head"])
        ckpt.save(1, {"model": model})
    resumed = net(3, 4, hooked)
    with tierkeep.Checkpointer(run, init_from=source) as ckpt:
        ckpt.restore({"model": resumed}, strict=False)
    assert fingerprint(resumed) == fingerprint(model)


def test_misnamed_initial_weights_are_listed_in_the_error_and_load_after_a_rename(
    run: Path,
) -> None:
    base, model = net(1), net(2)
    source = written(run, {k.replace("bias", "beta"): v for k, v in base.state_dict().items()})
    with pytest.raises(tierkeep.MismatchError, match=r"Unused tensors of the source: body\.beta\."):
        begin(run, {"model": model}, source)
    begin(run, {"model": model}, source, {"rename": lambda name: name.replace("beta", "bias")})
    assert fingerprint(model) == fingerprint(base)


@pytest.mark.parametrize("detached", [False, True])
def test_tied_weights_load_if_the_file_has_only_one_of_their_names(
    run: Path, detached: bool
) -> None:
    tensors = net(1, 3).state_dict()
    del tensors["head.weight"]
    source, model = written(run, tensors), net(2, 3)
    with pytest.raises(tierkeep.MismatchError, match=r"head\.weight: not in the source"):
        begin(run, {"model": model}, source)
    weight = model["body"].weight
    model["head"].weight = nn.Parameter(weight.detach()) if detached else weight
    begin(run, {"model": model}, source)
    assert torch.equal(model["head"].weight, tensors["body.weight"])


def test_initial_weights_load_into_a_lazy_module(run: Path) -> None:
    model = nn.ModuleDict({"body": nn.LazyLinear(3)})
    begin(run, {"model": model}, written(run, net(1).state_dict()))
    assert fingerprint(model) == fingerprint(net(1))


def test_missing_initial_weights_are_an_error_even_if_only_trainable_ones_are_saved(
    run: Path,
) -> None:
    save(source := run.with_name("base"), {"model": net(1), "scale": torch.ones(1)})
    state = training_state(net(2, 4), trainable_only=True, scale=torch.zeros(1))
    with pytest.raises(tierkeep.MismatchError) as caught:
        begin(run, state, source)
    assert caught.value.differences == [f"{path}: not in the source" for path in HEAD]


@pytest.mark.parametrize("kind", ["file", "run", "run without its base"])
def test_frozen_weights_that_differ_from_the_pretrained_ones_are_an_error(run, kind):
    source = written(run, net(1, 4).state_dict())
    if kind == "run":
        save(source := run.with_name("base"), {"model": net(1, 4)})
    elif kind != "file":
        (base := net(1, 4))["body"].bfloat16().requires_grad_(False)
        save(source := run.with_name("base"), training_state(base, trainable_only=True))
    model = net(2, 4)
    model["body"].bfloat16().requires_grad_(False)
    with pytest.raises(tierkeep.MismatchError, match=r"body.weight, model/body.bias: frozen"):
        begin(run, training_state(model, trainable_only=True), source)
    model["body"].load_state_dict(net(1, 4)["body"].state_dict())
    begin(run, training_state(model, trainable_only=True), source)
    assert torch.equal(model["head"].weight, net(1, 4)["head"].weight)


class Average:
    def __init__(self, seed):
        self.model = net(seed)

    def state_dict(self):
        return self.model.state_dict()

    def load_state_dict(self, saved):
        self.model.load_state_dict(saved)


@pytest.mark.parametrize("saved_as", ["ema", "average"])
def test_loading_initial_weights_detects_an_ema_object_that_would_keep_stale_ones(
    run, caplog, saved_as
):
    save(source := run.with_name("base"), {"model": net(1), saved_as: Average(1)})
    state = {"model": net(2), "ema": Average(2)}
    with tierkeep.Checkpointer(run, init_from=source) as ckpt:
        with pytest.raises(tierkeep.MismatchError, match="ema would keep the initial weights"):
            ckpt.restore(state)
        ckpt.restore(state, strict=False)
    assert "ema would keep the initial weights" in caplog.text
    assert torch.equal(state["model"]["body"].weight, net(1)["body"].weight)


def test_tied_weights_with_different_values_in_the_source_are_an_error(run):
    saved = net(1, 3).state_dict()
    model = net(2, 3)
    model["head"].weight = model["body"].weight
    with pytest.raises(tierkeep.MismatchError, match="one tensor in the state"):
        begin(run, {"model": model}, written(run, saved))
    saved["head.weight"] = saved["body.weight"].clone()
    begin(run, {"model": model}, written(run, saved))
    assert torch.equal(model["head"].weight, saved["body.weight"])


@pytest.mark.parametrize("kind", ["module", "hooked module", "dict"])
def test_counters_and_new_modules_beside_a_complete_model_keep_their_values(run, caplog, kind):
    save(source := run.with_name("base"), {"model": net(1)})
    model = net(2, hooked=kind == "hooked module")
    new = {"tokens": torch.tensor(0), "best": torch.tensor(float("inf")), "critic": net(3)}
    new |= {"rng": torch.get_rng_state(), "losses": torch.zeros(9).numpy()}
    before = fingerprint(new)
    begin(run, {"model": dict(model.state_dict()) if kind == "dict" else model, **new}, source)
    assert (fingerprint(model), fingerprint(new)) == (fingerprint(net(1)), before)
    assert "critic/body.weight" in caplog.text


INCOMPLETE = {
    "only a counter fits": lambda: {"net": net(2), "tokens": torch.tensor(0)},
    "a copy of the model": lambda: {"model": net(2), "ema": net(2)},
    "other names in a module": lambda: {"model": net(2), "layer": net(3)},
    "a part of a dict": lambda: {"model": dict(net(2, 1).state_dict())},
    "a dict of layers": lambda: {name: {"w": torch.rand(2, 2)} for name in ("layer", "next")},
    "a state_dict": lambda: {"fc.weight": torch.zeros(2, 2), "fc.bias": torch.zeros(2)},
}


@pytest.mark.slow
@pytest.mark.parametrize("create", INCOMPLETE.values(), ids=INCOMPLETE)
def test_missing_weights_that_are_not_new_are_an_error(run, create):
    loose = {"tokens": torch.tensor(5), "layer": {"w": torch.eye(2)}, "fc.weight": torch.eye(2)}
    save(source := run.with_name("base"), {"model": net(1), **loose})
    with pytest.raises(tierkeep.MismatchError, match="not in the source"):
        begin(run, create(), source)


def test_bare_state_dict_fills_the_only_module_that_it_fits(run, tmp_path, caplog):
    torch.save(saved := torch.nn.Linear(3, 2).state_dict(), tmp_path / "model.pt")
    state = {"critic": torch.nn.Sequential(torch.nn.Linear(2, 1)), "model": torch.nn.Linear(3, 2)}
    with tierkeep.Checkpointer(run, init_from=tmp_path / "model.pt") as ckpt:
        ckpt.restore(state)
    assert state["model"].weight.equal(saved["weight"]) and "critic/0.weight" in caplog.text
