"""What torch's own tests of distributed checkpoints ask for (`make test-hosts` runs those)."""

from __future__ import annotations

import io
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from processes import ended, python, start
from torch import nn
from torch.distributed.checkpoint.default_planner import (
    DefaultLoadPlanner,
    _EmptyStateDictLoadPlanner,
)
from torch.distributed.checkpoint.state_dict_loader import _load_state_dict
from versions import has

from tierkeep._job import storage
from tierkeep.torch import StorageReader, StorageWriter

logging.getLogger("c10d-NullHandler-dcp_logger").setLevel(logging.WARNING)  # It tells each call.

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


@pytest.fixture(autouse=True)
def closed() -> Iterator[None]:
    yield
    storage.close_all()
    storage._seen.clear()


def save(path: Path, state: dict[str, Any]) -> None:
    dcp.save(state, storage_writer=StorageWriter(path))


def load(path: Path, state: dict[str, Any], planner: Any = None) -> dict[str, Any]:
    dcp.load(state, storage_reader=StorageReader(path), planner=planner)
    return state


@pytest.mark.parametrize("kind", [StorageReader, StorageWriter])
def test_dcp_storage_validates_checkpoint_ids(kind: Any, run: Path) -> None:
    for ours in (run, str(run / "step-3"), "tierkeep://ckpt/run", "s3://bucket/run", "gs://b/r"):
        assert kind.validate_checkpoint_id(ours), ours
    for other in ("abc://abc.abc", "hf://model", "", "/"):
        assert not kind.validate_checkpoint_id(other), other


def test_reader_and_writer_report_the_same_save_id(run: Path) -> None:
    writer, names = StorageWriter(run), []
    dcp.save({"w": 1}, checkpoint_id=run.with_name("torch"))
    theirs = getattr(dcp.FileSystemReader(run.with_name("torch")).read_metadata(), "version", None)
    for _ in range(2):
        metadata = dcp.save({"w": torch.ones(3)}, storage_writer=writer)
        assert metadata is not None
        assert metadata.storage_meta is not None
        reader = StorageReader(run)
        found = reader.read_metadata()
        assert found.storage_meta is not None
        assert found.storage_meta.checkpoint_id == run
        assert found.storage_meta.load_id == reader.load_id
        assert found.storage_meta.save_id == writer.save_id == metadata.storage_meta.save_id
        assert found.version == metadata.version == theirs
        names.append(writer.save_id)
    assert None not in names
    assert names[0] != names[1]


def test_partial_load_works_if_the_planner_allows_it(run: Path) -> None:
    saved = nn.Linear(2, 2)
    save(run, {"module": saved})
    found = nn.Linear(2, 2)
    found.more = nn.Parameter(torch.full((2,), 5.0))
    with pytest.raises(BaseException, match="Missing key in checkpoint"):
        load(run, {"module": found})
    load(run, {"module": found}, DefaultLoadPlanner(allow_partial_load=True))
    assert torch.equal(found.weight, saved.weight)
    assert found.more.tolist() == [5.0, 5.0]
    with pytest.raises(BaseException, match="Size mismatch"):
        load(run, {"module": nn.Linear(3, 2)})


class Losses:
    """A value with a state of its own, of bytes in a stream."""

    def __init__(self, losses: list[float]) -> None:
        self.losses, self.calls = losses, 0

    def state_dict(self) -> dict[str, Any]:
        stream = io.BytesIO()
        torch.save(self.losses, stream)
        return {"losses": stream, "step": torch.tensor(len(self.losses)), "blob": b"as it is"}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        assert state["blob"] == b"as it is"
        self.losses = torch.load(io.BytesIO(state["losses"].getvalue()))
        self.calls += 1
        assert int(state["step"]) == len(self.losses)


def test_stateful_objects_are_loaded_in_place(run: Path) -> None:
    save(run, {"losses": Losses([0.5, 0.25]), "plain": {"a": [1, 2]}, "empty": {}})
    found = {"losses": Losses([]), "plain": {"a": [0]}, "empty": {}}
    kept = found["losses"]
    load(run, found)
    assert found["losses"] is kept
    assert isinstance(kept, Losses)
    assert (kept.losses, kept.calls) == ([0.5, 0.25], 1)
    assert found["plain"] == {"a": [1, 2]}


def test_arguments_of_torch_storage_classes_are_accepted(run: Path) -> None:
    state = {"w": torch.ones(3)}
    # Its cache is pinned memory: not where there is no device.
    writer = StorageWriter(run, cache_staged_state_dict=True)
    for step in (1, 2):
        state["w"].fill_(step)
        future = dcp.async_save(state, storage_writer=writer)
        future.result()
        found = {"w": torch.zeros(3)}
        # It would name what transformed the files of torch's.
        registry = dcp._extension.ExtensionRegistry() if has("torch", "2.7") else None
        dcp.load(found, storage_reader=StorageReader(run, registry))
        assert found["w"].tolist() == [step] * 3


def test_empty_state_is_a_valid_checkpoint(run: Path) -> None:
    save(run, {})
    assert load(run, {}) == {}
    assert StorageReader(run).read_metadata().state_dict_metadata == {}


