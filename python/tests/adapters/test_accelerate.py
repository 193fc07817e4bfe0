"""Accelerate: what an `Accelerator` has prepared is saved, and comes back."""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState, GradientState, PartialState
from accelerate.utils import DataLoaderConfiguration, DistributedType, ProjectConfiguration
from processes import ended, start
from same import fingerprint, same
from torch import nn

import tierkeep
from tierkeep._job.job import Job
from tierkeep._restore._request import Request
from tierkeep.accelerate import Keeper
from tierkeep.accelerate._common import RankState
from tierkeep.accelerate._keeper import _Count
from tierkeep.accelerate._passes import FollowedPlace, Place

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")

ROWS, BATCH, ACCUMULATE, EPOCHS = 40, 4, 2, 3
#: Of the optimizer, in an epoch.
STEPS = ROWS // BATCH // ACCUMULATE


@pytest.fixture(autouse=True)
def alone() -> Iterator[None]:
    yield
    AcceleratorState._reset_state()
    PartialState._reset_state()
    GradientState._reset_state()


class Average:
    """Something of the script's own, which it registers."""

    def __init__(self) -> None:
        self.loss = torch.zeros(())

    def state_dict(self) -> dict[str, Any]:
        return {"loss": self.loss}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.loss = state["loss"]


def accelerator(**data: Any) -> Accelerator:
    options = {"use_stateful_dataloader": True, "use_seedable_sampler": True, **data}
    return Accelerator(
        cpu=True,
        gradient_accumulation_steps=ACCUMULATE,
        dataloader_config=DataLoaderConfiguration(**options),
    )


def rows() -> torch.utils.data.TensorDataset:
    numbers = torch.randn(ROWS, 6, generator=torch.Generator().manual_seed(3))
    return torch.utils.data.TensorDataset(numbers)


def train(run: Path, seed: int, stop: int, **loading: Any) -> tuple[int, dict[int, float], Any]:
    """A training that leaves after step `stop`, if it gets there: where it began, its losses, and
    a fingerprint of all that it has at the end.
    """
    alone_again = accelerator()
    torch.manual_seed(seed)
    net = nn.Sequential(nn.Linear(6, 6), nn.Dropout(0.2), nn.BatchNorm1d(6), nn.Linear(6, 6))
    optimizer = torch.optim.AdamW(net.parameters(), lr=1e-2)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS * EPOCHS)
    loader = torch.utils.data.DataLoader(rows(), batch_size=BATCH, shuffle=True, **loading)
    net, optimizer, scheduler, loader = alone_again.prepare(net, optimizer, scheduler, loader)
    average, losses = Average(), {}
    alone_again.register_for_checkpointing(average)
    with Keeper(alone_again, run) as keeper:
        found = keeper.restore()
        begin = step = found.step if found else 0
        while step < STEPS * EPOCHS:
            for (batch,) in loader:
                with alone_again.accumulate(net):
                    loss = net(batch).square().mean()
                    alone_again.backward(loss)
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
                if not alone_again.sync_gradients:
                    continue
                step += 1
                average.loss = average.loss * 0.9 + loss.detach()
                losses[step] = float(loss.item())
                keeper.step(step)
                if step == stop:
                    return begin, losses, None
    state = {"net": net, "optimizer": optimizer, "scheduler": scheduler, "average": average}
    return begin, losses, fingerprint({**state, "rng": tierkeep.Rng()})


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("stop", [2, STEPS, STEPS + 3], ids=["first", "end of", "second"])
@pytest.mark.parametrize(
    "loading", [{}, {"num_workers": 1}, {"num_workers": 2, "persistent_workers": True}], ids=len
)
def test_run_resumes_mid_epoch_bit_for_bit(
    run: Path, tmp_path: Path, stop: int, loading: Any
) -> None:
    _, losses, baseline = train(tmp_path / "whole", 0, 0, **loading)
    assert train(run, 0, stop, **loading)[0] == 0
    # What another seed draws, weights and the order of the rows too, gives way to what was saved.
    begin, after, again = train(run, 1, 0, **loading)
    assert begin == stop
    assert after == {step: loss for step, loss in losses.items() if step > stop}
    assert again == baseline
    assert len(set(losses.values())) == STEPS * EPOCHS


