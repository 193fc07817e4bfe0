"""Restarts while the bucket is down: a job goes back by itself, but never starts over."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from agents import COMMAND
from polling import until

import tierkeep


@contextlib.contextmanager
def outage(bucket: Path) -> Iterator[None]:
    """A link to itself fails every request at once. The path never goes missing, because a
    background write would create it again.
    """

    def point_at(target: Path) -> None:
        (link := bucket.with_name("next")).symlink_to(target)
        link.replace(bucket)

    store = bucket.readlink()
    point_at(bucket)
    try:
        yield
    finally:
        point_at(store)


@pytest.fixture
def bucket(tmp_path):
    (tmp_path / "store").mkdir()
    (tmp_path / "bucket").symlink_to(tmp_path / "store")
    return tmp_path / "bucket"


@pytest.fixture
def open_on(tmp_path, ram, bucket):
    """Opens a run whose step 1 is in the bucket, and on the disk "old"."""

    def opened(disk):
        return tierkeep.Checkpointer(
            f"file://{bucket}/gpt",
            disk=tmp_path / disk,
            ram_dir=ram / disk,
            agent=False,
            timeouts_s={"attempt_wait_s": 0.5},
        )

    with opened("old") as ckpt:
        ckpt.restore(state_at(0))
        ckpt.save(1, state_at(1)).wait("object", 60)
    return opened


def state_at(step):
    return {"a": np.full(4, step)}


@pytest.mark.parametrize(("variable", "argument"), [("", None), ("1", None), ("", True)])
def test_start_skips_missing_storage_but_never_restarts_at_step_0(
    bucket, open_on, variable, argument, monkeypatch, caplog
):
    monkeypatch.setenv("TIERKEEP_ACCEPT_OLDER", variable)
    with open_on("old") as old, open_on("new") as new:
        with outage(bucket):
            assert old.restore(state_at(0)).step == 1
            with pytest.raises(tierkeep.UnavailableError, match="does not start at step 0"):
                new.restore(state_at(0), accept_older=argument)
        assert new.restore(state_at(0)).step == 1
    assert "the restore skipped the object tier" in caplog.text


def test_run_that_began_on_an_empty_mount_point_does_not_replace_the_buckets(open_on, tmp_path):
    store = tmp_path / "store"
    mounted = store.rename(tmp_path / "mounted")
    store.mkdir()
    with open_on("new") as ckpt:
        ckpt.save(7, state_at(7))
    (store / "gpt").rename(tmp_path / "first")
    with open_on("third") as ckpt:
        ckpt.restore(state_at(0))
    with open_on("running") as ckpt:
        (store / "gpt").rename(tmp_path / "second")
        ckpt.restore(state_at(0))
        (link := tmp_path / "link").symlink_to(mounted)
        link.replace(tmp_path / "bucket")
        with pytest.raises(tierkeep.FencedError):
            ckpt.save(9, state_at(9)).wait("object", 60)
    with open_on("new") as ckpt, pytest.raises(tierkeep.InvalidError, match="the bucket's run"):
        ckpt.restore(state_at(0))
    with open_on("third") as ckpt:
        assert ckpt.restore(state_at(0)).step == 1


def test_node_with_an_earlier_run_of_the_url_follows_the_bucket(tmp_path, ram):
    url = f"file://{tmp_path}/gpt"
    for node, resumed, step in [("a", None, 7), ("b", None, 1), ("a", 1, 2), ("b", 2, 3)]:
        with tierkeep.Checkpointer(url, ram_dir=ram / node, agent=False) as ckpt:
            found = ckpt.restore(state_at(0))
            assert (found and found.step) == resumed
            ckpt.save(step, state_at(step))
        if step == 7:
            (tmp_path / "gpt").rename(tmp_path / "deleted")


def test_start_on_other_nodes_skips_a_step_that_the_last_one_found_damaged(open_on, bucket):
    with open_on("old") as ckpt:
        ckpt.restore(state_at(0))
        ckpt.save(2, state_at(2))
    (shard,) = bucket.glob("gpt/0*2/*/*.safetensors")
    shard.write_bytes(bytes(shard.stat().st_size))
    with open_on("second") as ckpt, pytest.raises(tierkeep.CorruptError):
        ckpt.restore(state_at(0))
    for disk, step in [("third", 1), ("old", 2)]:
        with open_on(disk) as ckpt:
            assert ckpt.restore(state_at(0)).step == step


def test_new_run_starts_in_an_outage_only_if_it_is_fresh(bucket, ram):
    with tierkeep.Checkpointer(f"file://{bucket}/new", fresh=True) as ckpt, outage(bucket):
        assert ckpt.restore(state_at(0), accept_older=True) is None


@pytest.mark.parametrize("accept_older", [None, False, True])
def test_every_job_keeps_its_lease(bucket, open_on, accept_older):
    with open_on("old") as ckpt:
        ckpt.restore(state_at(0), accept_older=accept_older)
        until(lambda: list(bucket.glob("gpt/attempts/00000002-*.live")))


def test_explicit_no_refuses_the_fallback(bucket, open_on, monkeypatch):
    with open_on("old") as ckpt, outage(bucket):
        with pytest.raises(tierkeep.UnavailableError, match="TIERKEEP_ACCEPT_OLDER=1"):
            ckpt.restore(state_at(0), accept_older=False)
        monkeypatch.setenv("TIERKEEP_ACCEPT_OLDER", "0")
        with pytest.raises(tierkeep.UnavailableError, match="TIERKEEP_ACCEPT_OLDER=1"):
            ckpt.restore(state_at(0))
        assert ckpt.restore(state_at(0), step=1, rollback=True, accept_older=True).step == 1


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(("there", "here"), [(1, 1), (2, 1), (1, 3)])
def test_start_without_the_bucket_gives_way_to_the_cluster_that_has_continued_there(
    bucket, open_on, there, here, tmp_path, caplog
):
    with open_on("new") as ckpt:
        ckpt.restore(state_at(0))
        ckpt.save(50, state_at(50)).wait("object", 60)
        for _ in range(1, there):
            ckpt.restore(state_at(0))
    with contextlib.suppress(tierkeep.FencedError), open_on("old") as ckpt:
        with outage(bucket):
            for _ in range(here):
                assert ckpt.restore(state_at(0)).step == 1
            save = ckpt.save(2, state_at(2))
            save.wait("disk", 60)
        with pytest.raises(tierkeep.FencedError, match="start the job again"):
            save.wait("object", 60)
    for disk, step in [("old", 50), ("new", 51), ("old", 52)]:
        with open_on(disk) as ckpt:
            state = state_at(0)
            assert ckpt.restore(state).step == state["a"][0] == step
            ckpt.save(step + 1, state_at(step + 1)).wait("object", 60)
    assert "another history of this run" in caplog.text
    assert tierkeep.load(tmp_path / "old/gpt", step=2, attempt=1 + here)["a"][0] == 2


@pytest.mark.slow
@pytest.mark.parametrize("starts_between", [0, 1])
def test_step_of_a_history_that_was_given_up_can_be_copied_and_rolled_back_to(
    bucket, open_on, starts_between, tmp_path
):
    with open_on("new") as ckpt:
        ckpt.restore(state_at(0))
    with contextlib.suppress(tierkeep.FencedError), open_on("old") as ckpt, outage(bucket):
        ckpt.restore(state_at(0))
        ckpt.save(500, state_at(500)).wait("disk", 60)
        folder = ckpt.settings["destination"]
    for _ in range(starts_between):
        with open_on("old") as ckpt:
            assert ckpt.restore(state_at(0)).step == 1
    command = [COMMAND, "restore", folder, "--attempt", "2"]
    subprocess.run([*command, "--to", tmp_path / "copy"], check=True)
    assert tierkeep.load(tmp_path / "copy")["a"][0] == 500
    rollback = {"step": 500, "attempt": 2, "rollback": True}
    for disk, how in [("old", rollback), ("new", {}), ("old", {})]:
        with open_on(disk) as ckpt:
            state = state_at(0)
            assert ckpt.restore(state, **how).step == state["a"][0] == 500
    assert tierkeep.load(f"file://{bucket}/gpt", step=1)["a"][0] == 1


def test_misspelled_value_of_the_variable_that_allows_older_steps_is_rejected(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIERKEEP_ACCEPT_OLDER", "ture")
    with tierkeep.Checkpointer(run) as ckpt, pytest.raises(tierkeep.InvalidError, match="1 or 0"):
        ckpt.restore({"a": np.ones(4)})


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("ranks", "keeps", "lacking", "lost"),
    [
        pytest.param(1, {"keep_every": 2}, [2, 40], [], id="the disk keeps them"),
        pytest.param(1, {"keep_every": 2}, [1, 3], [], id="only the bucket keeps them"),
        pytest.param(1, {"keep_last": 99}, [1, 40], [], id="the disk keeps them for now"),
        pytest.param(1, {"keep_every": 2}, range(1, 35, 2), [], id="many"),
        pytest.param(2, {"keep_every": 2}, [1, 2, 40], [], id="two ranks", marks=pytest.mark.long),
    ],
)
@pytest.mark.parametrize("times_out", [False, pytest.param(True, marks=pytest.mark.long)])
def test_start_in_an_outage_uploads_old_kept_steps_behind_many_that_the_bucket_has(
    tmp_path, bucket, caplog, ranks, keeps, lacking, lost, times_out
):
    options = {"disk": tmp_path / "disk", "object_keep_every": 1, "world_size": ranks}

    @contextlib.contextmanager
    def job(**more):
        url = f"file://{bucket}/gpt"
        ckpts = [tierkeep.Checkpointer(url, rank=n, **options, **more) for n in range(ranks)]
        with ThreadPoolExecutor(ranks) as pool:
            yield lambda call: list(pool.map(call, ckpts))
            list(pool.map(tierkeep.Checkpointer.close, ckpts))

    def save(step, level):
        on_all(lambda ckpt: ckpt.save(step, state_at(step)).wait(level, 200))

    saved = sorted({*lacking, *range(2, 72, 2)})
    with job(keep_every=1) as on_all:
        for step in saved:
            save(step, "object")
    for step in lacking:
        (bucket / f"gpt/{step:020}").rename(tmp_path / f"lost-{step}")

    waits = {"attempt_wait_s": 0.5} if ranks == 1 else {}
    with job(**keeps, timeouts_s=waits | ({"object_wait_s": 2} if times_out else {})) as on_all:
        with outage(bucket):
            on_all(lambda ckpt: ckpt.restore(state_at(0)))
            with pytest.raises(tierkeep.TierkeepError) if times_out else contextlib.nullcontext():
                save(71, "object" if times_out else "disk")
            save(72, "disk")
            save(73, "disk")  # Retention has run by then.
        save(74, "object")
    uploaded = [int(seal.parts[-3]) for seal in bucket.glob("gpt/*/*/CHECKPOINT.json")]
    assert sorted(uploaded + lost) == [*saved, 71, 72, 73, 74]
    assert [int(text.split()[1]) for text in caplog.messages if "skips it" in text] == lost
