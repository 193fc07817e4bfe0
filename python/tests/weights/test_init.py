"""A new run that begins with the weights of another one, or of a plain file."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import numpy
import pytest
import safetensors.torch
import torch
from processes import ended, start
from same import fingerprint, raw
from torch import nn

import tierkeep


def trained(seed: int, width: int = 5) -> dict[str, Any]:
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(width, 7), nn.BatchNorm1d(7), nn.Linear(7, 2).bfloat16())
    optimizer = torch.optim.AdamW(model.parameters(), lr=seed / 1000)
    for p in model.parameters():
        p.grad = torch.randn_like(p)
    optimizer.step()
    return {
        "model": model,
        "optim": optimizer,
        "ema": [torch.randn(4), {"deep": numpy.arange(3.0) + seed}],
        "epoch": seed,
    }


def save(run: Path, state: Any, step: int = 30, **options: Any) -> None:
    with tierkeep.Checkpointer(run, **options) as ckpt:
        ckpt.restore(state)
        ckpt.save(step, state)


def begin(run: Path, state: Any, source: Path, how: Any = None, **options: Any) -> str:
    """Begins `run` from `source`; what was told."""
    caught = []
    with tierkeep.Checkpointer(run, init_from=source, **options) as ckpt:
        ckpt.on_event(caught.append)
        assert ckpt.restore(state, **(how or {})) is None
    (text,) = [event.text for event in caught if event.kind == "initialised"]
    return text


def files(root: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in sorted(root.rglob("*")) if path.is_file()}


@pytest.fixture
def source(run: Path) -> Path:
    path = run.with_name("base")
    save(path, trained(1))
    return path


@pytest.mark.parametrize("tier", ["ram", "disk"])
def test_initializing_from_another_run_loads_only_the_weights(
    run: Path, ram: Path, source: Path, tier: str
) -> None:
    base, state = trained(1), trained(2)
    fresh = fingerprint([state["optim"], state["epoch"]])
    places = [p.data_ptr() for p in state["model"].parameters()]
    if tier == "disk":
        shutil.rmtree(ram)
        ram.mkdir()
    before = files(source)
    text = begin(run, state, source)
    assert text == f"11 of the state's 11 tensors were taken from {source}, step 30 of attempt 1"
    assert fingerprint([state["model"], state["ema"]]) == fingerprint([base["model"], base["ema"]])
    assert fingerprint([state["optim"], state["epoch"]]) == fresh
    assert [p.data_ptr() for p in state["model"].parameters()] == places
    assert files(source) == before, "the source was written to"
    record = json.loads((run / "attempts/00000001.json").read_bytes())
    assert record["parent"] is None


def test_initial_weights_are_ignored_once_the_run_has_a_checkpoint(run: Path, source: Path) -> None:
    state = trained(2)
    with tierkeep.Checkpointer(run, init_from=source) as ckpt:
        assert ckpt.restore(state) is None
        state["ema"][0].fill_(7)
        ckpt.save(1, state)
    shutil.rmtree(source)
    again = trained(3)
    with tierkeep.Checkpointer(run, init_from=source) as ckpt:
        found = ckpt.restore(again, apply_changes=False)  # The seed also sets its rate.
        assert found is not None
        assert found.step == 1
        assert fingerprint(again) == fingerprint(state)
    # Begun anew on purpose, it is.
    with (
        tierkeep.Checkpointer(run, init_from=source, fresh=True) as ckpt,
        pytest.raises(tierkeep.CheckpointNotFoundError, match="base") as caught,
    ):
        ckpt.restore(again)
    assert caught.value.__notes__ == [f"(init_from={str(source)!r})"]


def test_loading_initial_weights_keeps_values_that_the_source_lacks(
    run: Path, source: Path
) -> None:
    state = trained(2)
    state["head"] = nn.Linear(2, 9)
    state["ema"].append(torch.ones(2))
    state["other"] = torch.ones(1)
    before = fingerprint([state["head"], state["ema"][2], state["other"]])
    order = list(state)
    assert begin(run, state, source).startswith("11 of the state's 15 tensors")
    assert list(state) == order
    assert len(state["ema"]) == 3
    assert fingerprint([state["head"], state["ema"][2], state["other"]]) == before
    assert fingerprint(state["model"]) == fingerprint(trained(1)["model"])


def test_smaller_state_loads_only_its_subset_of_the_initial_weights(
    run: Path, source: Path
) -> None:
    state = {"ema": [torch.zeros(4)], "model": nn.Sequential(nn.Linear(5, 7))}
    assert begin(run, state, source).startswith("3 of the state's 3 tensors")
    assert len(state["ema"]) == 1
    assert fingerprint(state["ema"]) == fingerprint(trained(1)["ema"][:1])


def test_mismatched_initial_weights_raise_and_change_nothing(run: Path, source: Path) -> None:
    state = trained(2, width=6)
    state["ema"][0] = torch.zeros(4, dtype=torch.float64)
    before = fingerprint(state)
    with pytest.raises(tierkeep.MismatchError) as caught:
        begin(run, state, source)
    assert caught.value.differences == [
        "model/0.weight: saved as F32 [7, 5], in the state F32 [7, 6]",
        "ema/0: saved as F32 [4], in the state F64 [4]",
    ]
    assert fingerprint(state) == before
    with pytest.raises(
        tierkeep.MismatchError, match="no tensor of the source has the name"
    ) as caught:
        begin(run, {"net": nn.Linear(2, 2)}, source)
    assert "the source has ema/0, ema/1/deep, model/0.bias and 26 more" in str(caught.value)
    assert "the state has net/bias, net/weight (restore(state, rename=" in str(caught.value)


def test_new_model_head_keeps_its_initial_values_and_resumes_as_trained(
    run: Path, source: Path, caplog: pytest.LogCaptureFixture
) -> None:
    before = None
    for first in (True, False):
        state = trained(2, width=6)
        fresh = fingerprint([state["model"][0].weight])
        with tierkeep.Checkpointer(run, init_from=source) as ckpt:
            found = ckpt.restore(state, strict=False)
            if first:
                assert "other shapes of model/0.weight" in caplog.text
                assert fingerprint([state["model"][0].weight]) == fresh
                assert torch.equal(state["model"][0].bias, trained(1)["model"][0].bias)
            else:
                assert fingerprint([state["model"][0].weight]) == before
            with torch.no_grad():
                state["model"][0].weight += 1
            before = fingerprint([state["model"][0].weight])
            ckpt.save(found.step + 1 if found else 1, state)


def test_include_filter_meant_for_initial_weights_warns_when_the_job_resumes(
    run: Path, source: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        state = trained(2)
        with tierkeep.Checkpointer(run, init_from=source) as ckpt:
            found = ckpt.restore(state, include=["model/*"])
            assert ("leave out include from now on" in caplog.text) == (found is not None)
            ckpt.save(1 if found is None else found.step + 1, state)


def test_include_filter_selects_which_state_is_initialized_from_another_run(
    run: Path, source: Path
) -> None:
    base, state = trained(1), trained(2)
    old = fingerprint(state)
    begin(run, state, source, {"include": ["model/0.*", "ema/1"]})
    new = fingerprint(state)
    assert new["ema"][0] == old["ema"][0]
    assert new["ema"][1] == fingerprint(base["ema"])[1]
    assert new["model"][1]["0.weight"] == fingerprint(base["model"])[1]["0.weight"]
    assert new["model"][1]["2.weight"] == old["model"][1]["2.weight"]
    assert (new["optim"], new["epoch"]) == (old["optim"], old["epoch"])
    begin(run, state, source, {"include": ["model", "optim", "epoch"]})
    assert fingerprint(state["optim"]) == fingerprint(base["optim"])
    assert state["epoch"] == 1
    with pytest.raises(tierkeep.InvalidError, match="nothing in the checkpoint matches nowhere"):
        begin(run, state, source, {"include": ["nowhere"]})


@pytest.mark.parametrize("mapped", [True, False])
def test_initial_weights_can_be_renamed_while_loading(
    run: Path, source: Path, mapped: bool
) -> None:
    state = {"net": trained(2)["model"]}
    how: Any = {"model": "net"} if mapped else lambda path: path.replace("model", "net")
    assert begin(run, state, source, {"rename": how}).startswith("9 of the state's 9")
    assert fingerprint(state["net"]) == fingerprint(trained(1)["model"])
    if mapped:
        begin(run, state, source, {"rename": how, "include": ["net"]})
    with pytest.raises(tierkeep.InvalidError, match="rename: the source has no odd"):
        begin(run, state, source, {"rename": {"odd": "even"}})


class Hooked(nn.Module):
    """Loads in a way of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(5, 7)
        self.loaded: list[str] = []

    def load_state_dict(self, tree: Any, *arguments: Any, **options: Any) -> Any:
        self.loaded += list(tree)
        return super().load_state_dict(tree, *arguments, **options)