def averaged(run: Path, steps: int) -> nn.Linear:
    """As the training scripts of diffusers do: an average of the weights goes by the hooks."""
    acc = accelerator()
    torch.manual_seed(0)
    net = nn.Linear(6, 2)
    average = nn.Linear(6, 2).requires_grad_(False)
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.1)
    net, optimizer = acc.prepare(net, optimizer)

    def save(models: list[Any], weights: list[Any], folder: str) -> None:
        assert models == [net] and set(weights.pop()) == {"weight", "bias"}
        (Path(folder) / "deep").mkdir()
        torch.save(average.state_dict(), Path(folder) / "deep" / "average.pt")
        (Path(folder) / "empty").touch()

    def load(models: list[Any], folder: str) -> None:
        assert models.pop() is net and (Path(folder) / "empty").exists()
        average.load_state_dict(torch.load(Path(folder) / "deep" / "average.pt"))
        torch.rand(3)  # Scripts make a model to load into.

    acc.register_save_state_pre_hook(save)
    acc.register_load_state_pre_hook(load)
    with Keeper(acc, run) as keeper:
        found = keeper.restore()
        for step in range(found.step if found else 0, steps):
            acc.backward(net(torch.randn(4, 6)).square().mean())
            optimizer.step()
            optimizer.zero_grad()
            for mine, theirs in zip(average.parameters(), net.parameters(), strict=True):
                mine.lerp_(theirs, 0.1)
            keeper.save(step + 1)
    return average


