"""Runs that commit 68616a9 wrote still open: ranges, a summary, late metrics and parity.

Each test first checks that its run really has the feature. `golden/write_features.py` wrote them.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import subprocess
import tarfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from golden.write_features import (
    ATTEMPTS,
    COMMAND,
    MANY_RANKS,
    NODES,
    PARITY_RANKS,
    cluster,
    parity_job,
    state,
)

import tierkeep

pytestmark = pytest.mark.usefixtures("ram")


def unpack(name: str, folder: Path) -> Path:
    """Returns the run's directory."""
    with tarfile.open(Path(__file__).parent / "golden" / "68616a9" / f"{name}.tar.xz") as archive:
        # Debian 12's Python has no filters.
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)
        archive.extractall(folder)
    return folder / "run"


def command(*arguments: str | Path) -> str:
    done = subprocess.run([COMMAND, *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def records(run: Path, pattern: str) -> list[Any]:
    return [json.loads(file.read_bytes()) for file in sorted(run.glob(pattern))]


def assert_resumes(ckpt: tierkeep.Checkpointer, rank: int, step: int, **how: Any) -> None:
    live = state(-1, 0)
    found = ckpt.restore(live, **how)
    assert found is not None and found.step == step
    np.testing.assert_equal(live, state(rank, step))


def test_stored_checkpoint_with_rank_ranges_is_readable(tmp_path: Path) -> None:
    run, last = unpack("ranges", tmp_path), MANY_RANKS - 1
    (attempt,) = records(run, "attempts/*.json")
    (manifest,) = records(run, f"0*/*/rank-{last:06}.json")
    assert attempt["savers"] == manifest["identity"]["savers"] == f"0-{last}"
    assert attempt["required_features"] == manifest["required_features"] == ["ranges"]
    command("verify", run)
    np.testing.assert_equal(tierkeep.load(run, rank=last), state(last, 1))
    with tierkeep.Checkpointer(run) as ckpt:
        assert_resumes(ckpt, 0, 1)


def test_stored_run_with_summarized_restart_records_is_readable(tmp_path: Path) -> None:
    run = unpack("summary", tmp_path)
    attempts = records(run, "attempts/*.json")
    (summary,) = [record for record in attempts if "summary" in record["required_features"]]
    assert len(attempts) < len(summary["summary"]["attempts"]), "old records are pruned"
    for name in ("ls", "inspect", "verify"):
        command(name, run)
    np.testing.assert_equal(tierkeep.load(run, 2), state(0, 2))
    with tierkeep.Checkpointer(run, keep_last=1) as ckpt:
        # Only the summary links the pinned step to the newest attempt.
        found = {info.step: (info.in_lineage, info.pinned) for info in ckpt.steps()}
        assert (found[2], found[ATTEMPTS]) == ((True, True), (True, False))
        assert_resumes(ckpt, 0, ATTEMPTS)
        ckpt.save(ATTEMPTS + 1, state(0, ATTEMPTS + 1)).wait("disk")
        assert ckpt.steps()[-1].attempt == ATTEMPTS + 1


def test_stored_metrics_added_after_the_save_are_readable(tmp_path: Path) -> None:
    run = unpack("late_metrics", tmp_path)
    assert all("val" not in shard["meta"]["metrics"] for shard in records(run, "0*/*/rank-*.json"))
    assert len(records(run, f"_notes/{1:020}.*")) == 2
    for name in ("ls", "inspect", "verify"):
        command(name, run)
    with tierkeep.Checkpointer(run, keep_last=1, keep_best=1, metric="val", mode="min") as ckpt:
        found = {info.step: (info.metrics, info.tags) for info in ckpt.steps()}
        assert found[1] == ({"loss": 1.0, "val": 0.25}, ("evaluated",))
        assert found[3] == ({"loss": 1 / 3, "val": 0.5}, ("evaluated",))
        assert_resumes(ckpt, 0, 3)
        for step in (4, 5):
            ckpt.save(step, state(0, step), metrics={"val": 0.3}).wait("disk")
    assert [info.step for info in tierkeep.Checkpointer(run).steps()] == [1, 5]
    np.testing.assert_equal(tierkeep.load(run, 1), state(0, 1))


def test_the_shards_of_a_lost_node_are_rebuilt_from_parity(tmp_path: Path, ram: Path) -> None:
    run = unpack("parity", tmp_path)
    first, lost, last = NODES
    shutil.rmtree(tmp_path / lost)
    assert len(list(tmp_path.glob("*/_parity/*.xor"))) == 2
    assert not list(tmp_path.rglob("rank-00000[23]*.safetensors")), "no copy is left"
    # A run's directory in RAM is named after its path.
    name = f"run-{hashlib.sha256(bytes(run.resolve())).hexdigest()[:8]}"
    for node in (first, last):
        shutil.copytree(tmp_path / node, ram / node / name, symlinks=True)

    def resume(rank: int) -> None:
        with job[rank] as ckpt:
            assert_resumes(ckpt, rank, 2)
            ckpt.save(3, state(rank, 3)).wait("peer", 60)

    with cluster({node: ram / node for node in (first, "spare", last)}, ram / "key") as sockets:
        job = parity_job(run, sockets, "6" * 32)
        with ThreadPoolExecutor(PARITY_RANKS) as pool:
            list(pool.map(resume, range(PARITY_RANKS)))
