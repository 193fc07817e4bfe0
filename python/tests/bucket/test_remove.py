"""`tierkeep rm` and `tierkeep.remove` for a run in a bucket: on an S3 server, and under file://."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import pty
import shutil
import subprocess
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3
import pytest
import servers
from agents import COMMAND, Agent
from polling import until
from processes import ended, python, start

import tierkeep

pytestmark = pytest.mark.system

_PREFIXES = itertools.count()

KILLED = """
    import json, os, sys, tierkeep
    ckpt = tierkeep.Checkpointer(sys.argv[1], **json.loads(sys.argv[2]), object_every=2)
    ckpt.restore({"step": 0})
    ckpt.save(2, {"step": 2}).wait("object", 60)
    ckpt.save(3, {"step": 3}).wait("ram", 60)
    os.kill(os.getpid(), 9)
"""


class Folder:
    """A bucket under file://. Names are relative to `root`."""

    def __init__(self, path: Path) -> None:
        path.mkdir()
        self.path = path
        self.root = f"file://{path}"
        self.options: dict[str, str] = {}

    def names(self) -> set[str]:
        return {str(it.relative_to(self.path)) for it in self.path.rglob("*") if it.is_file()}

    def put(self, name: str) -> None:
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_text("mine")


class S3:
    """The same on the server."""

    def __init__(self, options: dict[str, str]) -> None:
        self.prefix = f"remove-{next(_PREFIXES)}/"
        self.root = f"s3://{servers.BUCKET}/{self.prefix[:-1]}"
        self.options = dict(options)
        self.client = boto3.client(
            "s3",
            endpoint_url=options["aws_endpoint"],
            aws_access_key_id=servers.KEY,
            aws_secret_access_key=servers.SECRET,
            region_name=options["aws_region"],
        )

    def names(self) -> set[str]:
        found = self.client.list_objects_v2(Bucket=servers.BUCKET, Prefix=self.prefix)
        keys = (it["Key"].removeprefix(self.prefix) for it in found.get("Contents", []))
        return {key for key in keys if key and not key.endswith("/")}

    def put(self, name: str) -> None:
        self.client.put_object(Bucket=servers.BUCKET, Key=self.prefix + name, Body=b"mine")


Bucket = Folder | S3


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    with servers.s3(tmp_path_factory.mktemp("s3")) as options:
        yield options


@pytest.fixture
def folder(ram: Path, tmp_path: Path) -> Folder:
    return Folder(tmp_path / "bucket")


@pytest.fixture
def s3(ram: Path, server: dict[str, str]) -> S3:
    return S3(server)


