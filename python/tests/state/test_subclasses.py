"""Tensor subclasses inside DTensors, under FSDP2. DCP and an undisturbed run give the answers."""

import json
import subprocess
import sys
import types
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from agents import COMMAND
from hosts.rank_job import job
from safetensors.torch import load_file
from same import fingerprint
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard

import tierkeep
from tierkeep._cli.rehearse import digest
from tierkeep._job import storage
from tierkeep._state import _non_finite, _sharded
from tierkeep.torch import StorageReader, StorageWriter, training_state

#: For each kind of job: how the weights are converted, the optimizer, and the rows of the weight.
#: torchao quantizes a shard of 4096 elements or more, if its blocks divide the shard.
KINDS = {
    "float8": ("float8", "AdamW", 128),
    "float8 with 8-bit moments": ("float8", "AdamW8bit", 128),
    "mx": ("mx", "AdamW", 128),
    "int8": ("int8", "_AdamW", 128),
    "4-bit moments": (None, "AdamW4bit", 128),
    "fp8 moments": (None, "AdamWFp8", 128),
    "quantized only on one rank": (None, "AdamW8bit", 64),
    "one of two shards quantized": (None, "AdamW8bit", 129),
    "shards divide a block": (None, "AdamW4bit", 130),
}


def ways_of(kind):
    """`native` is DCP without tierkeep. It cannot save the int8 weights."""
    of_checkpointer = ["objects", "plain optimizer", "state dicts"]
    return of_checkpointer if kind == "int8" else ["native", "dcp", *of_checkpointer]


class Job:
    def __init__(self, kind, seed, mesh):
        import torchao.optim

        self.conversion, name, rows = KINDS[kind]
        torch.manual_seed(seed)
        # gloo cannot gather float8. With a bias of another dtype, FSDP gathers bytes.
        self.model = nn.Sequential(nn.Linear(64, rows, bias=self.conversion == "float8"))
        convert(self.model, self.conversion)
        if mesh is not None:
            fully_shard(self.model, mesh=mesh)
        library = torch.optim if name == "AdamW" else torchao.optim
        self.optimizer = getattr(library, name)(self.model.parameters(), lr=0.01)

    def train(self, steps):
        from torchao.float8 import precompute_float8_dynamic_scale_for_fsdp

        losses = []
        for step in steps:
            torch.manual_seed(step)
            loss = self.model(torch.randn(32, 64, dtype=self.model[0].weight.dtype)).square().mean()
            loss.backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            if self.conversion == "float8":
                precompute_float8_dynamic_scale_for_fsdp(self.model)
            losses.append(loss.item())
        return losses

    def state(self, way):
        if way == "objects":
            return training_state(self.model, self.optimizer)
        if way == "plain optimizer":
            return {"model": self.model, "optim": self.optimizer}
        model, optim = get_state_dict(self.model, self.optimizer)
        return {"model": model, "optim": optim}

    def save(self, way, path):
        if way == "native":
            dcp.save(self.state(way), checkpoint_id=path)
        elif way == "dcp":
            dcp.save(self.state(way), storage_writer=StorageWriter(f"{path}/step-2", level="disk"))
            storage.close_all()
        else:
            with tierkeep.Checkpointer(path) as ckpt:
                ckpt.save(2, self.state(way)).wait("disk", 60)

    def load(self, way, path):
        state = self.state(way)
        if way == "native":
            dcp.load(state, checkpoint_id=path)
        elif way == "dcp":
            dcp.load(state, storage_reader=StorageReader(path))
        else:
            with tierkeep.Checkpointer(path) as ckpt:
                ckpt.restore(state, read_only=True)
        if isinstance(state["model"], dict):
            dicts = {"model_state_dict": state["model"], "optim_state_dict": state["optim"]}
            set_state_dict(self.model, self.optimizer, **dicts)


