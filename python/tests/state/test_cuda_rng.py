"""The generator of a rank's GPU resumes at its position. The generators are fakes."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from fake_cuda import simulated

import tierkeep

kinds = pytest.mark.parametrize("kind", ["cuda", "xpu"])


class Generators:
    """One process's generators. As in torch, a state is the bytes of a seed and an offset."""

    def __init__(
        self, patch: pytest.MonkeyPatch, current: int, count: int = 4, kind: str = "cuda"
    ) -> None:
        module = getattr(torch, kind)
        torch.manual_seed(0)
        self.states = [[7, 0] for _ in range(count)]
        patch.setattr(module, "is_initialized", lambda: True)
        patch.setattr(module, "device_count", lambda: count)
        patch.setattr(module, "current_device", lambda: current)
        patch.setattr(module, "get_rng_state_all", self.get)
        patch.setattr(module, "set_rng_state", self.set)

    def get(self) -> list[torch.Tensor]:
        return [torch.tensor(state).view(torch.uint8) for state in self.states]

    def set(self, state: torch.Tensor, device: int) -> None:
        self.states[device] = state.view(torch.int64).tolist()


class WithoutDevice(tierkeep.Rng):
    """Saves what earlier releases saved."""

    def state_dict(self) -> dict[str, object]:
        return {key: value for key, value in super().state_dict().items() if "_device" not in key}


def save(run: Path, rng: tierkeep.Rng) -> None:
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"rng": rng})


@pytest.mark.sample(1)
@pytest.mark.parametrize("rng", [tierkeep.Rng, WithoutDevice])
@pytest.mark.parametrize("current", [3, 0], ids=["set_device", "no set_device"])
@pytest.mark.parametrize("seed", [7, 8], ids=["same seed", "own device seed"])
@kinds
def test_rank_that_does_not_save_resumes_on_its_own_device(
    run: Path,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    rng: type[tierkeep.Rng],
    current: int,
    seed: int,
) -> None:
    Generators(monkeypatch, 0, kind=kind).states[0][1] = 1000
    save(run, rng())
    with tierkeep.Checkpointer(run, rank=0, world_size=2, ranks=[0]) as first:
        first.restore({"rng": tierkeep.Rng()})
        generators = Generators(monkeypatch, current, kind=kind)
        generators.states[3][0] = seed
        with tierkeep.Checkpointer(run, rank=1, world_size=2, ranks=[0]) as second:
            second.restore({"rng": tierkeep.Rng()})
    assert generators.states[3] == [seed, 1000]


@pytest.mark.parametrize(("current", "count"), [(1, 4), (0, 1), (5, 8)])
@kinds
def test_rank_resumes_on_another_device(
    run: Path, monkeypatch: pytest.MonkeyPatch, kind: str, current: int, count: int
) -> None:
    Generators(monkeypatch, 2, kind=kind).states[2][1] = 1000
    save(run, tierkeep.Rng())
    generators = Generators(monkeypatch, current, count, kind=kind)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"rng": tierkeep.Rng()})
    assert generators.states[current] == [7, 1000]


@kinds
def test_process_with_several_devices_gets_each_generator_back(
    run: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    saved = Generators(monkeypatch, 0, kind=kind)
    saved.states[0][1], saved.states[1][1] = 1000, 40
    save(run, tierkeep.Rng())
    generators = Generators(monkeypatch, 0, kind=kind)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore({"rng": tierkeep.Rng()})
    assert generators.states == saved.states


@pytest.mark.parametrize(
    ("seed", "draws", "warns"), [(7, 4, False), (7, 8, True), (8, 8, False)], ids=str
)
@kinds
def test_rank_that_does_not_save_warns_if_it_draws_more_from_the_same_seed(
    run: Path,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    caplog: pytest.LogCaptureFixture,
    seed: int,
    draws: int,
    warns: bool,
) -> None:
    generators, state = Generators(monkeypatch, 0, kind=kind), {"rng": tierkeep.Rng()}
    common = {"world_size": 2, "ranks": [0], "attempt_id": "a" * 32}
    with tierkeep.Checkpointer(run, rank=0, **common) as first:
        first.restore(state)
        with tierkeep.Checkpointer(run, rank=1, **common) as second:
            second.restore(state)
            for step in (1, 2):
                generators.states = [[7, 4 * step], [7, 0]]
                first.step(step, state)
                generators.states = [[7, 0], [seed, draws * step]]
                second.step(step, state)
    assert (f"it differs from rank 0 in rng/{kind}." in caplog.text) == warns


def test_restore_before_the_first_use_of_cuda_outlasts_the_seed(run: Path) -> None:
    with simulated(2):
        torch.manual_seed(7)
        torch.rand(4, device="cuda:1")
        save(run, tierkeep.Rng())
        expected = torch.rand(4, device="cuda:1").tolist()
    with simulated(2) as cuda, tierkeep.Checkpointer(run) as ckpt:
        torch.manual_seed(1)
        assert not torch.cuda.is_initialized()
        ckpt.restore({"rng": tierkeep.Rng()})
        assert not cuda.contexts
        assert torch.rand(4, device="cuda:1").tolist() == expected


@pytest.mark.parametrize("way", ["loop", "Rng"])
@pytest.mark.parametrize(
    ("before", "now"), [((0,), (1,)), ((1,), (0,)), ((0, 1), (1, 0)), ((0,), (3,))], ids=str
)
def test_generators_follow_the_parameters_without_set_device(run, way, before, now):
    def train(path, gpus, steps):
        with simulated(max(gpus) + 1), tierkeep.Checkpointer(path) as ckpt:
            torch.manual_seed(7)
            model = torch.nn.Sequential(*(torch.nn.Linear(2, 2).to(f"cuda:{gpu}") for gpu in gpus))
            state = {"model": model} | ({"rng": tierkeep.Rng()} if way == "Rng" else {})
            for _ in ckpt.loop(state, steps):
                # Each stage of the model draws another amount.
                drawn = [
                    torch.rand(1, device=gpu).item()
                    for stage, gpu in enumerate(gpus, 1)
                    for _ in range(stage)
                ]
        return drawn

    train(run, before, 2)
    assert train(run, now, 3) == train(run.with_name("plain"), before, 3)
