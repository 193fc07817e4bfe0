"""A job without agents moves between machines, each with its own RAM tier."""

from __future__ import annotations

import shutil

import numpy as np
import pytest

import tierkeep
from tierkeep._cluster.nodes import last_nodes


@pytest.fixture(params=["folder", "bucket"])
def address(request, run):
    return run if request.param == "folder" else f"file://{run}"


def train(address, ram_dir, steps, **options):
    """Returns the step that it has resumed from. Leaves the attempt records in RAM."""
    state = {"w": np.zeros(4)}
    with tierkeep.Checkpointer(address, ram_dir=ram_dir, agent=False, **options) as ckpt:
        found = ckpt.restore(state)
        assert state["w"][0] == (found.step if found else 0)
        for step in steps:
            ckpt.save(step, {"w": np.full(4, float(step))})
    return state["w"][0]


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("purged", ["*", "0000000[12].*"])
@pytest.mark.parametrize("machine", ["a", "b", "c", "new"])
def test_purge_of_old_records_hides_no_step(address, run, ram, purged, machine):
    for name, steps in [("a", [3]), ("b", [9]), ("c", [])]:
        train(address, ram / name, steps)
    for file in run.glob(f"attempts/{purged}"):
        file.unlink()
    with tierkeep.Checkpointer(address, ram_dir=ram / machine, agent=False) as reader:
        assert reader.restore({"w": np.zeros(4)}, read_only=True).step == 9
    assert train(address, ram / machine, [10]) == 9
    assert train(address, ram / "last", []) == 10


@pytest.mark.slow
@pytest.mark.parametrize(("lost", "resumed"), [([], 11), ([11], 19)])
def test_step_that_was_not_uploaded_is_named_or_resumed(run, ram, tmp_path, caplog, lost, resumed):
    def train_on(machine, steps):
        return train(f"file://{run}", ram / machine, steps, disk=tmp_path / machine)

    train_on("a", [10])
    train_on("a", [19])
    shutil.rmtree(run / f"{19:020}")
    assert train_on("b", [11]) == 10
    for step in lost:
        shutil.rmtree(run / f"{step:020}")
    caplog.clear()
    assert train_on("a", [20]) == resumed
    assert ("skipped step 19" in caplog.text) == (resumed != 19)
    caplog.clear()
    assert train_on("a", []) == 20
    assert "skipped" not in caplog.text


def test_start_without_the_mount_does_not_block_a_shared_folder(run, ram, monkeypatch, caplog):
    monkeypatch.setenv("TIERKEEP_STATE_DIR", str(ram / "state"))
    train(run, ram / "a", [10])
    last_nodes.remember(str(run), {"folder id": "unmounted-node"})
    with pytest.raises(tierkeep.InvalidError, match="local disks of unmounted-node"):
        train(run, ram / "a", [])
    monkeypatch.setattr(last_nodes, "is_local_folder", lambda path: False)
    assert train(run, ram / "a", [11]) == 10
    assert "unmounted-node" in caplog.text
    assert not last_nodes.exists(str(run))
