"""The patch from the manual of release 0.2.1, applied to MaxText's own source.

Only the module that it changes runs here: the rest of MaxText needs Python 3.12. The calls are
those of `maxtext/common/checkpointing.py`.
"""

import importlib.metadata
import types

import jax
import jax.numpy as jnp
import optax
import pytest
from orbax.checkpoint import v1 as ocp
from test_jax import equal

import tierkeep.orbax

LINE = "  ctx = ocp.Context()\n"
PATCH = "  import tierkeep.orbax\n  ctx = tierkeep.orbax.context()\n"


def maxtext(*, patched):
    path = "maxtext/common/checkpoint_context.py"
    source = importlib.metadata.distribution("maxtext").locate_file(path).read_text()
    assert source.count(LINE) == 1
    if patched:
        source = source.replace(LINE, PATCH)
    module = types.ModuleType("checkpoint_context")
    exec(source, vars(module))
    return module


def manager(folder, module):
    return ocp.training.Checkpointer(
        folder,
        context=module.build_context(partial_load=True, checkpoint_storage_concurrent_gb=96),
        save_decision_policy=module.build_save_decision_policy(save_interval_steps=2),
        preservation_policy=module.build_preservation_policy(max_to_keep=2),
    )


def state(step):
    mesh = jax.sharding.Mesh(jax.devices(), ("fsdp",))
    sharding = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec("fsdp"))
    params = {"params": {"w": jax.device_put(jnp.arange(32.0) + step, sharding)}}
    return {"step": jnp.array(step), "params": params, "opt_state": optax.adam(0.1).init(params)}


@pytest.mark.parametrize("begins_patched", [True, False])
def test_maxtext_run_resumes_and_follows_its_retention(run, begins_patched):
    with manager(run, maxtext(patched=begins_patched)) as first:
        for step in range(3):
            first.save_checkpointables_async(step, {"items": state(step)})
    tierkeep.orbax.close_all()
    patched = maxtext(patched=True)
    with manager(run, patched) as second:
        assert equal(second.load_checkpointables(2, {"items": state(0)})["items"], state(2))
        for step in range(3, 7):
            second.save_checkpointables_async(step, {"items": state(step)})
        second.wait()
        assert [saved.step for saved in second.checkpoints] == [4, 6]
    tierkeep.orbax.close_all()
    assert tierkeep.latest_step(run / "tierkeep" / "items") == 6
    with patched.build_context(partial_load=True):  # As for load_parameters_path.
        loaded = ocp.load(run / "4", {"params": state(0)["params"]}, checkpointable_name="items")
    assert equal(loaded, {"params": state(4)["params"]})