def convert(model, conversion):
    from torchao import float8, quantization

    if conversion == "float8":
        config = float8.Float8LinearConfig(enable_fsdp_float8_all_gather=True, emulate=True)
        float8.convert_to_float8_training(model, config=config)
        torch.serialization.add_safe_globals([type(model[0].weight)])  # For DCP's files.
    elif conversion == "mx":
        from torchao.prototype.moe_training import config, tensor

        emulated = config.MXFP8TrainingOpConfig.from_recipe(
            config.MXFP8TrainingRecipe.MXFP8_EMULATED_RCEIL
        )
        wrapper = tensor.MXFP8TrainingWeightWrapperTensor
        model[0].weight = nn.Parameter(wrapper(model[0].weight.data.bfloat16(), emulated))
        settings = [emulated, emulated.kernel_preference, emulated.scale_calculation_mode]
        torch.serialization.add_safe_globals([wrapper, *map(type, settings)])  # For DCP's files.
    elif conversion == "int8":
        from torchao.prototype.quantized_training import int8_weight_only_quantized_training

        quantization.quantize_(model, int8_weight_only_quantized_training())


def save_all(folder, mesh, kinds):
    """Returns the later losses of the undisturbed jobs."""
    losses = {}
    for kind in kinds:
        saved = Job(kind, 0, mesh)
        saved.train(range(2))
        for way in ways_of(kind):
            saved.save(way, f"{folder}/{kind}/{way}")
        losses[kind] = saved.train(range(2, 5))
    return losses


def resume_all(folder, mesh, kinds):
    """Returns the later losses of each way, or its error."""
    results = {}
    for kind in kinds:
        results[kind] = {}
        for way in ways_of(kind):
            resumed = Job(kind, 1, mesh)
            before = fingerprint(local_parts(resumed.model[0].weight))
            try:
                resumed.load(way, f"{folder}/{kind}/{way}")
            except dcp.CheckpointException:
                results[kind][way] = "refused by DCP"
            except tierkeep.MismatchError as error:
                assert fingerprint(local_parts(resumed.model[0].weight)) == before
                results[kind][way] = str(error)
            else:
                results[kind][way] = resumed.train(range(2, 5))
    return results


def local_parts(tensor):
    if not hasattr(tensor, "__tensor_flatten__"):
        return tensor.detach() if isinstance(tensor, torch.Tensor) else None
    return [local_parts(getattr(tensor, name)) for name in tensor.__tensor_flatten__()[0]]


@pytest.fixture
def mesh():
    store = torch.distributed.HashStore()
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    with torch.compiler.set_stance("force_eager"):
        yield torch.distributed.init_device_mesh("cpu", (1,))
    torch.distributed.destroy_process_group()


def in_job(action, folder, shape, kinds):
    world = shape[0] * shape[-1] if len(shape) == 2 else shape[0]
    lines, _ = job(__file__, json.dumps([action, str(folder), shape, kinds]), world=world)
    return json.loads(lines[-1])


def everywhere(losses):
    return {kind: dict.fromkeys(ways_of(kind), losses[kind]) for kind in losses}


def test_one_rank_resumes_exactly(run, mesh):
    kinds = ["float8 with 8-bit moments"]
    expected = everywhere(save_all(run, mesh, kinds))
    assert resume_all(run, mesh, kinds) == expected


@pytest.mark.long
@pytest.mark.parametrize("shape", [[1], [2], [2, 1]], ids=["1 rank", "2 shards", "2 replicas"])
def test_same_mesh_resumes_exactly(run, shape):
    expected = everywhere(in_job("save_all", run, shape, list(KINDS)))
    assert in_job("resume_all", run, shape, list(KINDS)) == expected