def test_state_saved_by_hooks_is_restored(
    run: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    baseline = averaged(tmp_path / "whole", 6)
    assert "register_for_checkpointing" not in caplog.text
    monkeypatch.setattr("tierkeep.accelerate._hooks._SMALL_BYTES", 0)
    with caplog.at_level(logging.INFO, "tierkeep"):
        averaged(run, 3)
    assert "register_for_checkpointing: tierkeep copies it without files" in caplog.text
    assert same(averaged(run, 6).state_dict(), baseline.state_dict())


def test_checkpoint_without_hook_files_is_restored(
    run: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with monkeypatch.context() as released:  # tierkeep 0.1.0 called no hooks.
        released.setattr(_Count, "state_dict", lambda self: {"step": self._accelerator.step})
        averaged(run, 2)
    averaged(run, 3)
    assert "no files of register_save_state_pre_hook" in caplog.text


def test_accelerate_accepts_the_automatic_schedule(run: Path) -> None:
    prepared = accelerator()
    prepared.prepare(nn.Linear(6, 2))
    with Keeper(prepared, run, every="auto", keep_every=70) as keeper:
        keeper.restore()
        saved = [step for step in range(1, 71) if keeper.step(step)]
    assert (saved[0], saved[-1]) == (1, 70) and len(saved) < 70


def test_accelerate_saves_after_jumping_past_the_save_interval_and_on_sigterm(run: Path) -> None:
    prepared = accelerator()
    net = prepared.prepare(nn.Linear(6, 2))
    with Keeper(prepared, run, every=10) as keeper:
        keeper.restore()
        assert not keeper.stop_requested()
        for step in (4, 8, 12, 16):
            save = keeper.step(step)
            assert (save is None) == (step != 12)
            if save is not None:
                save.wait("disk", 60)
        os.kill(os.getpid(), signal.SIGTERM)
        assert keeper.step(17) and keeper.stop_requested()
    for step in (12, 17):
        weights = tierkeep.load(run, step)["model"]["weight"]
        assert torch.equal(weights, net.weight), step


def test_only_steps_that_are_due_are_saved(run: Path) -> None:
    prepared = accelerator()
    net, loader = prepared.prepare(
        nn.Linear(6, 2), torch.utils.data.DataLoader(rows(), batch_size=BATCH, shuffle=True)
    )
    with Keeper(prepared, run, every=2) as keeper:
        keeper.restore()
        assert keeper.step(1) is None
        batches = iter(loader)
        next(batches)
        next(batches)
        prepared.step = 3
        saved = keeper.step(2, metrics={"loss": 0.5}, tags=["good"])
        assert saved is not None
        assert keeper.ckpt.latest_step() == 2
        prepared.step = 0
        with torch.no_grad():
            net.weight.zero_()
        found = keeper.restore(step=2)
        assert found is not None
        assert (found.meta["metrics"], found.meta["tags"]) == ({"loss": 0.5}, ("good",))
        assert net.weight.abs().sum() > 0
        assert prepared.step == 3
    # Saved again before a batch was taken, the place is the same.
    prepared = accelerator()
    loader = torch.utils.data.DataLoader(rows(), batch_size=BATCH, shuffle=True)
    prepared.prepare(nn.Linear(6, 2), loader)
    with Keeper(prepared, run) as keeper:
        keeper.restore()
        keeper.save(3)
        places = [tierkeep.load(run, step, include=["dataloader"]) for step in (2, 3)]
        assert places[0]["dataloader"]["place"]["_num_yielded"] == 2
        assert same(*places)


def test_several_models_and_optimizers_use_accelerate_file_names(run: Path) -> None:
    prepared = accelerator()
    loose = nn.Parameter(torch.ones(2))
    one, two = prepared.prepare(nn.Linear(2, 2), nn.Linear(2, 1))
    both = torch.optim.AdamW([*two.parameters(), *one.parameters()])
    apart = torch.optim.SGD([loose], momentum=0.9)
    both, apart = prepared.prepare(both, apart)
    for param in (*one.parameters(), *two.parameters(), loose):
        param.grad = torch.ones_like(param)
    both.step()
    apart.step()
    with Keeper(prepared, run) as keeper:
        keeper.restore()
        keeper.save(1)
    loaded = tierkeep.load(run)
    assert torch.equal(*loaded.pop("optimizer_params"), loose)
    assert list(loaded) == ["model", "model_1", "optimizer", "optimizer_1", "accelerator", "rng"]
    names = ["model_1.weight", "model_1.bias", "model.weight", "model.bias"]
    assert list(loaded["optimizer"]["state"]) == names
    assert torch.equal(loaded["optimizer_1"]["state"][0]["momentum_buffer"], torch.ones(2))
    # A model that comes later is saved, too.
    with Keeper(prepared, run) as keeper:
        keeper.restore()
        prepared.prepare(nn.Linear(1, 1))
        keeper.save(2)
    assert "model_2" in tierkeep.load(run)


def test_a_new_run_begins_with_the_weights_of_another(run: Path, tmp_path: Path) -> None:
    for where, begin, options in (
        (run, None, {}),
        (tmp_path / "tuned", None, {"init_from": run}),
        (tmp_path / "tuned", 1, {"init_from": run}),
    ):
        prepared = accelerator()
        net = prepared.prepare(nn.Linear(2, 2))
        with Keeper(prepared, where, **options) as keeper:
            found = keeper.restore()
            assert (found and found.step) == begin
            if where == run:
                torch.nn.init.constant_(net.weight, 5)
            assert (net.weight == 5).all()
            keeper.save(begin + 1 if begin else 1)


def read_rows(run: Path, stop: int, *, skips: bool = False, **loading: Any) -> list[Any]:
    """The rows and random numbers of each step, with a validation after every third one."""
    seeded = loading.pop("seeded", False)
    acc = accelerator(use_stateful_dataloader=False, use_seedable_sampler=seeded)
    torch.manual_seed(0)
    if loading.pop("has_generator", False):
        loading["generator"] = torch.Generator().manual_seed(5)
    data = list(range(20))
    loader = torch.utils.data.DataLoader(data, batch_size=BATCH, shuffle=True, **loading)
    net, loader, valid = acc.prepare(nn.Linear(2, 2), loader, torch.utils.data.DataLoader(data))
    seen = []
    with Keeper(acc, run) as keeper:
        found = keeper.restore()
        step = found.step if found else 0
        while step < stop:
            loader.set_epoch(step // 5)
            for batch in acc.skip_first_batches(loader, step % 5) if skips and step % 5 else loader:
                step += 1
                nn.init.constant_(net.weight, step)
                seen.append((batch.tolist(), torch.rand(1).item()))
                if step % 3 == 0:
                    seen.append(next(iter(valid)).item())
                keeper.step(step)
                if step == stop:
                    break
    return seen


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"seeded": True},
        {"skips": True},
        {"has_generator": True},
        {"has_generator": True, "skips": True},
        {"num_workers": 1, "persistent_workers": True},
    ],
    ids=" ".join,
)
def test_default_loader_resumes_at_its_batch_without_a_warning(
    run: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, options: Any
) -> None:
    expected = read_rows(tmp_path / "whole", 17, **options)
    resumed = [row for stop in (2, 5, 7, 9, 17) for row in read_rows(run, stop, **options)]
    assert resumed == expected
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self) -> Any:
        return iter(range(20))


