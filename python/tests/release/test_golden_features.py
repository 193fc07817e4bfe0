"""Runs that earlier releases wrote still open, with each feature that came after format 1.

Each test first checks that its run really has the feature. `golden/write_features.py` wrote them.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import tarfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import folder_jobs
import numpy as np
import pytest
from golden.write_features import (
    ARRAY_PICKLES,
    ATTEMPTS,
    COMMAND,
    MANY_RANKS,
    MODELS,
    NODES,
    OTHER_FILES,
    cluster,
    compressible,
    folder_step,
    large_values,
    parity_job,
    replicas_job,
    save_folder_step,
    state,
    torch_values,
)
from lab import lab
from lab_jobs import needs_lab
from repository import TESTS
from same import same
from test_disk_replicas import run_job
from versions import needs

import tierkeep

pytestmark = pytest.mark.usefixtures("ram")


def unpack(name: str, folder: Path) -> Path:
    """Returns the run's directory."""
    (file,) = TESTS.glob(f"golden/*/{name}.tar.xz")
    with tarfile.open(file) as archive:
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


@pytest.mark.slow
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
    assert [info.step for info in tierkeep.Checkpointer(run).steps()] == [1, 3, 5]  # 3 has a tag.
    np.testing.assert_equal(tierkeep.load(run, 1), state(0, 1))


def assert_ram_resumes_without_its_second_node(folder: Path, ram: Path, ranks: Any) -> None:
    run, (first, _, last) = folder / "run", NODES
    # A run's directory in RAM is named after its path.
    name = f"run-{hashlib.sha256(bytes(run.resolve())).hexdigest()[:8]}"
    for node in (first, last):
        shutil.copytree(folder / node, ram / node / name, symlinks=True)

    def resume(rank: int) -> None:
        with job[rank] as ckpt:
            assert_resumes(ckpt, rank, 2)
            ckpt.save(3, state(rank, 3)).wait("peer", 60)

    with cluster({node: ram / node for node in (first, "spare", last)}, ram / "key") as sockets:
        job = ranks(run, sockets, "6" * 32)
        with ThreadPoolExecutor(len(job)) as pool:
            list(pool.map(resume, range(len(job))))


@pytest.mark.slow
def test_the_shards_of_a_lost_node_are_rebuilt_from_parity(tmp_path: Path, ram: Path) -> None:
    unpack("parity", tmp_path)
    shutil.rmtree(tmp_path / NODES[1])
    assert len(list(tmp_path.glob("*/_parity/*.xor"))) == 2
    assert not list(tmp_path.rglob("rank-00000[23]*.safetensors")), "no copy is left"
    assert_ram_resumes_without_its_second_node(tmp_path, ram, parity_job)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["replicas", "replicas_with_umask"])
def test_stored_replica_in_ram_replaces_a_lost_node(tmp_path: Path, ram: Path, name: str) -> None:
    run = unpack(name, tmp_path)
    assert any("umask" in it for it in records(tmp_path, "*/_held/*.json")) == ("umask" in name)
    assert not list(run.rglob("*.safetensors")), "no step is on disk"
    assert_ram_resumes_without_its_second_node(tmp_path, ram, replicas_job)


@needs("numpy", "1.26.1", "a reader for the pickles of NumPy 2")
def test_stored_packed_values_and_pickled_arrays_are_readable(tmp_path: Path) -> None:
    run = unpack("packed", tmp_path)
    (manifest,) = [file.read_text() for file in run.glob("0*/*/rank-*.json")]
    assert (manifest.count('{"packed":'), manifest.count('{"pickle":')) == (4, 1)
    for name in ("ls", "inspect", "verify"):
        command(name, run)
    assert same(tierkeep.load(run, allow_pickle=ARRAY_PICKLES), large_values())
    live = dict.fromkeys(large_values()) | {"array": (array := np.zeros(3, np.int64))}
    with tierkeep.Checkpointer(run, allow_pickle=ARRAY_PICKLES) as ckpt:
        ckpt.restore(live)
    assert same(live, large_values()) and live["array"] is array


