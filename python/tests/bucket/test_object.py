"""Jobs whose destination is a bucket, against a server that speaks S3."""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import servers
from agents import COMMAND, Agent
from safetensors.numpy import load_file

import tierkeep

pytestmark = pytest.mark.slow

_RUNS = itertools.count()


@pytest.fixture(scope="module")
def options(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    with servers.s3(tmp_path_factory.mktemp("s3")) as options:
        yield options


@pytest.fixture
def url() -> str:
    return f"s3://{servers.BUCKET}/test-{next(_RUNS)}/run"


def state(step: int) -> dict[str, Any]:
    rng = np.random.default_rng(step)
    return {"w": rng.standard_normal(300_000).astype(np.float32), "b": rng.bytes(13), "step": step}


def open_(url: str, options: dict[str, str], place: Path, **more: Any) -> tierkeep.Checkpointer:
    return tierkeep.Checkpointer(
        url,
        disk=place / "disk",
        ram_dir=place / "ram",
        storage_options=options,
        agent=False,
        **more,
    )


def same(found: Any, step: int) -> None:
    wanted = state(step)
    assert found["step"] == step and found["b"] == wanted["b"]
    assert np.array_equal(found["w"].view(np.uint8), wanted["w"].view(np.uint8))


def test_job_saves_to_a_bucket_and_resumes_on_another_machine(
    url: str, options: dict[str, str], ram: Path, tmp_path: Path
) -> None:
    here, there = ram / "here", ram / "there"
    with open_(url, options, here) as ckpt:
        assert ckpt.restore(state(0)) is None
        for step in range(1, 4):
            save = ckpt.save(step, state(step))
        save.wait("object", 60)
        assert save.progress().object and 'and "object"' in repr(save)
        assert ckpt.counters()["object_sealed"] >= 1 and ckpt.last_error is None
    same(tierkeep.load(url, storage_options=options), 3)
    only = tierkeep.load(url, include=["b"], storage_options=options)
    assert only == {"b": state(3)["b"]}
    with open_(url, options, there) as ckpt:
        found = ckpt.restore(state(0))
        assert found is not None and (found.step, found.tier) == (3, "object")
        same(found.state, 3)
        ckpt.save(4, state(4))
    assert ckpt.last_error is None
    same(tierkeep.load(url, storage_options=options), 4)


def test_a_run_begins_with_the_weights_of_one_in_a_bucket(
    url: str, options: dict[str, str], tmp_path: Path
) -> None:
    with open_(url, options, tmp_path / "base") as ckpt:
        ckpt.restore(state(1))
        ckpt.save(1, state(1))
    tuned = state(2)
    with open_(f"{url}-tuned", options, tmp_path / "tuned", init_from=url) as ckpt:
        assert ckpt.restore(tuned) is None
    assert np.array_equal(tuned["w"], state(1)["w"]) and tuned["step"] == 2


def test_a_job_without_a_disk_keeps_its_checkpoints_in_ram_and_in_the_bucket(
    url: str, options: dict[str, str], ram: Path
) -> None:
    def open_without(ram_dir: Path) -> tierkeep.Checkpointer:
        return tierkeep.Checkpointer(url, ram_dir=ram_dir, storage_options=options, agent=False)

    with open_without(ram / "here") as ckpt:
        assert ckpt.restore(state(0)) is None
        save = ckpt.save(1, state(1))
        save.wait("object", 60)
        with pytest.raises(tierkeep.UnavailableError, match="skipped for disk because"):
            save.wait("disk", 0)
        assert save.progress().error is None and "object" in repr(save)
        ckpt.save(2, state(2))
    with open_without(ram / "there") as ckpt:
        found = ckpt.restore(state(0))
        assert found is not None and (found.step, found.tier) == (2, "object")
        same(found.state, 2)
        ckpt.save(3, state(3)).wait("object", 60)
    same(tierkeep.load(url, storage_options=options), 3)


def test_closing_normally_waits_for_the_upload_to_the_bucket(
    url: str, options: dict[str, str], ram: Path
) -> None:
    with open_(url, options, ram, object_every=2) as ckpt:
        assert ckpt.restore(state(0)) is None
        for step in range(1, 5):
            save = ckpt.save(step, state(step))
    assert save.progress().object
    same(tierkeep.load(url, storage_options=options), 4)


def test_waiting_for_an_upload_that_is_not_scheduled_raises(
    url: str, options: dict[str, str], ram: Path
) -> None:
    with open_(url, options, ram, object_every=2) as ckpt:
        assert ckpt.restore(state(0)) is None
        save = ckpt.save(1, state(1))
        with pytest.raises(tierkeep.UnavailableError, match="object_every = 2"):
            save.wait("object", 30)
        assert not save.is_due_for_object and save.progress().error is None


def test_the_command_restores_from_a_bucket_with_the_job_down(
    url: str, options: dict[str, str], ram: Path, tmp_path: Path
) -> None:
    with open_(url, options, ram) as ckpt:
        assert ckpt.restore(state(0)) is None
        ckpt.save(1, state(1))
    flags = [word for name, value in options.items() for word in ("--option", f"{name}={value}")]
    command = Path(sys.executable).with_name("tierkeep")

    def run(*words: str) -> str:
        ran = subprocess.run([command, *words, *flags], capture_output=True, text=True)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    assert "1/1" in run("ls", url) and "good" in run("verify", url)
    to = tmp_path / "laptop" / "run"
    run("restore", url, "--to", str(to))
    same(tierkeep.load(to, ram_dir=ram), 1)


@pytest.mark.long
def test_doctor_checks_a_bucket_and_leaves_no_objects(url: str, options: dict[str, str]) -> None:
    flags = [word for name, value in options.items() for word in ("--option", f"{name}={value}")]

    def doctor(url: str) -> tuple[int, dict[str, Any]]:
        command = [COMMAND, "doctor", url, "--json", *flags]
        ran = subprocess.run(command, capture_output=True, text=True, timeout=120)
        (found,) = (f for f in json.loads(ran.stdout)["findings"] if f["topic"] == "bucket")
        return ran.returncode, found

    code, found = doctor(url)
    assert code == 0 and found["level"] == "ok", found
    assert found["found"].startswith(f"{url}: answers in ") and "unchanged" in found["found"]
    missing = f"s3://no-such-{servers.BUCKET}/run"
    code, found = doctor(missing)
    assert code == 1 and f"list {missing}/: there is no such bucket" in found["found"], found


RANKS = 64


@pytest.mark.long
def test_one_process_restores_all_or_part_of_a_64_rank_checkpoint(
    url: str, options: dict[str, str], ram: Path, tmp_path: Path
) -> None:
    def of(rank: int) -> dict[str, Any]:
        layers = {
            f"model.layers.{layer}.w": np.full(1000 + rank, rank * 100 + layer, np.float32)
            for layer in range(3)
        }
        return {f"rank{rank}": layers}

    def place(rank: int) -> dict[str, Any]:
        return {"rank": rank, "world_size": RANKS, "attempt_id": "5" * 32}

    ckpts = [open_(url, options, ram, **place(rank)) for rank in range(RANKS)]
    with ThreadPoolExecutor(RANKS) as pool:
        begun = pool.map(lambda it: it[1].restore(of(it[0])), enumerate(ckpts))
        assert list(begun) == [None] * RANKS
        saves = list(pool.map(lambda it: it[1].save(1, of(it[0])), enumerate(ckpts)))
        for save in saves:
            save.wait("object", 60)
        list(pool.map(lambda ckpt: ckpt.close(), ckpts))
    flags = [word for name, value in options.items() for word in ("--option", f"{name}={value}")]
    nowhere = ["--ram-dir", str(tmp_path / "nowhere")]

    def run(*words: str) -> str:
        command = [COMMAND, *words, *nowhere, *flags]
        ran = subprocess.run(command, capture_output=True, text=True, timeout=120)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    assert f"{RANKS}/{RANKS}" in run("ls", url)
    to = tmp_path / "laptop" / "run"
    run("restore", url, "--to", str(to))
    for rank in range(RANKS):
        found = tierkeep.load(to, rank=rank, ram_dir=tmp_path / "nowhere")
        for name, wanted in of(rank)[f"rank{rank}"].items():
            assert np.array_equal(found[f"rank{rank}"][name], wanted), (rank, name)
    part = tmp_path / "part.safetensors"
    run("export", url, "--include", "*model.layers.0.*", "--to", str(part))
    tensors = load_file(part)
    assert len(tensors) == RANKS
    for rank in range(RANKS):
        name = f"rank{rank}/model.layers.0.w"
        assert np.array_equal(tensors[name], of(rank)[f"rank{rank}"]["model.layers.0.w"])


OUTAGE_SECONDS = float(os.environ.get("TIERKEEP_OUTAGE_SECONDS", "8"))


def _rss(pid: int) -> int:
    text = Path(f"/proc/{pid}/status").read_text()
    return int(text.split("VmRSS:")[1].split()[0]) << 10


@pytest.mark.long
@pytest.mark.parametrize("has_disk", [pytest.param(True, marks=pytest.mark.long), False])
def test_bucket_outage_is_reported_and_does_not_block_training(
    tmp_path: Path, agent: Agent, has_disk: bool
) -> None:
    """The server hangs for `TIERKEEP_OUTAGE_SECONDS`: it takes connections and answers nothing."""

    def status() -> Any:
        command = [COMMAND, "status", "--json", "--agent", str(agent.socket)]
        return json.loads(subprocess.check_output(command))["ranks"][0]

    disk = {"disk": tmp_path / "disk"} if has_disk else {}
    with servers.s3(tmp_path / "s3") as options:
        url = f"s3://{servers.BUCKET}/outage/run"
        ckpt = tierkeep.Checkpointer(url, storage_options=options, slots=3, **disk)
        assert ckpt.restore(state(0)) is None
        before: list[float] = []
        during: list[float] = []
        step = 0

        def train(seconds: float, took: list[float]) -> tierkeep.Save:
            nonlocal step
            end = time.monotonic() + seconds
            while True:
                step += 1
                begun = time.monotonic()
                save = ckpt.save(step, state(step))
                save.wait("ram", 60)
                took.append(time.monotonic() - begun)
                if time.monotonic() > end:
                    return save
                time.sleep(0.05)

        train(2, before).wait("object", 60)
        assert agent.process is not None
        pids = [os.getpid(), agent.process.pid]
        memory = [_rss(pid) for pid in pids]
        os.kill(options.pid, signal.SIGSTOP)
        try:
            train(OUTAGE_SECONDS, during)
            grown = [(_rss(pid) - was) >> 20 for pid, was in zip(pids, memory, strict=True)]
            away = status()
        finally:
            os.kill(options.pid, signal.SIGCONT)
        train(0, during).wait("object", 240)
        there = status()
        print(
            f"{len(before)} and {len(during)} saves; the slowest took {max(before):.3f} s, and "
            f"{max(during):.3f} s with the bucket away for {OUTAGE_SECONDS:.0f} s; MiB more in "
            f"trainer and agent: {grown}"
        )
        assert ckpt.last_error is None
        assert all(mib < 64 for mib in grown), grown
        assert away["object_step"] < away["ram_step"]
        has_error = away["object_trouble"] is not None
        # A minute is what one request may take, where a server takes it and does not answer.
        assert has_error or OUTAGE_SECONDS < 150, away
        assert has_error or away["sending"] is not None or away["object_next"] is not None, away
        assert there["object_step"] == step and there["object_trouble"] is None, there
        ckpt.close(240)
        same(tierkeep.load(url, storage_options=options), step)
