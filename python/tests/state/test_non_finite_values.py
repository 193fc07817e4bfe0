"""The search for NaN and infinity in a live state agrees with numpy."""

import jax
import numpy as np
import pytest
import torch

from tierkeep._state import _non_finite


def sharded(values):
    mesh = jax.sharding.Mesh(jax.devices(), ("x",))
    return jax.device_put(values, jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec("x")))


KINDS = {
    "numpy": lambda values: values.astype("f2"),
    "torch": lambda values: torch.tensor(values).half(),
    "bfloat16": lambda values: jax.numpy.array(values, "bfloat16"),
    "sharded": sharded,
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_one_bad_value_is_found_beside_other_kinds_of_leaves(kind):
    others = [jax.random.key(0), torch.ones(2).to(torch.float8_e4m3fn), torch.arange(3), b"", None]
    for last in (1.0, np.nan, -np.inf):
        values = np.array([60_000] * 15 + [last], "f4")
        state = {"others": others, "nested": {"w": KINDS[kind](values)}}
        assert _non_finite.may_be_in(state) == (not np.isfinite(values).all())
