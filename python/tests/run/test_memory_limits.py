"""Jobs under a real memory limit, or with a small /dev/shm. Sizes are in MiB."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from agents import COMMAND
from kube import cgroups
from polling import until
from processes import ended, python
from repository import SUPPORT

import tierkeep

pytestmark = pytest.mark.system

JOB = SUPPORT / "limited_job.py"
WARNING = "tierkeep saves to files in"
Limit = Callable[[int], Path]


@pytest.fixture(autouse=True)
def only_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TIERKEEP_QUIET", "1")


@pytest.fixture
def limit() -> Iterator[Limit]:
    """Returns a group whose parent has the limit, as under Slurm."""
    parents = cgroups.parents(Path("/sys/fs/cgroup"), Path("/proc/self/cgroup").read_text())
    (parent,) = (path for path in parents if (path / "memory.stat").exists())
    made: list[Path] = []

    def create(mib: int) -> Path:
        made.append(group := parent / f"tierkeep-{os.getpid()}-{len(made)}")
        (group / "task").mkdir(parents=True)
        name = "memory.max" if (group / "memory.max").exists() else "memory.limit_in_bytes"
        (group / name).write_text(f"{mib}M")
        return group / "task"

    yield create
    until(lambda: cgroups.remove(made), "the groups are empty")


@pytest.fixture
def small_shm(ram: Path) -> Iterator[Path]:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m,mode=700", "shm", ram], check=True)
    yield ram
    subprocess.run(["umount", "--lazy", ram], check=True)


def start(
    group: Path | str, run: Path, ranks: int = 1, **how: object
) -> list[tuple[int, str, str]]:
    each = ({"rank": rank, "world_size": ranks, **how} for rank in range(ranks))
    return list(map(ended, [python(JOB, group, run, json.dumps(it)) for it in each]))


def train(group: Path | str, run: Path, ranks: int = 1, **how: object) -> tuple[int, int]:
    """Returns the step that the job has resumed, and how often it has warned of memory."""
    codes, steps, logs = zip(*start(group, run, ranks, **how), strict=True)
    assert set(codes) == {0} and len(set(steps)) == 1, (codes, logs)
    lines = list(itertools.chain(*map(str.splitlines, logs)))
    lines = [line for line in lines if "training has lost" not in line]  # True on a busy disk.
    assert all(WARNING in line for line in lines), lines
    return int(steps[0]), len(lines)


def within(group: Path, *command: object) -> str:
    joins = ["sh", "-c", 'echo 0 >"$0/cgroup.procs" && exec "$@"', group]
    done = subprocess.run([*joins, *map(str, command)], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stderr


def slot_files(run: Path) -> list[Path]:
    return [*run.glob("_overflow/*"), *run.glob("_memory/*")]


@pytest.mark.usefixtures("two_slots")
def test_a_job_that_fits_uses_memory_beside_page_cache_and_other_jobs(
    run: Path, ram: Path, tmp_path: Path, limit: Limit
) -> None:
    group = limit(200)
    within(group, "sh", "-c", 'truncate -s 250M "$0" && cat "$0" >/dev/null', tmp_path / "data")
    subprocess.run(["fallocate", "-l", "300M", ram / "slot-of-another-job"], check=True)
    assert train(group, run, mib=8, crashes=True) == (0, 0)
    assert train(group, run, mib=8) == (3, 0), "its slots are still charged, and are reused"


@pytest.mark.sample(1)
@pytest.mark.parametrize("is_cached_by_another_job", [False, True])
@pytest.mark.usefixtures("two_slots")
def test_a_base_model_that_was_mapped_takes_no_memory_from_the_slots(
    run, tmp_path, limit, is_cached_by_another_job
):
    base = tmp_path / "base"
    base.touch()
    os.truncate(base, 230 << 20)
    if is_cached_by_another_job:
        base.read_bytes()
    assert train(limit(250), run, mib=8, base=str(base)) == (0, 0)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("ranks", "mib", "how"),
    [
        pytest.param(1, 195, {"mib": 30}, id="less than one copy is left"),
        pytest.param(1, 195, {"mib": 30, "ram_bytes_max": 2**30}, id="ram_bytes_max is too high"),
        pytest.param(3, 290, {"mib": 10}, id="ranks share the limit"),
        pytest.param(1, 250, {"mib": 10, "peaks": [140] * 3}, id="activations need the memory"),
        pytest.param(1, 250, {"mib": 10, "start_up": 190}, id="loading needs the memory"),
    ],
)
def test_a_job_that_does_not_fit_warns_once_and_saves_through_files(
    run: Path, limit: Limit, ranks: int, mib: int, how: dict[str, object]
) -> None:
    group, how = limit(mib), {**how, "disk_every": 6}
    assert train(group, run, ranks, crashes=True, **how) == (0, 1)
    assert train(group, run, ranks, **how) in ((3, 0), (3, 1))
    assert slot_files(run) == []
    assert tierkeep.load(run, 6, rank=0)["model"]["0"].eq(6).all()


def test_slots_give_way_to_a_job_that_grows_and_return_under_a_higher_limit(
    run: Path, limit: Limit
) -> None:
    group, how = limit(400), {"mib": 20, "disk_every": 100, "crashes": True}
    assert train(group, run, peaks=[0, 0, 195, 0, 255], **how) == (0, 1)
    assert train(group, run, peaks=[0, 0, 255], **how) == (5, 1)
    assert train(limit(800), run, mib=20) == (8, 0)
    assert slot_files(run) == []


def test_a_job_that_its_newest_slot_has_killed_survives_the_restart(run, limit):
    group, how = limit(400), {"mib": 20, "disk_every": 100}
    [(code, _, log)] = start(group, run, peaks=[0, 0, 260], **how)
    assert code == -9, log
    assert train(group, run, peaks=[260], crashes=True, **how) == (2, 1)


@pytest.mark.long
@pytest.mark.usefixtures("two_slots")
def test_a_jobs_own_agent_moves_the_slot_that_has_killed_the_job(run, limit, monkeypatch):
    monkeypatch.setenv("TIERKEEP_AGENT", "job")
    monkeypatch.setenv("TIERKEEP_STATE_DIR", str(run.with_name("state")))
    group = limit(560)
    [first], [second] = (start(group, run, mib=20, peaks=it) for it in ([0, 0, 410], [410]))
    assert (first[0], *second[:2]) == (-9, 0, "2\n"), (first, second)


@pytest.fixture
def new_pod(run, ram, tmp_path, limit, monkeypatch):
    """Starts a job of which only the bucket is left."""

    def started(mib, /, **how):
        for folder in (*ram.glob("*/"), *tmp_path.glob("tierkeep-*")):
            shutil.rmtree(folder, ignore_errors=True)
        return start(limit(mib), f"file://{run}", object_every=3, **how)[0]

    monkeypatch.setenv("TMPDIR", str(tmp_path))
    return started


@pytest.mark.long
def test_a_bucket_job_that_its_slot_kills_finishes_in_a_new_pod(run, new_pod):
    codes, _, logs = zip(*(new_pod(560, mib=20, peaks=[0, 420, 0]) for _ in range(3)), strict=True)
    assert codes == (-9, -9, 0) and logs[-1].count(WARNING) == 1, logs
    assert tierkeep.load(run, 3)["model"]["0"].eq(3).all()


def test_only_killed_starts_without_a_checkpoint_cause_warnings(new_pod):
    assert new_pod(1000, mib=1) == (0, "0\n", "")
    for crashes in (False, False, True, True):
        assert new_pod(1000, mib=1, peaks=[], crashes=crashes) == (0, "3\n", "")
    assert WARNING in new_pod(1000, mib=1)[2]


@pytest.mark.long
def test_ranks_with_a_small_dev_shm_survive_the_loss_of_links_or_files(
    run: Path, small_shm: Path
) -> None:
    how = {"ranks": 2, "mib": 8, "disk_every": 3}
    assert train("", run, **how) == (0, 1)
    assert train("", run, **how, peaks=[0, 0], crashes=True) == (3, 1)
    assert tierkeep.load(run, rank=1)["model"]["0"].eq(5).all()
    before = slot_files(run)
    shutil.rmtree(next(small_shm.glob(f"{run.name}-*")))  # As in a new container.
    assert train("", run, **how, peaks=[0, 0], crashes=True) == (3, 1)
    assert before and not set(before) & set(slot_files(run))
    shutil.rmtree(run / "_overflow")
    assert train("", run, **how) == (3, 1)


@pytest.mark.sample(1)
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_run_with_only_a_bucket_saves_through_temporary_files(
    run, small_shm, tmp_path, monkeypatch, ranks
):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    how = {"ranks": ranks, "mib": 8, "object_every": 6}
    assert train("", f"file://{run}", **how, crashes=True) == (0, 1)
    assert list(tmp_path.rglob("*.slot"))
    assert train("", f"file://{run}", **how) in ((3, 0), (3, 1))
    assert not list(tmp_path.rglob("*.slot"))
    assert tierkeep.load(run, 6, rank=0)["model"]["0"].eq(6).all()


def test_tierkeep_run_saves_a_step_that_is_larger_than_the_limit(
    run: Path, tmp_path: Path, limit: Limit
) -> None:
    out, group = tmp_path / "out", limit(100)
    wrapper = [COMMAND, "run", run, "--folder", out, "--done=DONE", "--", "sh", "-c"]
    weights = "yes weights | head -c 150M"
    saves = f'mkdir "$0" && {weights} >"$0/weights" && touch "$0/DONE"'
    assert within(group, *wrapper, saves, out / "step-1").count(WARNING) == 1
    shutil.rmtree(out)
    within(group, *wrapper, f'{weights} | cmp - "$0/weights"', out / "step-1")


@pytest.mark.sample(1)
@pytest.mark.parametrize("ranks", [1, 2])
def test_restore_raises_if_neither_memory_nor_the_folder_has_room(
    small_shm: Path, ranks: int
) -> None:
    for code, step, log in start("", small_shm / "run", ranks, mib=40):
        assert (code, step) == (1, "") and "InvalidError: the memory budget is too small" in log