def test_initial_weights_are_loaded_through_the_custom_loader_of_a_module(
    run: Path, source: Path
) -> None:
    module = Hooked()
    rename = {"model/0.weight": "model/inner.weight", "model/1.bias": "model/odd"}
    begin(run, {"model": module}, source, {"rename": rename, "strict": False})
    assert set(module.loaded) == {"inner.weight"}
    assert raw(module.inner.weight) == raw(trained(1)["model"][0].weight)


def test_initial_weights_load_into_tied_and_strided_tensors(run: Path) -> None:
    source = run.with_name("base")
    tensor = torch.arange(12.0).view(3, 4)
    save(source, {"a": tensor, "b": tensor, "c": torch.ones(2)})
    live = {"a": torch.zeros(3, 4), "b": torch.zeros(4, 3).t(), "c": torch.zeros(1).expand(1)}
    del live["c"]
    begin(run, live, source)
    assert torch.equal(live["a"], tensor)
    assert torch.equal(live["b"], tensor)


# -- plain files -----------------------------------------------------------------------------


def everything() -> dict[str, torch.Tensor]:
    torch.manual_seed(5)
    return {
        "w": torch.randn(3, 4),
        "half": torch.randn(5).bfloat16(),
        "eight": torch.randn(6).to(torch.float8_e4m3fn),
        "flags": torch.tensor([True, False]),
        "one": torch.tensor(7),
        "none": torch.zeros(0, 3),
    }