def test_full_checkpoint_loads_without_a_target_state(run: Path) -> None:
    """As torch's tool that makes one file of a checkpoint does."""
    saved = {"model": dict(nn.Linear(3, 2).state_dict()), "groups": [{"lr": 0.1}], "step": 3}
    save(run, saved)
    found: dict[str, Any] = {}
    planner = _EmptyStateDictLoadPlanner()
    _load_state_dict(found, storage_reader=StorageReader(run), planner=planner, no_dist=True)
    assert torch.equal(found["model"]["weight"], saved["model"]["weight"])
    assert (found["groups"], found["step"]) == ([{"lr": 0.1}], 3)


RESHARDED = """
    import itertools, sys
    import torch
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp
    from torch.distributed._shard import sharded_tensor
    from torch.distributed._shard.sharding_spec import (
        ChunkShardingSpec, EnumerableShardingSpec, ShardMetadata,
    )
    from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
    from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor, zeros
    from torch.distributed.tensor._shards_wrapper import LocalShardsWrapper
    from tierkeep.torch import StorageReader, StorageWriter

    run = sys.argv[1]
    dist.init_process_group("gloo")
    rank = dist.get_rank()

    def through(saved, found):
        dcp.save({"w": saved}, storage_writer=StorageWriter(run))
        state = {"w": found}
        dcp.load(state, storage_reader=StorageReader(run))
        return state["w"]

    # Shards of torch's older kind, one or several a rank, in any order, and whole tensors.
    def rows(*sizes_and_ranks):
        shards, offset = [], 0
        for size, owner in sizes_and_ranks:
            shards.append(ShardMetadata([offset, 0], [size, 6], placement=f"rank:{owner}"))
            offset += size
        return EnumerableShardingSpec(shards)

    def gathered(tensor):
        out = torch.zeros(tensor.size())  # `gather` of torch 2.6 stops at an empty shard.
        for shard in tensor.local_shards():
            (top, left), (height, width) = shard.metadata.shard_offsets, shard.tensor.shape
            out[top : top + height, left : left + width] = shard.tensor
        dist.all_reduce(out)
        return out

    specs = [
        ChunkShardingSpec(0, ["rank:0", "rank:1"]),
        ChunkShardingSpec(1, ["rank:0", "rank:1", "rank:1", "rank:0"]),
        rows((2, 0), (1, 1), (3, 0), (3, 1), (1, 0)),
        rows((8, 1), (2, 0)),
    ]
    for a, b in itertools.permutations(specs, 2):
        saved, found = sharded_tensor.rand(a, 10, 6), sharded_tensor.zeros(b, 10, 6)
        through(saved, found)
        if rank == 0:
            assert torch.equal(gathered(saved), gathered(found)), (a, b)
        else:
            gathered(saved), gathered(found)
    torch.manual_seed(0)
    whole = torch.rand(10, 6)
    for spec in specs:
        found = gathered(through(whole, sharded_tensor.zeros(spec, 10, 6)))
        assert rank or torch.equal(found, whole)
        saved = sharded_tensor.rand(spec, 10, 6)
        found, expected = through(saved, torch.zeros(10, 6)), gathered(saved)
        assert rank or torch.equal(found, expected)

    # DTensors: on both ranks, on one of them, with nothing on one of them.
    mesh = init_device_mesh("cpu", (2,))
    for places in itertools.product([Shard(0), Shard(1), Replicate()], repeat=2):
        saved = distribute_tensor(whole, mesh, places[:1])
        found = through(saved, zeros(10, 6, device_mesh=mesh, placements=places[1:]))
        assert torch.equal(found.full_tensor(), whole), places
    first = DeviceMesh("cpu", [0])
    alone = zeros(6, device_mesh=first, placements=[Shard(0)])
    if rank == 0:
        alone.to_local().fill_(3)
    found = through(alone, zeros(6, device_mesh=first, placements=[Replicate()])).to_local()
    assert found.tolist() == ([3.0] * 6 if rank == 0 else [])
    one = distribute_tensor(torch.full((1,), 7.0), mesh, [Shard(0)])
    assert through(one, torch.zeros(1)).tolist() == [7.0]

    # Cuts that are uneven, and that no placement says.
    def cut(start, length):
        local = torch.arange(start, start + length, dtype=torch.float).view(length, 1)
        local = LocalShardsWrapper([local], [(start, 0)])
        size, stride = torch.Size([16, 1]), (1, 1)
        return local, DTensor.from_local(local, mesh, [Shard(0)], shape=size, stride=stride)

    _, saved = cut(*[(0, 5), (5, 11)][rank])
    expected, _ = cut(*[(0, 12), (12, 4)][rank])
    local, found = cut(*[(0, 12), (12, 4)][rank])
    local.local_shards()[0].zero_()
    through(saved, found)
    assert torch.equal(local.local_shards()[0], expected.local_shards()[0])
    dist.destroy_process_group()
"""


@pytest.mark.long
def test_tensors_load_with_every_kind_of_different_sharding(run: Path) -> None:
    results = [ended(rank) for rank in start(2, RESHARDED, run)]
    assert all(code == 0 for code, *_ in results), "".join(errors for *_, errors in results)


def test_urls_work_if_torch_has_only_the_private_fsspec_module(run: Path) -> None:
    script = """
        import sys
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint._fsspec_filesystem import FsspecWriter

        vars(dcp).pop("fsspec_filesystem", None)
        vars(sys)["modules"]["torch.distributed.checkpoint.fsspec_filesystem"] = None
        import tierkeep.torch

        assert type(FsspecWriter(sys.argv[1])) is tierkeep.torch.StorageWriter
    """
    code, _, errors = ended(python(script, f"tierkeep://{run}/step-1"))
    assert code == 0, errors
