"""Disk replicas: the setting, and a power cut plus a dead node on real agents."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from lab import Node, lab
from lab_jobs import needs_lab
from polling import until

import tierkeep

RANK = """
import sys
import numpy as np
import tierkeep

run, agent, rank, world, mode = sys.argv[1:]
ckpt = tierkeep.Checkpointer(
    run, agent=agent, rank=int(rank), world_size=int(world), keep_last=1, disk_replicas=True
)
state = {"weights": np.zeros(1000, np.int64)}
if mode == "train":
    assert ckpt.restore(state) is None
    for step in (1, 2, 3):
        state["weights"][:] = 10 * step + int(rank)
        ckpt.save(step, state).wait("disk", 60)
        if step == 1:
            ckpt.pin(step)
else:
    assert ckpt.restore(state, step=1, rollback=True).step == 1
    assert (state["weights"] == 10 + int(rank)).all()
ckpt.close()
"""


def run_job(nodes: list[Node], mode: str) -> None:
    ranks = []
    for rank, node in enumerate(nodes):
        words = (f"{node.lab.here}/disk/run", node.socket, str(rank), str(len(nodes)), mode)
        ranks.append(node.start(sys.executable, "-c", RANK, *words, stderr=subprocess.PIPE))
    for process in ranks:
        errors = process.communicate(timeout=120)[1]
        assert process.returncode == 0, errors.decode()


def shards(node: Node) -> set[tuple[int, int]]:
    """The steps and ranks on a node's disk."""
    manifests = (node.root / "disk/run").glob("0*/*/rank-*.json")
    return {(int(file.parts[-3]), int(file.stem.removeprefix("rank-"))) for file in manifests}


@pytest.mark.system
def test_a_run_survives_a_power_cut_and_a_dead_node_and_is_repaired_without_a_job() -> None:
    needs_lab()
    with lab(3) as made:
        run_job(made.nodes, "train")
        for node in made.nodes:
            node.lose()
        survivors = made.nodes[1:]
        for node in survivors:
            node.reboot()
            node.start_agent()
        kept = {(step, rank) for step in (1, 3) for rank in range(3)}
        until(
            lambda: all(shards(node) >= kept for node in survivors),
            lambda: f"all shards: {[(shards(n), n.log.read_text()) for n in survivors]}",
        )
        run_job([*survivors, survivors[0]], "roll back")


def test_disk_replicas_argument_overrides_the_environment_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tierkeep.Checkpointer(tmp_path / "run") as ckpt:
        assert ckpt.settings["disk_replicas"] is None
    monkeypatch.setenv("TIERKEEP_DISK_REPLICAS", "off")
    with tierkeep.Checkpointer(tmp_path / "run") as ckpt:
        assert ckpt.settings["disk_replicas"] is False
    with tierkeep.Checkpointer(tmp_path / "run", disk_replicas=True) as ckpt:
        assert ckpt.settings["disk_replicas"] is True
    monkeypatch.setenv("TIERKEEP_DISK_REPLICAS", "2")
    with pytest.raises(ValueError, match="on, off or auto"):
        tierkeep.Checkpointer(tmp_path / "run")