@pytest.mark.parametrize("skips", [False, True])
@pytest.mark.parametrize("data", [range(20), Stream()], ids=["rows", "stream"])
def test_loader_that_each_evaluation_prepares_keeps_its_own_rows(run, caplog, data, skips):
    trained = []
    for stop in (3, 5, 8):
        acc = accelerator(use_stateful_dataloader=False, use_seedable_sampler=False)
        _, loader = acc.prepare(nn.Linear(1, 1), torch.utils.data.DataLoader(data, 2))
        with Keeper(acc, run) as keeper:
            found = keeper.restore()
            done = found.step if found else 0
            for count in (0, 1):
                valid = acc.prepare(torch.utils.data.DataLoader(data, 4))
                rest = acc.skip_first_batches(valid, count) if count else valid
                assert torch.cat(list(rest)).tolist() == list(range(4 * count, 20))
            batches = iter(acc.skip_first_batches(loader, done) if skips else loader)
            trained += torch.cat(list(itertools.islice(batches, stop - done))).tolist()
            keeper.save(stop)
    assert trained == list(range(16))
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


def test_training_loader_that_is_prepared_after_the_restore_is_reported(run, caplog):
    for step in (1, 2):
        assert "is not prepared now" not in caplog.text
        acc = accelerator()
        acc.prepare(nn.Linear(1, 1))
        with Keeper(acc, run) as keeper:
            keeper.restore()
            loader = acc.prepare(torch.utils.data.DataLoader(rows(), BATCH))
            keeper.step(step)
            batches = iter(loader)
            next(batches)
            keeper.save(step)
    assert "dataloader was saved within an epoch, but is not prepared now" in caplog.text


def test_default_loader_that_was_saved_without_a_position_is_reported_once(
    run, caplog, monkeypatch
):
    with monkeypatch.context() as patch:  # As in the checkpoints of release 0.3.0.
        patch.setattr(FollowedPlace, "state_dict", Place.state_dict)
        read_rows(run, 2)
    read_rows(run, 4)
    read_rows(run, 6)
    assert caplog.text.count("has saved dataloader without its position") == 1


def test_only_a_loader_that_resumes_with_other_rows_is_reported(
    run: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for step in (1, 2):
        assert "dataloader" not in caplog.text
        prepared = accelerator(use_seedable_sampler=False)
        loaders = [torch.utils.data.DataLoader(rows(), BATCH, shuffle=True) for _ in range(2)]
        *_, loader = prepared.prepare(nn.Linear(2, 2), *loaders)
        with Keeper(prepared, run) as keeper:
            keeper.restore()
            batches = iter(loader)
            next(batches)
            keeper.save(step)
    [warning] = [text for text in caplog.messages if "dataloader" in text]
    assert warning.startswith("dataloader_1 has no exact position: it is shuffled without a seed")


def test_advice_for_a_folder_of_save_state_works(run: Path, tmp_path: Path) -> None:
    def job(stop: int, keeps: bool = True, **options: Any) -> list[float]:
        acc, losses, old = accelerator(), [], tmp_path / "old"
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(6, 6), nn.Dropout())
        loader = torch.utils.data.DataLoader(rows(), BATCH, shuffle=True)
        net, optimizer, loader = acc.prepare(net, torch.optim.AdamW(net.parameters()), loader)
        with Keeper(acc, run, **options) if keeps else contextlib.nullcontext() as keeper:
            found = keeper.restore() if keeper else None
            step = found.step if found else 0
            if found is None and old.exists():
                acc.load_state(old)
                step = 3
            for (batch,) in itertools.islice(loader, stop - step):
                acc.backward(loss := net(batch).square().mean())
                optimizer.step()
                optimizer.zero_grad()
                losses.append(loss.item())
            if keeper:
                keeper.save(stop)
            elif not old.exists():
                acc.save_state(old)
        return losses

    job(3, keeps=False)
    with pytest.raises(tierkeep.InvalidError, match=r"load_state\(path\) if keeper.restore"):
        job(6, resume_from=tmp_path / "old")
    assert job(6) + job(9) == job(9, keeps=False)