@pytest.fixture(params=["folder", "s3"])
def bucket(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(request.param)


def open_(bucket: Bucket, name: str = "gpt", **more: Any) -> tierkeep.Checkpointer:
    url = f"{bucket.root}/{name}"
    return tierkeep.Checkpointer(url, storage_options=bucket.options or None, **more)


def train(bucket: Bucket, name: str = "gpt", **more: Any) -> None:
    with open_(bucket, name, **more) as ckpt:
        ckpt.restore({"step": 0})
        for step in (1, 2):
            ckpt.save(step, {"step": step}).wait("object", 60)
        ckpt.pin(2)


def resumes(bucket: Bucket, name: str = "gpt", **more: Any) -> int | None:
    with open_(bucket, name, **more) as ckpt:
        found = ckpt.restore({"step": 0})
    return found.step if found else None


def command(
    bucket: Bucket, verb: str, name: str, *flags: object, code: int = 0, answer: str | None = None
) -> str:
    """Returns all output. With an `answer`, the command has a terminal."""
    options = [f"--option={key}={value}" for key, value in bucket.options.items()]
    words = [COMMAND, verb, f"{bucket.root}/{name}", *options, *map(str, flags)]
    if answer is None:
        done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr
    ours, theirs = pty.openpty()
    with os.fdopen(ours, "r+b", buffering=0) as terminal:
        terminal.write(answer.encode())
        found = subprocess.run(words, stdin=theirs, stdout=theirs, stderr=theirs).returncode
        os.write(theirs, b"\0")
        output = b"".join(iter(lambda: terminal.read(1), b"\0")).decode()
        os.close(theirs)
    assert found == code, output
    return output


def rm(bucket: Bucket, *flags: object, **more: Any) -> str:
    return command(bucket, "rm", "gpt", *flags, **more)


def edit_records(root: Path, old: str, new: str) -> None:
    for file in [*root.glob("attempts/*.json"), *root.glob("attempts/*.copy")]:
        text = file.read_text()
        assert old in text
        rest = text.replace(old, new)[len('{"checksum":"00000000') :]
        checksum = zlib.crc32(f'{{"checksum":"00000000{rest}'.encode())
        file.unlink()
        file.write_text(f'{{"checksum":"{checksum:08x}{rest}')


def test_rm_deletes_only_the_objects_of_its_run(bucket: Bucket) -> None:
    others = ["gpt2", "gpt/eval", "gpt/bad"]
    for name in others:
        train(bucket, name)
    mine = ["notes.txt", "attempts/plan.json", f"{2:020}/plot.png", "_files/readme.md"]
    for name in mine:
        bucket.put(f"gpt/{name}")
    before = bucket.names()
    train(bucket)
    everything = bucket.names()
    assert "would remove" in rm(bucket, "--dry-run")
    assert bucket.names() == everything
    output = rm(bucket, "--yes")
    assert bucket.names() == before
    assert all(name in output for name in [*mine, "gpt/eval/", "gpt/bad/"]), output
    rm(bucket, "--yes", code=3)
    assert [resumes(bucket, name) for name in [*others, "gpt"]] == [2, 2, 2, None]


def test_prefix_of_other_runs_is_no_run(bucket: Bucket) -> None:
    train(bucket, "gpt/a")
    train(bucket, "gpt/b")
    before = bucket.names()
    assert "a/, b/" in rm(bucket, "--yes", "--force", code=3)
    assert bucket.names() == before


@pytest.mark.parametrize("has_disk", [False, True])
def test_killed_job_begins_at_step_0_after_remove(
    bucket: Bucket, ram: Path, tmp_path: Path, has_disk: bool
) -> None:
    url = f"{bucket.root}/gpt"
    disk = {"disk": str(tmp_path / "disk")} if has_disk else {}
    options = bucket.options or None
    ended(python(KILLED, url, json.dumps({"storage_options": options, **disk})))
    before = bucket.names()
    assert tierkeep.remove(url, storage_options=options, dry_run=True).steps == [2, 3]
    assert bucket.names() == before
    removed = tierkeep.remove(url, storage_options=options)
    assert (removed.objects, removed.left, removed.unreached) == (len(before), [], [])
    assert not bucket.names() and not list(ram.glob("gpt-*")) and not list(tmp_path.glob("disk/*"))
    with pytest.raises(tierkeep.CheckpointNotFoundError):
        tierkeep.remove(url, storage_options=options)
    assert resumes(bucket, **disk) is None


def test_live_run_is_refused_also_from_another_machine(bucket: Bucket, ram: Path) -> None:
    with open_(bucket) as ckpt:
        ckpt.restore({"step": 0})
        ckpt.save(1, {"step": 1}).wait("object", 60)
        assert "stop its job" in rm(bucket, "--yes", code=5)
        assert "stop its job" in rm(bucket, "--yes", "--force", f"--ram-dir={ram}/other", code=5)
        ckpt.save(2, {"step": 2}).wait("object", 60)
    assert resumes(bucket) == 2


@pytest.mark.parametrize("has_disk", [False, True])
def test_run_of_an_agent_is_removed(
    folder: Folder, agent: Agent, ram: Path, tmp_path: Path, has_disk: bool
) -> None:
    disk = {"disk": tmp_path / "disk"} if has_disk else {}
    with open_(folder, **disk) as ckpt:
        ckpt.save(1, {"step": 1}).wait("object", 60)
        assert ckpt.settings["agent"]
        rm(folder, "--yes", code=5)
    rm(folder, "--yes")
    assert not folder.names() and not list(ram.glob("gpt-*")) and not list(tmp_path.glob("disk/*"))
    assert resumes(folder, **disk) is None


def test_agent_does_not_upload_a_removed_run_again(folder: Folder, agent: Agent, ram: Path) -> None:
    ended(python(KILLED, f"{folder.root}/gpt", "{}"))

    def is_removed() -> bool:  # The agent first stores the last step of the killed job.
        with contextlib.suppress(tierkeep.FencedError):
            return bool(tierkeep.remove(f"{folder.root}/gpt"))
        return False

    until(is_removed, "the removal")
    assert not folder.names() and not list(ram.glob("gpt-*"))
    assert resumes(folder) is None


def test_run_of_several_ranks_leaves_nothing(folder: Folder, ram: Path, tmp_path: Path) -> None:
    script = """
        import sys, tierkeep
        with tierkeep.Checkpointer(sys.argv[1], disk=sys.argv[2], ranks=[0]) as ckpt:
            loop = ckpt.loop({"n": 0}, 3)
            open(sys.argv[3], "rw"[ckpt.rank]).close()  # A barrier, as training has in each step.
            for step in loop:
                pass
    """
    os.mkfifo(barrier := tmp_path / "barrier")
    ranks = start(2, script, f"{folder.root}/gpt", tmp_path / "disk", barrier)
    assert [ended(rank)[0] for rank in ranks] == [0, 0]
    assert "note:" not in rm(folder, "--yes")
    assert not [*folder.path.iterdir(), *tmp_path.glob("disk/*"), *ram.glob("gpt-*")]


def test_gc_after_a_reset_names_the_command_that_deletes_the_run(folder: Folder) -> None:
    train(folder)
    assert "tierkeep rm" in command(folder, "reset", "gpt")
    assert "tierkeep rm" in command(folder, "gc", "gpt", "--abandoned")


def test_rm_asks_on_a_terminal(folder: Folder) -> None:
    train(folder)
    before = folder.names()
    for answer in ("n\n", "\n", "\x04"):
        output = rm(folder, answer=answer, code=1)
        assert "steps 1 to 2" in output and "[y/N]" in output and folder.names() == before
    rm(folder, answer="y\n")
    assert not list(folder.path.iterdir())


def test_rm_without_a_terminal_changes_nothing(folder: Folder, ram: Path) -> None:
    ended(python(KILLED, f"{folder.root}/gpt", "{}"))
    before = folder.names()
    assert "--yes" in rm(folder, f"--disk={ram}/disk", code=2)
    assert "--yes" in rm(folder, code=2)
    assert "would remove" in rm(folder, "--dry-run")
    assert folder.names() == before and resumes(folder) == 3


@pytest.mark.parametrize("is_same_endpoint", [True, False])
def test_deleted_prefix_does_not_come_back_from_ram(s3: S3, is_same_endpoint: bool) -> None:
    ended(python(KILLED, f"{s3.root}/gpt", json.dumps({"storage_options": s3.options})))
    for name in s3.names():
        s3.client.delete_object(Bucket=servers.BUCKET, Key=s3.prefix + name)
    if is_same_endpoint:
        assert resumes(s3) is None
        return
    s3.options["aws_endpoint"] = s3.options["aws_endpoint"].replace("127.0.0.1", "localhost")
    with pytest.raises(tierkeep.UnavailableError, match="endpoint"):
        resumes(s3)


def test_rm_deletes_the_results_of_tierkeep_run(bucket: Bucket, tmp_path: Path) -> None:
    out = tmp_path / "out"
    script = f"mkdir -p {out}/step-1; cd {out}; echo 1 > step-1/w; touch step-1/DONE; echo 2 > log"
    steps = ["--folder", out, "--steps=step-{step}", "--done=DONE"]
    command(bucket, "run", "gpt", *steps, "--", "sh", "-c", script)
    command(bucket, "reset", "gpt")
    assert any("/chunks/" in name for name in bucket.names())
    assert "output folder" in rm(bucket, "--yes")
    assert not bucket.names()


def test_rm_of_the_local_folder_names_the_bucket(folder: Folder, tmp_path: Path) -> None:
    train(folder, disk=tmp_path)
    done = subprocess.run([COMMAND, "rm", tmp_path / "gpt"], capture_output=True, text=True)
    assert done.returncode == 0 and f"`tierkeep rm {folder.root}/gpt`" in done.stderr
    assert tierkeep.latest_step(f"{folder.root}/gpt") == 2


def test_rm_aborts_only_the_uploads_of_its_run(s3: S3) -> None:
    train(s3)
    payload = f"{3:020}/00000001-0123abcd/rank-000000-0123abcd.safetensors"
    others = {f"{s3.prefix}{name}" for name in (f"gpt2/{payload}", f"gpt/a/{payload}", "gpt/big")}
    for key in [*others, f"{s3.prefix}gpt/{payload}"]:
        s3.client.create_multipart_upload(Bucket=servers.BUCKET, Key=key)
    assert "1 unfinished upload" in rm(s3, "--yes")
    left = s3.client.list_multipart_uploads(Bucket=servers.BUCKET, Prefix=s3.prefix)
    assert {upload["Key"] for upload in left["Uploads"]} == others


def test_local_folder_of_another_run_stays(folder: Folder, tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    train(folder, "other/gpt", disk=disk)
    train(folder, disk=disk)
    assert f"{disk}/gpt" in rm(folder, "--yes", f"--disk={disk}").split("note:")[1]
    assert [it.name for it in disk.iterdir()] == ["gpt"]
    assert tierkeep.latest_step(disk / "gpt") == 2


def test_local_folder_that_went_on_without_the_bucket_stays(folder: Folder, tmp_path: Path) -> None:
    train(folder, disk=tmp_path)
    with tierkeep.Checkpointer(tmp_path / "gpt") as ckpt:
        ckpt.restore({"step": 0})
        ckpt.save(3, {"step": 3})
    assert tierkeep.remove(f"{folder.root}/gpt").left == [str(tmp_path / "gpt")]
    assert not folder.names() and tierkeep.latest_step(tmp_path / "gpt") == 3


def test_copy_on_another_machine_does_not_bring_the_run_back(
    folder: Folder, tmp_path: Path
) -> None:
    disk = tmp_path / "disk"
    train(folder, disk=disk)
    for root in (folder.path, disk):
        edit_records(root / "gpt", f'"host":"{os.uname().nodename}"', '"host":"far"')
    disk.rename(tmp_path / "away")
    assert "far" in rm(folder, "--yes")
    assert "far" in rm(folder, "--yes")
    assert not any("rank-" in name for name in folder.names())
    shutil.copytree(folder.path, tmp_path / "removed")
    (tmp_path / "away").rename(disk)
    assert resumes(folder, disk=disk) is None
    assert not any("rank-" in name for name in folder.names())

    for path in (disk, folder.path):
        shutil.rmtree(path)
    shutil.copytree(tmp_path / "removed", folder.path)
    with open_(folder) as ckpt:  # As in any new run, a save needs no restore before it.
        ckpt.save(1, {"step": 1})

    shutil.rmtree(folder.path)
    (tmp_path / "removed").rename(folder.path)
    rm(folder, "--yes", "--force")
    assert not folder.names()


def test_disk_of_an_earlier_release_must_be_named(folder: Folder, tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    train(folder, disk=disk, ram_dir=tmp_path / "lost-ram")
    for root in (folder.path, disk):
        edit_records(root / "gpt", '"destination":', '"unknown":')
    assert "--disk" in rm(folder, "--yes") and folder.names()
    rm(folder, "--yes", f"--disk={disk}")
    assert not folder.names() and not list(disk.iterdir())


def test_run_with_damaged_records_is_removed(folder: Folder) -> None:
    train(folder)
    for file in folder.path.glob("gpt/attempts/*"):
        file.write_text("damaged")
    rm(folder, "--yes")
    assert not folder.names()
