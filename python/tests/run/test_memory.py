"""RAM is a cache: what dead runs keep there gives way to a live one, and nothing else does."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
import torch
from agents import COMMAND
from processes import Process, python

import tierkeep

# Two slots of it fit into the limit, four do not.
BYTES = 1_000_000
LIMIT = 3 * BYTES

TRAINS = """
    import os, sys, tierkeep, torch
    run, how, limit = sys.argv[1:]
    every = 1 if how == "disk" else 9
    ckpt = tierkeep.Checkpointer(run, ram_bytes_max=int(limit), disk_every=every)
    state = {"w": torch.ones(250_000)}
    ckpt.restore(state)
    for step in (1, 2, 3):
        ckpt.save(step, state).wait("disk" if how == "disk" else "ram")
    print("saved", flush=True)
    sys.stdin.readline()
    os.kill(os.getpid(), 9)
"""


def trains(run: Path, how: str) -> Process:
    process = python(TRAINS, run, how, LIMIT)
    assert process.stdout is not None and process.stdout.readline() == "saved\n"
    return process


def killed(run: Path, how: str) -> None:
    process = trains(run, how)
    process.communicate("\n", 30)
    assert process.returncode == -signal.SIGKILL


def has_room(run: Path) -> bool:
    """Whether another run can begin beside what is there."""
    state = {"w": torch.zeros(BYTES // 4)}
    with tierkeep.Checkpointer(run, ram_bytes_max=LIMIT) as ckpt:
        try:
            ckpt.restore(state)
        except tierkeep.InvalidError as error:
            assert "budget" in str(error)
            return False
        ckpt.save(1, state).wait("disk", 30)
    return True


def test_memory_of_a_killed_job_is_reclaimed_if_its_checkpoint_is_on_disk(
    run: Path, tmp_path: Path
) -> None:
    killed(run, "disk")
    assert has_room(tmp_path / "new")
    assert tierkeep.load(run, 3)["w"].sum() == 250_000


@pytest.mark.slow
def test_a_deleted_run_gives_its_memory_to_a_new_one(run: Path, tmp_path: Path) -> None:
    killed(run, "ram")
    shutil.rmtree(run)
    assert has_room(tmp_path / "new")


def test_checkpoint_that_exists_only_in_ram_is_not_evicted(run: Path, tmp_path: Path) -> None:
    killed(run, "ram")
    assert not has_room(tmp_path / "new")
    assert tierkeep.load(run)["w"].sum() == 250_000


def steps_in(ram: Path) -> list[int]:
    return sorted(int(file.parts[-3]) for file in ram.glob("*/0*/*/*.safetensors"))


def gc(run: object, *flags: str) -> str:
    return subprocess.check_output([COMMAND, "gc", str(run), *flags], text=True)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["ram", "disk", "damaged"])
def test_gc_frees_memory_only_if_the_disk_has_a_good_copy(run: Path, ram: Path, how: str) -> None:
    killed(run, "ram" if how == "ram" else "disk")
    if how == "damaged":
        with max(run.glob("0*/*/*.safetensors")).open("r+b") as file:
            file.seek(BYTES // 2)
            file.write(b"damage")
    before = steps_in(ram)
    assert ("would free" in gc(run, "--dry-run")) == (how == "disk") and steps_in(ram) == before
    gc(run)
    assert steps_in(ram) == ([] if how == "disk" else before) and 3 in before


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["", "file://"])
def test_memory_is_reclaimed_once_the_run_has_moved_on(
    run: Path, ram: Path, tmp_path: Path, scheme: str
) -> None:
    script = TRAINS.replace("disk_every", "object_every") if scheme else TRAINS
    python(script, f"{scheme}{run}", "ram", 2 * LIMIT).communicate("\n", 60)
    assert 3 in steps_in(ram)
    with tierkeep.Checkpointer(f"{scheme}{run}", ram_dir=tmp_path / "other-node") as ckpt:
        ckpt.restore(state := {"w": torch.zeros(BYTES // 4)}, accept_older=True)
        ckpt.save(4, state)
    assert has_room(tmp_path / "new")


@pytest.mark.slow
def test_kept_step_stays_in_memory_until_the_disk_has_it(run: Path, ram: Path) -> None:
    script = TRAINS.replace("disk_every=every", "keep_every=2")
    python(script, run, "disk", LIMIT).communicate("\n", 60)
    shutil.rmtree(run / f"{2:020}")
    gc(run)
    assert steps_in(ram) == [2]


def test_a_live_run_keeps_its_memory(run: Path, tmp_path: Path) -> None:
    process = trains(run, "disk")
    try:
        assert not has_room(tmp_path / "new")
    finally:
        process.kill()
        process.communicate()


@pytest.mark.slow
def test_a_live_trainer_of_an_older_release_keeps_its_memory(run: Path, tmp_path: Path) -> None:
    killed(run, "disk")
    lock = run / "_locks/rank-000000"
    holds = """
        import fcntl, sys
        file = open(sys.argv[1], "r+")
        fcntl.lockf(file, fcntl.LOCK_EX)
        print("held", flush=True)
        sys.stdin.readline()
    """
    script = [sys.executable, "-c", textwrap.dedent(holds), str(lock)]
    older = subprocess.Popen(script, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert older.stdout is not None and older.stdout.readline() == "held\n"
    assert not has_room(tmp_path / "new")
    older.communicate("\n", 30)
    assert has_room(tmp_path / "new")


# -- too little of it --------------------------------------------------------------------------

SMALL = """
    import os, sys, tierkeep, torch
    run, how = sys.argv[1:]
    model = torch.nn.Linear(2000, 1000)
    optimizer = torch.optim.AdamW(model.parameters())
    state = {"model": model, "optim": optimizer}
    with tierkeep.Checkpointer(run) as ckpt:
        found = ckpt.restore(state)
        begin = found.step if found else 0
        for step in range(begin, begin + 3):
            model(torch.ones(1, 2000)).sum().backward()
            optimizer.step()
            ckpt.save(step + 1, state).wait("ram")
        print(begin, flush=True)
        if how == "kill":
            os.kill(os.getpid(), 9)