def unreachable(rank: int, *_: Any) -> None:
    """`choose_for` on a node with its own directory, which has no shards of other ranks."""
    raise tierkeep.CorruptError(f"no tier has a good copy of rank {rank}")


@pytest.mark.parametrize("world", [1, 2], ids=["of one rank", "of two"])
def test_state_saved_by_rank_0_is_fetched_from_its_node(run: Path, world: int) -> None:
    def opened(start: str, world: int) -> list[Any]:
        options: Any = {"world_size": world, "attempt_id": start * 32, "agent": False}
        return [tierkeep.Checkpointer(run, rank=rank, **options) for rank in range(world)]

    job = opened("a", world)
    for ckpt in job:
        held = RankState(
            ckpt, Job(ckpt), {"model": nn.Linear(2, 2)}, {"own": torch.full((2,), ckpt.rank)}
        )
        assert held.fill(held.job.find(), Request()) is None
        torch.nn.init.constant_(held.big["model"].weight, 5)
        ckpt.save(1, held.saved)
    for ckpt in job:
        ckpt.close()
    job = opened("b", 2)
    for ckpt in job:
        held = RankState(ckpt, Job(ckpt), {"model": nn.Linear(2, 2)}, {"own": torch.full((2,), 9)})
        if ckpt.rank == 1:
            held.job.reader = lambda _: SimpleNamespace(choose_for=unreachable)
        found = held.fill(held.job.find(), Request())
        assert found is not None and found.step == 1
        assert (held.big["model"].weight == 5).all()
        assert held.rest["own"].tolist() == [ckpt.rank if world == 2 else 0] * 2
    for ckpt in job:
        ckpt.close()


@pytest.mark.parametrize("kind", ["MEGATRON_LM", "FSDP"])
def test_backend_that_manages_its_own_state_is_rejected(run: Path, kind: str) -> None:
    other: Any = SimpleNamespace(distributed_type=DistributedType[kind], is_fsdp2=False)
    with pytest.raises(tierkeep.InvalidError, match=r"keeps its state itself|set fsdp_version=2"):
        Keeper(other, run)
    with pytest.raises(
        tierkeep.InvalidError, match=r"nothing is prepared: call accelerator\.prepare"
    ):
        Keeper(accelerator(), run).restore()


RANKS = """
    import json, os, signal, sys
    import torch
    from accelerate import Accelerator, FullyShardedDataParallelPlugin
    from accelerate.state import AcceleratorState, PartialState
    from accelerate.utils import DataLoaderConfiguration, DistributedType
    from tierkeep.accelerate import Keeper

    run, stop, sharded = sys.argv[1], int(sys.argv[2]), sys.argv[3] == "FSDP2"
    acc = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(
        use_stateful_dataloader=True, use_seedable_sampler=True))
    if sharded:  # Which Accelerate does not offer on CPUs; what it then does is the same.
        for state in (PartialState, AcceleratorState):
            state._shared_state["distributed_type"] = DistributedType.FSDP
        acc.state.fsdp_plugin = FullyShardedDataParallelPlugin(fsdp_version=2,
            reshard_after_forward=True, auto_wrap_policy="no_wrap")
        acc.state.torch_device_mesh = torch.distributed.init_device_mesh("cpu", (2,))
    rows = torch.randn(32, 6, generator=torch.Generator().manual_seed(3))

    def train(run, seed, stop):
        torch.manual_seed(seed)
        net = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.Dropout(0.2))
        optimizer = torch.optim.AdamW(net.parameters(), lr=1e-2)
        loader = torch.utils.data.DataLoader(rows, batch_size=4, shuffle=True)
        net, optimizer, loader = acc.prepare(net, optimizer, loader)
        torch.manual_seed(seed + acc.process_index)  # Dropout of each rank is its own.
        with Keeper(acc, run) as keeper:
            found = keeper.restore()
            begin = step = found.step if found else 0
            while step < 8:
                for batch in loader:
                    loss = net(batch).square().mean()
                    optimizer.zero_grad()
                    acc.backward(loss)
                    optimizer.step()
                    step += 1
                    saved = keeper.step(step)
                    if step == stop:
                        saved.wait("ram", 60)
                        os.kill(os.getpid(), signal.SIGKILL)
        acc.free_memory()
        whole = [getattr(p, "full_tensor", lambda p=p: p)().tolist() for p in net.parameters()]
        return {"begin": begin, "loss": loss.item(), "rng": torch.rand(1).item(), "net": whole}

    done = [train(run + "-whole", 0, 0)] if stop else []
    if stop:
        print(json.dumps(done), flush=True)
    done.append(train(run, 0 if stop else 7, stop))
    print(json.dumps(done), flush=True)
"""