def test_stored_timeline_is_reported_and_continued(tmp_path: Path) -> None:
    run = unpack("timeline", tmp_path)
    assert records(run, "_timeline/*.json")
    released = json.loads((tmp_path / "report.json").read_text())["seconds"]
    seconds = json.loads(command("report", run, "--json"))["seconds"]
    assert {key: seconds[key] for key in released} == pytest.approx(released)
    with tierkeep.Checkpointer(run) as ckpt:
        assert_resumes(ckpt, 0, 40)
        ckpt.save(41, state(0, 41))
    starts = json.loads(command("report", run, "--json"))["starts"]
    found = [(start["resumed_step"], start["steps_lost"], start["last_step"]) for start in starts]
    assert found == [(None, None, 27), (20, 7, 40), (40, 0, 41)]


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["out", "empty"])
def test_stored_folder_run_is_restored_and_continued(tmp_path: Path, folder: str) -> None:
    run = unpack("folder", tmp_path)
    command("verify", run)
    command("restore", run, "--step=1", "--to", tmp_path / "first")
    assert folder_jobs.read(tmp_path / "first") == folder_step(1)
    assert save_folder_step(run, tmp_path / folder, 3) == "step-2"
    assert folder_jobs.read(tmp_path / folder).items() >= folder_step(2).items()
    assert not folder_jobs.aside(tmp_path / folder)
    assert folder_jobs.saved_steps(run) == [2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["out", "empty"])
def test_stored_files_beside_the_steps_are_restored_and_kept(tmp_path, folder):
    run = unpack("other_files", tmp_path)
    (private,) = (it for it in run.glob("_files/0/chunks/*") if it.read_bytes() == b"log")
    stored = records(run, "_files/0/*.json")[-1]["files"]
    for name in OTHER_FILES:  # The archive has no times.
        os.utime(tmp_path / "out" / name, ns=(0, stored[name]["entry"]["file"]["modified_ns"]))
    command("verify", run, "--deep")
    assert save_folder_step(run, tmp_path / folder, 2) == "step-1"
    assert folder_jobs.read(tmp_path / folder) == OTHER_FILES | folder_step(1) | folder_step(2)
    command("restore", run, "--to", tmp_path / "copy")
    assert folder_jobs.read(tmp_path / "copy") == OTHER_FILES | folder_step(2)
    assert private.stat().st_mode & 0o077 == 0


@pytest.mark.slow
@pytest.mark.parametrize("tiers", ["disk", "bucket", "both"])
def test_stored_leases_of_a_killed_job_keep_no_start_out(tmp_path, tiers):
    run = unpack("leases", tmp_path)
    assert list(tmp_path.glob("bucket/run/attempts/*.live"))
    assert any('"renewals"' in lock.read_text() for lock in run.glob("_locks/*"))
    address = run if tiers == "disk" else f"file://{tmp_path}/bucket/run"
    command("verify", address)
    with tierkeep.Checkpointer(address, disk=tmp_path if tiers == "both" else None) as ckpt:
        assert_resumes(ckpt, 0, 2)
        ckpt.save(3, state(0, 3))
    np.testing.assert_equal(tierkeep.load(address), state(0, 3))


def test_stored_save_after_a_stop_is_not_resumed(tmp_path: Path) -> None:
    run = unpack("after_stop", tmp_path)
    (manifest,) = records(run, f"{9:020}/*/rank-000000.json")
    assert "tierkeep.stopped_at:3" in manifest["meta"]["tags"]
    command("verify", run)
    np.testing.assert_equal(tierkeep.load(run, 9), state(0, 9))
    with tierkeep.Checkpointer(run) as ckpt:
        assert_resumes(ckpt, 0, 3)


def test_stored_retention_of_an_earlier_start_keeps_its_steps(tmp_path: Path) -> None:
    run = unpack("earlier_retention", tmp_path)
    assert "keep_every" in records(run, "attempts/*.json")[-1]["start"]["disk_keeps"]["earlier"]
    with tierkeep.Checkpointer(run, keep_last=1) as ckpt:
        assert_resumes(ckpt, 0, 7)
        for step in (8, 9):
            ckpt.save(step, state(0, step)).wait("disk")
    assert [int(step.name) for step in sorted(run.glob("0*"))] == [2, 4, 8, 9]


def test_stored_run_that_has_left_nan_behind_does_not_return_to_it(tmp_path: Path) -> None:
    run = unpack("non_finite", tmp_path)
    assert records(run, "attempts/*.json")[-1]["start"]["non_finite"]["step"] == 6
    command("verify", run)
    live = {"w": np.zeros(4)}
    with tierkeep.Checkpointer(run) as ckpt:
        assert ckpt.restore(live).step == 4
    assert live["w"].tolist() == [4] * 4