"""


@pytest.mark.system
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a small tmpfs")
def test_saves_use_disk_files_if_dev_shm_is_too_small(run: Path, tmp_path: Path) -> None:
    (tmp_path / "shm").mkdir()
    script = tmp_path / "train.py"
    script.write_text(textwrap.dedent(SMALL))
    mounted = 'mount -t tmpfs -o size=16m none "$1" && shift && exec "$@"'

    def trained(how: str) -> tuple[int, str, str]:
        command = ["unshare", "-m", "sh", "-c", mounted, "sh", str(tmp_path / "shm")]
        environment = {**os.environ, "TIERKEEP_RAM_DIR": str(tmp_path / "shm/ram")}
        done = subprocess.run(
            [*command, sys.executable, str(script), str(run), how],
            env=environment,
            capture_output=True,
            text=True,
            timeout=120,
        )
        return done.returncode, done.stdout, done.stderr

    code, out, err = trained("kill")
    assert (code, out) == (-signal.SIGKILL, "0\n"), err
    assert err.count("tierkeep saves to files in") == 1
    # A save that has returned outlives the process, and a clean end leaves nothing behind.
    assert tierkeep.latest_step(run) == 3
    code, out, err = trained("end")
    assert (code, out) == (0, "3\n"), err
    assert err.count("because an earlier start had no room") == 1
    assert not (run / "_memory").exists()
    assert tierkeep.load(run, 6)["optim"]["state"][0]["step"] == 6


@pytest.mark.slow
def test_many_reservations_in_a_row_are_not_refused(run: Path) -> None:
    state = {"w": torch.ones(32 << 20)}
    with tierkeep.Checkpointer(run) as ckpt:
        for _ in range(40):
            ckpt.prepare(state)
        ckpt.save(1, state).wait("ram", 60)
    assert tierkeep.latest_step(run) == 1