@pytest.mark.long
@pytest.mark.parametrize("kind", ["DDP", pytest.param("FSDP2", marks=pytest.mark.long)])
def test_two_ranks_resume_and_replicated_state_is_saved_once(run: Path, kind: str) -> None:
    results = [ended(rank) for rank in start(2, RANKS, run, 6, kind)]
    assert [code for code, *_ in results] == [-signal.SIGKILL] * 2, results
    baseline = [json.loads(out.splitlines()[-1])[0] for _, out, _ in results]
    results = [ended(rank) for rank in start(2, RANKS, run, 0, kind)]
    assert [code for code, *_ in results] == [0, 0], results
    again = [json.loads(out.splitlines()[-1])[0] for _, out, _ in results]
    assert [rank.pop("begin") for rank in again] == [6, 6]
    assert [rank.pop("begin") for rank in baseline] == [0, 0]
    assert again == baseline
    assert baseline[0]["net"] == baseline[1]["net"]
    assert baseline[0]["rng"] != baseline[1]["rng"]
    # Of DDP the second rank has its random numbers and its place in the data to save.
    own = {"accelerator", "dataloader", "rng"}
    second = set(tierkeep.load(run, rank=1))
    assert second == (own if kind == "DDP" else {"model", "optimizer", *own})


@pytest.mark.parametrize(("options", "kept"), [({}, [3, 4, 5, 6]), ({"keep_last": 3}, [4, 5, 6])])
def test_accelerate_total_limit_sets_how_many_checkpoints_are_kept(
    run: Path, options: dict[str, Any], kept: list[int]
) -> None:
    limited = Accelerator(cpu=True, project_config=ProjectConfiguration(total_limit=4))
    limited.prepare(nn.Linear(2, 2))
    with Keeper(limited, run, **options) as keeper:
        for step in range(1, 7):
            keeper.save(step).wait("disk")
    assert [info.step for info in tierkeep.steps(run)] == kept


def test_a_save_without_a_prepared_model_warns(run, caplog):
    with Keeper(accelerator(), run) as keeper:
        keeper.save(1)
    assert "the checkpoint has no model" in caplog.text


def test_step_within_an_accumulation_resumes_exactly(run: Path) -> None:
    def train(path: Path, last: int) -> list[Any]:
        torch.manual_seed(0)
        own, net = accelerator(), nn.Linear(6, 1)
        loader = torch.utils.data.DataLoader(range(1, 9))
        net, optimizer, loader = own.prepare(net, torch.optim.AdamW(net.parameters()), loader)
        with Keeper(own, path, every=3) as keeper:
            found = keeper.restore()
            assert (found.step if found else 0) == 3 * (last == 8 and path == run)
            net.zero_grad()  # As at the top of each epoch.
            for step in itertools.takewhile(last.__ge__, map(int, loader)):
                with own.accumulate(net):
                    own.backward(net(torch.arange(6.0).mul(step).sin()).square().sum())
                    optimizer.step()
                    optimizer.zero_grad()
                keeper.step(step)
        return net.weight.tolist()

    train(run, 3)
    assert train(run, 8) == train(run.with_name("plain"), 8)