@pytest.mark.long
@pytest.mark.parametrize(
    ("before", "after", "kept_plain"),
    [
        ([1], [2], "one of two shards quantized"),
        ([2], [1], "quantized only on one rank"),
        ([2], [2, 1], "quantized only on one rank"),
    ],
)
def test_other_mesh_resumes_as_with_dcp(run, before, after, kept_plain):
    """DCP quantizes moments that were saved in full precision, and a restore need not."""
    import torchao.optim  # noqa: F401

    kinds = [kind for kind in KINDS if kind != kept_plain]
    undisturbed = in_job("save_all", run, before, kinds)
    results = in_job("resume_all", run, after, kinds)
    for kind in kinds:
        expected = {"optim": {"state": {"0.weight": {"exp_avg": torch.empty(KINDS[kind][2], 64)}}}}
        if KINDS[kind][0] is None:
            dcp.load(expected, checkpoint_id=f"{run}/{kind}/native", no_dist=True)
            loaded = tierkeep.load(f"{run}/{kind}/objects", include=["optim/state/*/exp_avg"])
            assert fingerprint(loaded) == fingerprint(expected), kind
    # Later losses differ, because each shard draws random numbers for its rounding.
    assert {losses[0] for losses in results.pop("int8").values()} == {undisturbed["int8"][0]}
    divided = results.pop("shards divide a block")
    assert results == everywhere({kind: ways["native"] for kind, ways in results.items()})
    assert all(isinstance(ways["native"], list) for ways in results.values())
    assert divided["native"] == divided["dcp"] == "refused by DCP"
    for way in ("objects", "plain optimizer", "state dicts"):
        if after == [2]:
            assert "exp_avg: cannot be resharded" in divided[way]
            assert "Resume with the mesh" in divided[way]
        else:  # The saved shards are plain, and need not be quantized one by one.
            assert divided[way][0] == undisturbed["shards divide a block"][0]


@pytest.mark.parametrize("is_sharded_first", [True, False])
def test_moments_move_between_sharded_and_unsharded_models(run, mesh, is_sharded_first):
    meshes = [mesh, None] if is_sharded_first else [None, mesh]
    saved = Job("4-bit moments", 0, meshes[0])
    saved.train(range(2))
    saved.save("objects", run)
    resumed = Job("4-bit moments", 1, meshes[1])
    resumed.load("objects", run)
    assert resumed.train(range(2, 5)) == saved.train(range(2, 5))


def test_optimizer_that_cannot_show_its_moments_is_refused_before_any_change(run, mesh):
    saved = Job("4-bit moments", 0, None)
    saved.train(range(1))
    moments = saved.optimizer.state[saved.model[0].weight]
    halves = _sharded.Pieces((128, 64), torch.float32)
    for row in (0, 64):
        halves.boxes.append(_sharded.Box((row, 0), moments["exp_avg"].narrow(0, row, 64), ()))
    moments["exp_avg"] = halves
    saved.save("objects", run)
    resumed = Job("4-bit moments", 1, mesh)
    resumed.optimizer.block_size = None
    before = fingerprint(local_parts(resumed.model[0].weight))
    with pytest.raises(
        tierkeep.MismatchError, match="exp_avg: cannot be resharded, because the op"
    ):
        resumed.load("objects", run)
    assert fingerprint(local_parts(resumed.model[0].weight)) == before


def test_other_readers_get_plain_tensors(run, mesh, tmp_path):
    saved = Job("float8 with 8-bit moments", 0, mesh)
    saved.train(range(2))
    saved.save("objects", run)
    weight = saved.model[0].weight.to_local()._tensor
    moment = saved.optimizer.state[saved.model[0].weight]["exp_avg"].to_local().dequantize()
    loaded = tierkeep.load(run)
    assert type(loaded["model"]["0.weight"]) is torch.Tensor
    assert loaded["model"]["0.weight"].equal(weight)
    assert loaded["optim"]["state"]["0.weight"]["exp_avg"].equal(moment)
    file = tmp_path / "weights.safetensors"
    export = [COMMAND, "export", run, "--to", file, "--include"]
    refused = subprocess.run([*export, "optim"], capture_output=True, text=True)
    assert refused.returncode == 1 and "is a tensor subclass" in refused.stderr
    subprocess.run([*export, "model"], check=True)
    assert any(weight.equal(exported) for exported in load_file(file).values())
    for number, source in enumerate([run, file]):
        tuned = Job("float8", 1, mesh)
        with tierkeep.Checkpointer(f"{run}-{number}", init_from=source) as ckpt:
            ckpt.restore(tuned.state("objects"))
        assert tuned.model[0].weight.to_local()._tensor.equal(weight)


