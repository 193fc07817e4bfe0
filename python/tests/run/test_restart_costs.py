"""What makes a restart fast has no effect on the script."""

import gc
import subprocess
import sys

import numpy
import pytest

import tierkeep


@pytest.mark.parametrize("is_on", [True, False])
def test_restore_and_load_leave_the_python_gc_settings_unchanged(run, is_on):
    state = {"w": numpy.ones(3)}
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, state)
    (gc.enable if is_on else gc.disable)()
    try:
        tierkeep.Checkpointer(run).restore(state, read_only=True)
        tierkeep.load(run)
        with pytest.raises(tierkeep.InvalidError):
            tierkeep.load(run, include=["absent"])
        assert gc.isenabled() is is_on
    finally:
        gc.enable()


def test_import_skips_modules_that_a_restart_does_not_need():
    script = "import sys, tierkeep; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert "tierkeep._restore._plan" in imported
    assert not {"torch", "jax", "tierkeep._weights._init_from", "tierkeep._weights._hub"} & set(
        imported
    )