def test_stored_removal_keeps_a_disk_from_bringing_the_run_back(tmp_path: Path) -> None:
    on_disk = unpack("removed", tmp_path)
    assert records(tmp_path, "bucket/run/attempts/*.json")[-1]["start"]["removal"]["hosts"]
    assert records(on_disk, "0*/*/rank-000000.json")
    with tierkeep.Checkpointer(f"file://{tmp_path}/bucket/run", disk=tmp_path) as ckpt:
        assert ckpt.restore(state(0, 0)) is None


def test_stored_rollback_is_not_repeated(tmp_path: Path) -> None:
    run = unpack("rolled_back", tmp_path)
    assert any("rollbacks" in it.read_text() for it in run.glob(f"{2:020}/*/rank-000000.json"))
    with tierkeep.Checkpointer(run) as ckpt:
        assert_resumes(ckpt, 0, 2, rollback_to=1)


def test_stored_rollback_counts_after_its_checkpoint_is_gone(tmp_path: Path) -> None:
    run = unpack("rolled_back", tmp_path)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state(0, 0), step=1, rollback=True)
    shutil.rmtree(run / f"{2:020}")
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state(0, 0))
        ckpt.save(4, state(0, 4))
    with tierkeep.Checkpointer(run) as ckpt:
        assert_resumes(ckpt, 0, 4, rollback_to=1)


def test_stored_compressed_payload_is_readable(tmp_path: Path) -> None:
    unpack("compressed", tmp_path)
    (payload,) = tmp_path.glob("bucket/run/0*/*/*.packed")
    assert payload.stat().st_size < compressible()["w"].nbytes / 2
    np.testing.assert_equal(tierkeep.load(f"file://{tmp_path}/bucket/run"), compressible())


def test_stored_sparse_tensor_and_generator_resume(tmp_path: Path) -> None:
    run = unpack("torch_values", tmp_path)
    manifest = next(run.glob("0*/*/rank-000000.json")).read_text()
    assert "tierkeep:Sparse" in manifest and "tierkeep:State" in manifest
    live, saved = torch_values(1), torch_values(2)
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(live)
    assert live["sparse"].to_dense().equal(saved["sparse"].to_dense())
    assert live["generator"].get_state().equal(saved["generator"].get_state())


@pytest.mark.parametrize(("name", "first"), [("model_groups", 2), ("complete_groups", 1)])
def test_stored_unfinished_group_of_models_loses_no_file(tmp_path, name, first):
    """If the release has not recorded the last complete versions, the newest ones return."""
    run = unpack(name, tmp_path)
    assert records(run, "_files/0/*.json")[-1]["groups"][0]["unwritten"] == [MODELS[1]]
    job = folder_jobs.Wrapper(run, tmp_path / "out", *folder_jobs.DONE)
    resumed = job.started()
    folder_jobs.end(job, code=1)
    assert resumed == "step-1"
    assert [(tmp_path / "out" / it).read_text() for it in MODELS] == [f"start {first}", "start 1"]


def test_stored_step_of_a_break_is_loaded_but_not_resumed(tmp_path):
    run = unpack("left_loop", tmp_path)
    (manifest,) = records(run, f"{3:020}/*/rank-000000.json")
    assert "tierkeep.left_loop" in manifest["meta"]["tags"]
    np.testing.assert_equal(tierkeep.load(run), state(0, 3))
    with tierkeep.Checkpointer(run) as ckpt:
        assert_resumes(ckpt, 0, 2)


def test_stored_retention_and_rollbacks_apply_to_the_next_start(tmp_path):
    unpack("recorded_settings", tmp_path)
    record = records(tmp_path, "bucket/run/attempts/*.json")[-1]
    assert record["retention"]["keep_every"] == 2 and record["start"]["rollbacks"]
    url = f"file://{tmp_path}/bucket/run"
    with tierkeep.Checkpointer(url) as ckpt:
        assert_resumes(ckpt, 0, 5, rollback_to=2)
        for step in (6, 7, 8, 9):
            ckpt.save(step, state(0, step)).wait("object")
    kept = [it.step for it in tierkeep.steps(url) if it.complete and it.in_lineage]
    assert kept == [2, 4, 6, 8, 9]


@pytest.mark.system
def test_stored_disk_replicas_replace_a_lost_node(tmp_path: Path) -> None:
    needs_lab()
    unpack("disk_replicas", tmp_path)
    assert len(records(tmp_path, "n*/_replicas/record.json")) == 3
    assert len(records(tmp_path, f"n*/{1:020}/*/rank-000000.json")) == 2
    with lab(3) as made:
        for node in made.nodes[1:]:
            shutil.copytree(tmp_path / node.name, node.root / "disk/run", symlinks=True)
        run_job(made.nodes, "roll back")