def test_init_from_a_safetensors_file_fills_matching_tensors(run: Path, tmp_path: Path) -> None:
    file = tmp_path / "weights.safetensors"
    made = everything()
    safetensors.torch.save_file({f"net/{name}": t for name, t in made.items()}, file)
    net = {name: torch.zeros_like(t) for name, t in made.items()}
    net["w"] = torch.zeros(4, 3).t()
    state = {"net": net, "rest": torch.ones(1), "array": numpy.ones(2)}
    text = begin(run, state, file)
    assert text == f"6 of the state's 8 tensors were taken from {file}"
    assert {name: raw(t) for name, t in net.items()} == {name: raw(t) for name, t in made.items()}
    assert state["rest"].item() == 1
    include = {"include": ["net/w"]}
    assert begin(run, state, file, include).startswith("1 of the state's 8")


def test_state_dict_file_of_a_module_needs_no_prefix(run: Path, tmp_path: Path) -> None:
    file = tmp_path / "model.safetensors"
    base, state = trained(1)["model"], trained(2)
    safetensors.torch.save_file(base.state_dict(), file)
    assert begin(run, state, file).startswith("9 of the state's 11 tensors")
    assert fingerprint(state["model"]) == fingerprint(base)
    # With two modules it cannot be told which one is meant; a name says it.
    both = {"one": trained(3)["model"], "two": trained(2)["model"]}
    with pytest.raises(tierkeep.MismatchError, match="maps the names"):
        begin(run, both, file)
    begin(run, both, file, {"rename": lambda name: f"two/{name}"})
    assert fingerprint(both["two"]) == fingerprint(base)
    # The module is the state.
    alone = trained(2)["model"]
    begin(run, alone, file)
    assert fingerprint(alone) == fingerprint(base)


def test_init_from_loads_all_files_of_a_model_folder(run: Path, tmp_path: Path) -> None:
    base, state = trained(1)["model"], trained(2)
    tensors = list(base.state_dict().items())
    halves = {"one.safetensors": dict(tensors[:3]), "two.safetensors": dict(tensors[3:])}
    for name, half in halves.items():
        safetensors.torch.save_file(half, tmp_path / name)
    index = {name: file for file, half in halves.items() for name in half}
    text = json.dumps({"metadata": {}, "weight_map": index})
    (tmp_path / "model.safetensors.index.json").write_text(text)
    assert begin(run, state, tmp_path).startswith("9 of the state's 11 tensors")
    assert fingerprint(state["model"]) == fingerprint(base)


@pytest.mark.sample(1)
@pytest.mark.parametrize("form", ["plain", "below a key", "compiled", "distributed"])
def test_init_from_reads_torch_save_files(run: Path, tmp_path: Path, form: str) -> None:
    base, state = trained(1)["model"], trained(2)
    tensors = base.state_dict()
    saved = {
        "plain": lambda: tensors,
        "below a key": lambda: {"state_dict": tensors, "epoch": 3, "other": {"x": torch.ones(1)}},
        "compiled": lambda: torch.compile(base).state_dict(),
        "distributed": lambda: {f"module.{name}": tensor for name, tensor in tensors.items()},
    }[form]()
    torch.save(saved, tmp_path / "model.pt")
    text = begin(run, state, tmp_path / "model.pt")
    assert text.startswith("9 of the state's 11 tensors")
    assert fingerprint(state["model"]) == fingerprint(base)


