"""Places, names and sizes as people write them, in Python and on the command line."""

from __future__ import annotations

import json
import logging
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

import tierkeep
from tierkeep._base.settings import _address, _checks

COMMAND = "import sys; from tierkeep._cli.command import main; sys.exit(main())"


def state() -> dict[str, Any]:
    return {"w": torch.arange(1000), "n": 1}


def save(destination: str | Path, step: int) -> None:
    with tierkeep.Checkpointer(destination, agent=False) as ckpt:
        ckpt.restore(state())
        ckpt.save(step, state())


def command(*arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, "-c", COMMAND, *arguments], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture
def home(ram: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The home directory; the working directory is another one."""
    work = tmp_path / "work"
    work.mkdir()
    monkeypatch.chdir(work)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def test_a_tilde_is_the_home_directory(home: Path) -> None:
    save("~/ckpt/gpt", 1)
    assert (home / "ckpt/gpt/attempts").is_dir()
    assert not os.listdir()
    assert tierkeep.load("~/ckpt/gpt")["n"] == 1
    assert json.loads(command("ls", "--json", "~/ckpt/gpt"))["resume"]["step"] == 1
    assert _address.absolute("~root/x") == os.path.expanduser("~root/x")


def test_a_run_in_a_directory_named_tilde_is_still_found(home: Path) -> None:
    save(os.path.abspath("~/ckpt/gpt"), 7)  # As release 0.1 understood `~/ckpt/gpt`.
    with tierkeep.Checkpointer("~/ckpt/gpt", agent=False) as ckpt:
        found = ckpt.restore(state())
    assert found is not None
    assert found.step == 7
    assert not home.exists()


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "name", ["lr=0.1,bs=32", "my run", "2026-12-18T10:00", "größe", "run[1] {a}", "50% #2?"]
)
def test_any_directory_name_is_a_valid_run_name(ram: Path, tmp_path: Path, name: str) -> None:
    save(tmp_path / name, 3)
    assert tierkeep.load(tmp_path / name)["n"] == 1
    path = str(tmp_path / name)
    assert json.loads(command("ls", "--json", path))["resume"]["step"] == 3
    command("verify", path)


def test_sizes_accept_human_readable_units(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[tuple[int | float | str, int]] = [
        ("2GiB", 2 << 30),
        ("500MB", 500_000_000),
        ("1.5 TiB", 3 << 39),
        ("64Gi", 64 << 30),
        ("12345", 12345),
        (12345, 12345),
        (1.5 * 2**30, 3 << 29),
    ]
    for written, meant in sizes:
        assert _checks.size("ram_bytes_max", written) == meant
    for wrong in ("much", "", "2 apples", "-1GiB", float("nan"), float("inf"), [1]):
        with pytest.raises(tierkeep.InvalidError, match="ram_bytes_max = "):
            _checks.size("ram_bytes_max", wrong)  # type: ignore[arg-type]
    monkeypatch.setenv("TIERKEEP_RAM_BYTES_MAX", "2GiB")
    with tierkeep.Checkpointer(run, agent=False) as ckpt:
        assert ckpt.settings["ram_bytes_max"] == 2 << 30
    monkeypatch.setenv("TIERKEEP_RAM_BYTES_MAX", "lots")
    with pytest.raises(tierkeep.InvalidError, match=r"TIERKEEP_RAM_BYTES_MAX = .lots.: .*2GiB"):
        tierkeep.Checkpointer(run, agent=False)


def test_bucket_bandwidth_limit_accepts_size_units(ram: Path, tmp_path: Path) -> None:
    url = f"file://{tmp_path}/bucket/run"
    limit: Any = "100MB"
    with tierkeep.Checkpointer(
        url, disk=tmp_path, object_bytes_per_second_max=limit, agent=False
    ) as ckpt:
        assert ckpt.settings["object_bytes_per_second_max"] == 100_000_000


def test_new_run_beside_one_with_a_similar_name_gets_no_warning(
    ram: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    save(tmp_path / "relu", 1)
    caplog.clear()
    with tierkeep.Checkpointer(tmp_path / "gelu", agent=False) as ckpt:
        ckpt.restore(state())
    assert not caplog.messages


def test_step_copied_out_of_its_run_can_be_read_exported_and_resumed(
    run: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with tierkeep.Checkpointer(run, keep_last=5, agent=False) as ckpt:
        ckpt.restore(state())
        for step in (100, 200):
            ckpt.save(step, {"w": torch.full((10,), step), "n": step}).wait("disk", 30)
    best = tmp_path / "best"
    shutil.copytree(run / f"{100:020}", best / f"{100:020}")
    assert tierkeep.load(best)["n"] == 100
    command("export", str(best), "--to", str(tmp_path / "out.safetensors"))
    assert (tmp_path / "out.safetensors").stat().st_size > 80
    live = state()
    caplog.set_level(logging.WARNING, "tierkeep")
    with tierkeep.Checkpointer(best, agent=False) as ckpt:
        live["w"] = torch.zeros(10, dtype=torch.int64)
        found = ckpt.restore(live)
        assert found is not None
        assert found.step == 100
        assert int(live["w"][0]) == 100
        ckpt.save(101, live)
    assert not caplog.records


def test_relative_run_path_is_unaffected_by_chdir(
    ram: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "data").mkdir()
    for begins_after in (None, 1):
        monkeypatch.chdir(tmp_path)
        ckpt = tierkeep.Checkpointer("ckpt/gpt", agent=False)
        monkeypatch.chdir("data")
        found = ckpt.restore(state())
        assert (found and found.step) == begins_after
        if found is None:
            ckpt.save(1, state())
        ckpt.close()
    assert list((tmp_path / "data").iterdir()) == []


def test_dangling_symlink_is_reported_with_its_target(ram: Path, tmp_path: Path) -> None:
    (tmp_path / "gpt").symlink_to(tmp_path / "scratch" / "gpt")
    with pytest.raises(
        tierkeep.UnavailableError, match=r"is a link to .*scratch/gpt, which does not"
    ):
        save(tmp_path / "gpt", 1)


def test_the_command_starts_without_importing_the_package():
    words = [sys.executable, "-X", "importtime", Path(sys.executable).with_name("tierkeep")]
    done = subprocess.run([*words, "--version"], capture_output=True, text=True, check=True)
    imported = {line.split()[-1] for line in done.stderr.splitlines()}
    assert done.stdout.startswith("tierkeep ")
    assert "_tierkeep_launcher" in imported and "tierkeep" not in imported
