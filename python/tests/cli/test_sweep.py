"""`tierkeep ls` of a folder or a bucket prefix that contains runs."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import boto3
import numpy as np
import pytest
import servers
from lab import COMMAND

import tierkeep

pytestmark = pytest.mark.system

KILLED = """
import os, sys, tierkeep
tier = "object" if "://" in sys.argv[1] else "disk"
ckpt = tierkeep.Checkpointer(sys.argv[1], **{f"{tier}_every": 2})
ckpt.restore({"n": 0})
ckpt.save(2, {"n": 2}).wait(tier)
ckpt.save(3, {"n": 3})
os.kill(os.getpid(), 9)
"""


@pytest.fixture(params=["folder", "file", "s3"])
def root(
    request: pytest.FixtureRequest, ram: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[str]:
    if request.param != "s3":
        yield f"{'file://' * (request.param == 'file')}{tmp_path}/sweep"
        return
    with servers.s3(tmp_path / "s3") as options:
        for name, value in options.items():
            monkeypatch.setenv(name.upper(), value)
        yield f"s3://{servers.BUCKET}/sweep"


def ls(*words: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run([COMMAND, "ls", *map(str, words)], capture_output=True, text=True)


def train(run: str, losses: list[float], **settings: Any) -> None:
    state = {"w": np.zeros(8)}
    with tierkeep.Checkpointer(run, keep_last=2, **settings) as ckpt:
        ckpt.restore(state)
        for step, loss in enumerate(losses, 11 if "resume_from" in settings else 1):
            ckpt.save(step, state, metrics={"loss": loss}).wait(
                "object" if "://" in run else "disk"
            )


def overwrite(root: str, suffixes: tuple[str, ...], below: str) -> None:
    """Damages the files with these suffixes."""
    if not root.startswith("s3://"):
        for file in Path(root.removeprefix("file://"), below).rglob("*"):
            if file.name.endswith(suffixes):
                file.unlink()
                file.write_text("damaged")
        return
    client = boto3.client(
        "s3",
        endpoint_url=os.environ["AWS_ENDPOINT"],
        aws_access_key_id=servers.KEY,
        aws_secret_access_key=servers.SECRET,
    )
    for it in client.list_objects_v2(Bucket=servers.BUCKET, Prefix=f"sweep/{below}/")["Contents"]:
        if it["Key"].endswith(suffixes):
            client.put_object(Bucket=servers.BUCKET, Key=it["Key"], Body=b"damaged")


def test_each_row_agrees_with_ls_of_its_run(root: str, ram: Path) -> None:
    train(f"{root}/lr-0.1/seed-10", [3, 1, 2, 4], keep_best=1, metric="loss", mode="min")
    train(f"{root}/lr-0.1/seed-2", [3, 5, 2, 4], keep_best=2, metric="loss", mode="max")
    train(f"{root}/lr-0.03", [1, float("nan")])
    train(f"{root}/lr-3e-4", [1], resume_from=f"{root}/lr-0.1/seed-2")
    train(f"{root}/bad-step", [1, 2])
    overwrite(root, (".safetensors",), f"bad-step/{2:020}")
    train(f"{root}/bad-record", [1])
    overwrite(root, (".json", ".copy"), "bad-record/attempts")
    for copy in ram.glob("bad-record-*"):
        shutil.rmtree(copy)
    with contextlib.suppress(KeyError), tierkeep.Checkpointer(f"{root}/failed") as ckpt:
        ckpt.restore({"n": 0})
        raise KeyError
    subprocess.run([sys.executable, "-c", KILLED, f"{root}/killed"], check=False)
    is_folder = "://" not in root
    if is_folder:
        Path(root, "empty/attempts").mkdir(parents=True)
        Path(root, "notes.txt").touch()

    with tierkeep.Checkpointer(f"{root}/running") as ckpt:
        ckpt.restore({"n": 0})
        ckpt.save(7, {"n": 7}).wait("disk" if is_folder else "object")
        table = ls(root)
        rows = {row["name"]: row for row in json.loads(ls(root, "--json").stdout)["runs"]}

    assert [(name, row["state"], row["step"]) for name, row in rows.items()] == [
        ("bad-record", "damaged", None),
        ("bad-step", "damaged", 1),
        ("failed", "failed", None),
        ("killed", "killed" if is_folder else "unknown", 3),
        ("lr-3e-4", "closed", 11),
        ("lr-0.03", "closed", 2),
        ("lr-0.1/seed-2", "closed", 4),
        ("lr-0.1/seed-10", "closed", 4),
        ("running", "running" if is_folder else "unknown", 7),
    ]
    assert {name: row["best"] for name, row in rows.items() if row["best"]} == {
        "lr-0.1/seed-2": {"metric": "loss", "mode": "max", "value": 5, "step": 2},
        "lr-0.1/seed-10": {"metric": "loss", "mode": "min", "value": 1, "step": 2},
    }
    assert rows["lr-3e-4"]["branch_of"]["step"] == 4
    for row in rows.values():
        own = json.loads(ls(row["destination"], "--json").stdout)
        resume = next((it for it in own["steps"] if it["resume"]), {"step": None, "metrics": {}})
        assert row == row | {
            "step": resume["step"],
            "metrics": resume["metrics"],
            "bytes": sum(it["bytes"] for it in own["steps"]),
            "saved_unix_ms": max((it["saved_unix_ms"] for it in own["steps"]), default=None),
            "branch_of": own["branch_of"],
        }

    assert table.returncode == 0
    assert [line.split()[0] for line in table.stdout.splitlines()] == ["RUN", *rows]
    assert "loss=1 at step 2" in table.stdout and "loss=nan" in table.stdout
    assert f"tierkeep verify {root}/bad-step" in table.stderr