def test_init_from_runs_no_code_from_a_torch_file(run: Path, tmp_path: Path) -> None:
    torch.save({"model": trained(1)["model"]}, tmp_path / "model.pt")
    with pytest.raises(tierkeep.InvalidError, match="save its state_dict alone"):
        begin(run, trained(2), tmp_path / "model.pt")
    (tmp_path / "model.pt").write_bytes(b"not of torch")
    with pytest.raises(tierkeep.TierkeepError, match=r"model\.pt"):
        begin(run, trained(2), tmp_path / "model.pt")


def test_init_from_reads_a_single_tierkeep_shard_file(run: Path, source: Path) -> None:
    (file,) = source.rglob("rank-*.safetensors")
    state = trained(2)
    assert begin(run, state, file).startswith("11 of the state's 11 tensors")
    assert fingerprint(state["model"]) == fingerprint(trained(1)["model"])


@pytest.mark.parametrize(
    "damage", ["empty", "text", "long header", "cut off", "shape", "offsets", "no object", "nested"]
)
def test_a_file_that_is_damaged_is_refused_and_changes_nothing(
    run: Path, tmp_path: Path, damage: str
) -> None:
    file = tmp_path / "weights.safetensors"
    safetensors.torch.save_file({"a": torch.ones(8), "b": torch.ones(8)}, file)
    original = file.read_bytes()
    length = int.from_bytes(original[:8], "little")
    header = json.loads(original[8 : 8 + length])

    def with_header(text: str) -> bytes:
        return len(text).to_bytes(8, "little") + text.encode() + original[8 + length :]

    file.write_bytes(
        {
            "empty": lambda: b"",
            "text": lambda: b"not a safetensors file at all",
            "long header": lambda: (2**63).to_bytes(8, "little") + original[8:],
            "cut off": lambda: original[:-3],
            # It says more than there is.
            "shape": lambda: with_header(
                json.dumps(header | {"b": header["b"] | {"data_offsets": [0, 4]}})
            ),
            "offsets": lambda: with_header(
                json.dumps(header | {"b": header["b"] | {"data_offsets": [60, 32]}})
            ),
            "no object": lambda: with_header("[1, 2]"),
            "nested": lambda: with_header("[" * 100_000),
        }[damage]()
    )
    state = {"a": torch.zeros(8), "b": torch.zeros(8)}
    with pytest.raises(tierkeep.CorruptError, match=r"weights\.safetensors"):
        begin(run, state, file)
    assert not state["a"].any()
    assert not state["b"].any()


def test_missing_source_of_initial_weights_is_named_in_the_error(run: Path, tmp_path: Path) -> None:
    for name in ("nothing", "nothing.safetensors"):
        with pytest.raises(tierkeep.CheckpointNotFoundError, match="nothing"):
            begin(run, trained(1), tmp_path / name)


def test_save_is_refused_until_the_initial_weights_have_been_loaded(
    run: Path, source: Path
) -> None:
    with tierkeep.Checkpointer(run, init_from=source) as ckpt:
        with pytest.raises(tierkeep.InvalidError, match="before the first save"):
            ckpt.save(1, trained(2))
        assert ckpt.restore(trained(2)) is None
        ckpt.save(1, trained(2))


# -- several ranks ---------------------------------------------------------------------------


def job(run: Path, states: list[Any], **options: Any) -> list[tierkeep.Checkpointer]:
    world = len(states)
    made = [tierkeep.Checkpointer(run, rank=r, world_size=world, **options) for r in range(world)]
    for ckpt, state in zip(made, states, strict=True):
        assert ckpt.restore(state) is None
    return made


def close(made: list[tierkeep.Checkpointer]) -> None:
    for ckpt in made:
        ckpt.close(60)


def save_by(run: Path, states: list[Any], step: int = 30, **options: Any) -> None:
    made = job(run, states, **options)
    for ckpt, state in zip(made, states, strict=True):
        ckpt.save(step, state)
    close(made)