def test_init_from_quantizes_plain_weights_as_dcp_does(run, mesh, tmp_path):
    weights = {"0.weight": torch.linspace(-1, 1, 128 * 64).view(128, 64)}
    torch.save(weights, tmp_path / "weights.pt")
    dcp.save(weights, checkpoint_id=tmp_path / "native")
    ours, theirs = Job("int8", 0, mesh), Job("int8", 1, mesh)
    torch.manual_seed(0)  # The class rounds at random.
    dcp.load(theirs.model.state_dict(), checkpoint_id=tmp_path / "native")
    torch.manual_seed(0)
    with tierkeep.Checkpointer(run, init_from=tmp_path / "weights.pt") as ckpt:
        ckpt.restore(ours.state("objects"))
    parts = [fingerprint(local_parts(one.model[0].weight)) for one in (ours, theirs)]
    assert parts[0] == parts[1]


def test_checks_see_the_parts(mesh):
    trained = Job("4-bit moments", 0, mesh)
    trained.train(range(1))
    state = trained.state("state dicts")
    before = digest._Walk(state).digest
    assert not _non_finite.may_be_in(state)
    state["optim"]["state"]["0.weight"]["exp_avg"].to_local().scale[3] = float("nan")
    assert _non_finite.may_be_in(state)
    assert digest._Walk(state).digest != before


class Closed(torch.Tensor):
    @staticmethod
    def __new__(cls, data, scale=1.0):
        return torch.Tensor._make_wrapper_subclass(cls, data.shape, dtype=data.dtype)

    def __init__(self, data, scale=1.0):
        self.inner = data
        self.scale = scale

    @classmethod
    def __torch_dispatch__(cls, function, types, args, kwargs=None):
        if function is torch.ops.aten.copy_.default:
            args[0].inner.copy_(args[1].inner)
            args[0].scale = args[1].scale
            return args[0]
        return cls(function(args[0].inner, *args[1:], **(kwargs or {})), args[0].scale)


class Scaled(Closed):
    def __tensor_flatten__(self):
        return ["inner"], self.scale

    @staticmethod
    def __tensor_unflatten__(tensors, scale, size, stride):
        return Scaled(tensors["inner"], scale)


class ScaledInObject(Closed):
    def __tensor_flatten__(self):
        return ["inner"], types.SimpleNamespace(scale=self.scale)

    @staticmethod
    def __tensor_unflatten__(tensors, settings, size, stride):
        return ScaledInObject(tensors["inner"], settings.scale)


def test_number_inside_an_unknown_object_is_not_dropped(run, mesh):
    state = {"w": DTensor.from_local(ScaledInObject(torch.ones(4), 3.0), mesh, [Shard(0)])}
    refused = pytest.raises(tierkeep.InvalidError, match="SimpleNamespace")
    with tierkeep.Checkpointer(run) as ckpt, refused:
        ckpt.save(1, state)


def test_subclass_that_cannot_be_taken_apart_is_refused_before_the_first_step(run, mesh):
    state = {"w": DTensor.from_local(Closed(torch.ones(4)), mesh, [Shard(0)])}
    message = r"cannot store w: .*Closed.*define __tensor_flatten__ and __tensor_unflatten__"
    with tierkeep.Checkpointer(run) as ckpt, pytest.raises(tierkeep.InvalidError, match=message):
        ckpt.restore(state)


def test_number_beside_the_only_part_is_restored(run, mesh):
    def state(value):
        return {"w": DTensor.from_local(Scaled(torch.full((4,), value), value), mesh, [Shard(0)])}

    resumed = state(0.0)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state(3.0))
        ckpt.restore(resumed)
    local = resumed["w"].to_local()
    assert (local.inner.tolist(), local.scale) == ([3.0] * 4, 3.0)


if __name__ == "__main__":
    action, folder, shape, kinds = json.loads(sys.argv[1])
    torch.set_num_threads(1)
    torch.compiler.set_stance("force_eager")
    torch.distributed.init_process_group("gloo")
    names = ("replicate", "shard")[-len(shape) :]
    ranks = torch.distributed.init_device_mesh("cpu", tuple(shape), mesh_dim_names=names)
    Path(folder).mkdir(exist_ok=True)
    print(json.dumps(globals()[action](folder, ranks, kinds)))
    torch.distributed.destroy_process_group()
