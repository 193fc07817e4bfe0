"""`export --average`: the result is torch's mean of the steps."""

import json
import random

import processes
import pytest
import torch
import transformers
from exports import assert_equal, export, exported, mixtral
from safetensors.torch import load_file
from seeds import SEED

import tierkeep

FLOATS = [torch.float32, torch.bfloat16, torch.float16, torch.float64, torch.complex64]


def mean(tensors, dtype=None):
    """torch's own `mean` adds some elements in another order, so it may differ in the last bit."""
    wide = [one.to(torch.promote_types(one.dtype, torch.float32)) for one in tensors]
    parts = [torch.view_as_real(one) if one.is_complex() else one for one in wide]
    result = (sum(parts) / len(parts)).view(wide[0].dtype).view(wide[0].shape)
    torch.testing.assert_close(result, torch.stack(wide).mean(0), rtol=1e-6, atol=1e-6)
    return result.to(dtype or tensors[0].dtype)


def save_all(run, states, first=1, **restore):
    with tierkeep.Checkpointer(run, keep_last=99, disk_every=1, check_state=False) as ckpt:
        ckpt.restore({}, strict=False, **restore)
        for step, state in enumerate(states, first):
            ckpt.save(step, state).wait("disk")


@pytest.mark.parametrize("large", [0, pytest.param(20 << 20, marks=pytest.mark.slow)])
def test_generated_steps_average_to_the_mean_of_torch(run, tmp_path, large):
    """A large tensor has more sums than a batch."""
    rng = random.Random(SEED)
    forms = [
        (rng.choice(FLOATS), [rng.randrange(40) for _ in range(rng.randrange(4))])
        for _ in range(30)
    ]

    def state(step):
        tensors = {
            f"t{n}": torch.randn(shape, dtype=dtype) for n, (dtype, shape) in enumerate(forms)
        }
        tensors["large"] = tensors["tied"] = torch.randn(large + 3).bfloat16()
        return tensors | {"count": torch.tensor([step, 7]), "mask": torch.tensor(step % 2 == 0)}

    save_all(run, states := [state(step) for step in range(1, 5)])
    for flags, steps in [
        (["--average", "3,1,2"], [1, 2, 3]),
        (["--average-last", "2"], [3, 4]),
        (["--average-last", "3", "--step", "3", "--dtype", "f32"], [1, 2, 3]),
    ]:
        done = export(run, file := tmp_path / f"{len(flags[1])}{len(flags)}.pt", "--json", *flags)
        assert json.loads(done.stdout)["averaged"] == steps, done.stderr
        assert f"integers are those of step {steps[-1]}: count, mask" in done.stderr
        for name, got in torch.load(file).items():
            tensors = [states[step - 1][name] for step in steps]
            is_integer = name in ("count", "mask")
            assert_equal(got, tensors[-1] if is_integer else mean(tensors, got.dtype))
            assert got.dtype == tensors[0].dtype or ("f32" in flags and got.dtype == torch.float32)


SHARDED = """
import sys, torch, torch.distributed as dist, tierkeep
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor
dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (2,))
with tierkeep.Checkpointer(sys.argv[1], keep_last=9, check_state=False) as ckpt:
    ckpt.restore({}, strict=False)
    for step, dim in ((2, 0), (3, 1)):
        torch.manual_seed(step)
        weight = distribute_tensor(torch.randn(4201, 4099), mesh, [Shard(dim)])
        ckpt.save(step, {"w": weight}).wait("disk")
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_steps_may_differ_in_their_sharding(run, tmp_path):
    seeded = (torch.Generator().manual_seed(step) for step in (1, 2, 3))
    weights = [torch.randn(4201, 4099, generator=one) for one in seeded]
    save_all(run, [{"w": weights[0]}])
    for code, _, log in map(processes.ended, processes.start(2, SHARDED, run)):
        assert code == 0, log
    assert export(run, tmp_path / "m.safetensors", "--average-last", "3").returncode == 0
    assert_equal(load_file(tmp_path / "m.safetensors")["w"], mean(weights))


@pytest.mark.slow
def test_folder_has_the_mean_model_and_a_card_with_its_steps(run):
    """The library stores this model's experts in another arrangement than it trains them in."""
    model, weights = mixtral(), []
    with tierkeep.Checkpointer(run, every=10, keep_every=10) as ckpt:
        for step in ckpt.loop({"model": model}, 30):
            for one in model.parameters():
                one.data += torch.randn_like(one)
            if step % 10 == 0:
                weights.append({name: one.clone() for name, one in model.state_dict().items()})
    folder = exported(run, "--average-last", "3")
    for name, got in transformers.AutoModelForCausalLM.from_pretrained(folder).state_dict().items():
        assert_equal(got, mean([one[name] for one in weights]))
    assert "the mean of steps 10, 20, 30 " in (folder / "README.md").read_text()


def test_steps_that_have_no_mean_are_refused(run, tmp_path):
    ones, small = torch.ones(2), torch.ones(2).to(torch.float8_e4m3fn)
    save_all(run, [{"w": ones}] * 7)
    later = [{"w": torch.ones(3)}, {"w": ones, "b": ones}, {"w": small}, {"w": small}]
    save_all(run, later, 2, rollback_to=1)
    for flags, message in [
        ("--average 1,2", "w is F32 [2] and F32 [3]"),
        ("--average 1,3", "b is in only one"),
        ("--average 4,5", "w, which is quantized"),
        ("--average 1,1", "names a step twice"),
        ("--average-last 6", "fewer than 6 steps"),
        ("--average 5,6", "step 6"),
        ("--average-last 2 --state", "cannot be used with"),
    ]:
        done = export(run, tmp_path / "m.pt", *flags.split())
        assert done.returncode, flags
        assert message in done.stderr
        assert not (tmp_path / "m.pt").exists()


def test_older_step_is_verified(run, tmp_path):
    save_all(run, [{"w": torch.ones(1 << 16)}] * 3)
    [payload] = run.glob(f"{1:020}/*/*.safetensors")
    payload.write_bytes(payload.read_bytes()[:-4] + bytes(4))
    done = export(run, tmp_path / "m.pt", "--average", "1,3")
    assert done.returncode
    assert "step 1 " in done.stderr
    assert not (tmp_path / "m.pt").exists()