def test_each_rank_loads_its_own_shard_if_the_world_size_matches(run: Path) -> None:
    source = run.with_name("base")
    save_by(source, [{"x": torch.tensor(float(rank))} for rank in range(3)])
    states = [{"x": torch.tensor(-1.0)} for _ in range(3)]
    close(job(run, states, init_from=source))
    assert [s["x"].item() for s in states] == [0, 1, 2]


def test_different_world_size_loads_unsharded_replicated_tensors(run: Path) -> None:
    source = run.with_name("base")

    def shard(rank: int) -> dict[str, Any]:
        nan = torch.tensor([float("nan"), -0.0])
        tied = torch.full((2,), 5.0)
        return {
            "all": {"n": nan, "a": tied, "b": tied},
            f"layer{rank}": torch.tensor([float(rank)]),
        }

    save_by(source, [shard(0), shard(1)])

    def live() -> dict[str, Any]:
        same = {"n": torch.zeros(2), "a": torch.zeros(2), "b": torch.zeros(2)}
        return {"all": same, "layer0": torch.zeros(1), "layer1": torch.zeros(1)}

    for world in (1, 3):
        states = [live() for _ in range(world)]
        close(job(run.with_name(f"of{world}"), states, init_from=source))
        for state in states:
            assert fingerprint(state) == fingerprint(shard(0) | shard(1))


def test_tensors_that_differ_between_ranks_are_refused_by_name(run: Path) -> None:
    source = run.with_name("base")
    save_by(source, [{"x": torch.tensor(float(rank)), "y": torch.ones(1)} for rank in range(2)])
    live = {"x": torch.tensor(-1.0), "y": torch.zeros(1)}
    with pytest.raises(tierkeep.MismatchError) as caught:
        begin(run, live, source)
    assert caught.value.differences == ["x: rank 0 and rank 1 saved different values"]
    assert (live["x"].item(), live["y"].item()) == (-1, 0)
    begin(run, live, source, {"include": ["y"]})
    assert (live["x"].item(), live["y"].item()) == (-1, 1)


def test_ranks_that_do_not_save_begin_with_the_same_weights(run: Path, source: Path) -> None:
    states = [trained(seed) for seed in (2, 3, 4)]
    made = job(run, states, ranks=[0], init_from=source)
    for state in states:
        assert fingerprint(state["model"]) == fingerprint(trained(1)["model"])
    for ckpt, state in zip(made, states, strict=True):
        ckpt.save(1, state)
    close(made)


def test_all_ranks_initialize_from_the_step_that_rank_0_chose(run: Path) -> None:
    source = run.with_name("base")
    state = {"x": torch.ones(3)}
    with tierkeep.Checkpointer(source) as other:
        other.restore(state)
        other.save(1, state).wait("disk", 30)
        made = [
            tierkeep.Checkpointer(run, rank=rank, world_size=2, init_from=source)
            for rank in range(2)
        ]
        taken = []
        for ckpt in made:
            live = {"x": torch.zeros(3)}
            assert ckpt.restore(live) is None
            taken.append(live["x"][0].item())
            # That run goes on.
            state["x"] += 1
            other.save(len(taken) + 1, state).wait("disk", 30)
        assert taken == [1, 1]
    close(made)


KILLED = """
    import json, os, signal, sys
    import torch
    import torch.distributed as dist
    import tierkeep

    run, source, stop = sys.argv[1], sys.argv[2], int(sys.argv[3])
    dist.init_process_group("gloo")
    state = {"x": torch.zeros(1000), "rank": torch.zeros(1)}
    ckpt = tierkeep.Checkpointer(run, init_from=source, ranks=[0])
    found = ckpt.restore(state)
    begin = found.step if found else 0
    print(json.dumps({"begin": begin, "x": state["x"][0].item()}), flush=True)
    if stop:
        state["x"] += 1
        dist.barrier()
        ckpt.save(begin + 1, state).wait("ram", 60)
        dist.barrier()
        os.kill(os.getpid(), signal.SIGKILL)
    ckpt.close()
"""


@pytest.mark.slow
def test_killed_job_resumes_from_its_own_checkpoint_instead_of_the_source(run: Path) -> None:
    source = run.with_name("base")
    save(source, {"x": torch.full((1000,), 40.0)})
    for stop, expected in ((1, {"begin": 0, "x": 40.0}), (0, {"begin": 1, "x": 41.0})):
        results = [ended(rank) for rank in start(2, KILLED, run, source, stop)]
        assert all(out for _, out, _ in results), results
        assert [json.loads(out) for _, out, _ in results] == [expected] * 2, results
