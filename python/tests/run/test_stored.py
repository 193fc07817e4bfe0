"""A job succeeds only if it has stored its last save and its kept steps."""

import contextlib
import os
import random
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import seeds
from agents import COMMAND
from processes import ended, start

import tierkeep
from tierkeep._run._capacity import refusal

SHARD = 1 << 18
STEPS = range(1, 13)
BEST = {"keep_best": 1, "metric": "loss", "mode": "min"}


def state(step, size=SHARD):
    return {"w": np.full(size, step, np.uint8)}


def block(run, step):
    """A file takes the name of the step's folder, so that no write of the step succeeds."""
    (run / f"{step:020}").touch()


def on_disk(run):
    return {int(seal.parts[-3]) for seal in run.glob("0*/*/CHECKPOINT.json")}


def save(ranks, step, **more):
    for one in [ckpt.save(step, state(step), **more) for ckpt in ranks]:
        with contextlib.suppress(tierkeep.UnavailableError):
            one.wait("disk", 60)


def fill(run, filler):
    """Leaves room for half a shard."""
    for spare in run.glob("_staging/**/*"):  # A write would reuse it.
        if spare.is_file() and spare.stat().st_size >= SHARD:
            spare.unlink()
    room = os.statvfs(run)
    filler.write_bytes(bytes(room.f_bavail * room.f_frsize - SHARD // 2))


def close(ranks):
    """The errors of the ranks, which close at the same time."""
    with ThreadPoolExecutor(len(ranks)) as pool:
        closing = [pool.submit(ckpt.close, 60) for ckpt in ranks]
    errors = [one.exception() for one in closing if one.exception()]
    assert all(isinstance(error, tierkeep.UnavailableError) for error in errors), errors
    return " ".join(map(str, errors))


@pytest.fixture(params=["embedded", "agent"])
def owner(request):
    if request.param == "agent":
        request.getfixturevalue("agent")


@pytest.fixture
def small_run(run):
    """A run on a disk that has room for 24 shards."""
    if os.geteuid():
        pytest.skip("only root can mount a small tmpfs")
    run.parent.mkdir(parents=True, exist_ok=True)
    disk = run.parent / "small"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={24 * SHARD}", "none", disk], check=True)
    yield disk / run.name
    subprocess.run(["umount", "--lazy", disk], check=True)


@pytest.mark.parametrize(
    ("options", "losses", "pins", "lost"),
    [
        ({}, "1111", {}, ""),
        ({"keep_every": 2}, "1111", {}, "step 2 should stay for ever"),
        ({}, "1111", {2: "pin"}, "step 2 is pinned"),
        ({}, "1111", {2: "pin", 3: "unpin"}, ""),
        (BEST, "5155", {}, "step 2 is among the best"),
        (BEST, "5321", {}, ""),
    ],
)
def test_close_raises_only_for_a_lost_step_that_retention_would_keep(
    run, owner, options, losses, pins, lost
):
    ckpt = tierkeep.Checkpointer(run, **options)
    ckpt.restore(state(0))
    block(run, 2)
    for step, loss in enumerate(losses, 1):
        save([ckpt], step, metrics={"loss": float(loss)})
        if step in pins:
            getattr(ckpt, pins[step])(2)
    assert close([ckpt]).partition(",")[0] == lost


@pytest.mark.parametrize("back_to", [None, 1])
def test_lost_step_does_not_count_if_an_earlier_start_beats_it_or_a_rollback_abandons_it(
    run, back_to
):
    with tierkeep.Checkpointer(run, **BEST) as ckpt:
        save([ckpt], 1, metrics={"loss": 1.0})
    ckpt = tierkeep.Checkpointer(run, **BEST)
    ckpt.restore(state(0))
    block(run, 2)
    save([ckpt], 2, metrics={"loss": 0.0 if back_to else 2.0})
    if back_to:
        ckpt.restore(state(0), step=back_to, rollback=True)
    save([ckpt], 3, metrics={"loss": 3.0})
    assert close([ckpt]) == ""


NO_CLOSE = """
import atexit, ctypes, pathlib, sys
atexit.register(print, "Python's handler")
libc = ctypes.CDLL(None)
libc.strdup.restype = ctypes.c_void_p
libc.__cxa_atexit(libc.puts, ctypes.c_void_p(libc.strdup(b"C's handler")), None)
import numpy, tierkeep
run, lives, blocked, code = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
def train():
    ckpt, state = tierkeep.Checkpointer(run, keep_every=2, disk_every=2), {"w": numpy.zeros(8)}
    ckpt.restore(state)
    pathlib.Path(run, f"{blocked:020}").touch() if blocked else None
    for step in range(1, 6):
        ckpt.save(step, state)
    return ckpt if lives == "global" else None
kept = train()
print("buffered")
sys.exit(code)
"""


@pytest.mark.slow
@pytest.mark.parametrize("lives", ["global", "local"])
@pytest.mark.parametrize(
    ("blocked", "code", "expected"), [(0, 0, 0), (2, 0, 1), (5, 0, 1), (5, 7, 7)]
)
def test_exit_code_reports_a_lost_step_without_close(run, owner, lives, blocked, code, expected):
    command = [sys.executable, "-c", NO_CLOSE, run, lives, str(blocked), str(code)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=100)
    assert done.returncode == expected, done.stderr
    assert done.stdout.splitlines() == ["buffered", "Python's handler", "C's handler"]
    assert on_disk(run) >= {2, 4, 5} - {blocked}


@pytest.mark.slow
@pytest.mark.parametrize("lives", ["global", "local"])
@pytest.mark.parametrize(("blocked", "expected"), [(0, 0), (5, 1)])
def test_forked_child_reports_a_lost_step_without_close(run, lives, blocked, expected):
    script = NO_CLOSE.partition("kept = ")[0] + (
        "import multiprocessing\n"
        "task = lambda: globals().update(kept=train())\n"
        "(child := multiprocessing.get_context('fork').Process(target=task)).start()\n"
        "child.join()\n"
        "sys.exit(child.exitcode)"
    )
    command = [sys.executable, "-c", script, run, lives, str(blocked), "0"]
    assert subprocess.run(command, check=False, timeout=100).returncode == expected


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_close_names_kept_steps_that_were_deleted_while_the_job_ran(run, scheme):
    ckpt = tierkeep.Checkpointer(f"{scheme}{run}", keep_every=2)
    for step in range(1, 10):
        ckpt.save(step, state(step)).wait("object" if scheme else "disk", 60)
        if step == 7:
            shutil.rmtree(run / f"{2:020}")
    assert re.findall(r"(\d+) should stay .* deleted while the job ran", close([ckpt])) == ["2"]


@pytest.mark.slow
def test_tierkeep_run_passes_on_the_exit_code_of_a_lost_step(run):
    script = [sys.executable, "-c", NO_CLOSE, run, "local", "2", "0"]
    done = subprocess.run(
        [COMMAND, "run", run, "--", *script], capture_output=True, text=True, check=False
    )
    assert done.returncode == 1 and "step 2 should stay for ever" in done.stderr, done.stderr


@pytest.mark.system
@pytest.mark.parametrize("world", [1, 2])
@pytest.mark.parametrize(
    "case", [0, 1, 2, *(pytest.param(case, marks=pytest.mark.long) for case in (3, 4, 5))]
)
def test_kept_steps_reach_a_disk_that_was_full_or_close_names_them(small_run, owner, world, case):
    draw = random.Random(f"{seeds.SEED} {case}")
    first = draw.choice(STEPS[:-1])
    # The disk gets room before this step, or just before `close`, or never.
    end = [draw.randint(first + 1, 12), 13 if world == 1 else 12, None][case % 3]
    while_full = range(first, min(end or 13, 13))
    pins = draw.sample(while_full, min(2, len(while_full)))
    filler = small_run.parent / "filler"
    ranks = [
        tierkeep.Checkpointer(small_run, rank=rank, world_size=world, attempt_id=32 * "a")
        for rank in range(world)
    ]
    for ckpt in ranks:
        ckpt.restore(state(0))
    for step in STEPS:
        if step == first:
            fill(small_run, filler)
        if step == end:
            filler.unlink()
        save(ranks, step)
        if step in pins:
            draw.choice(ranks).pin(step)
    if end == 13:
        filler.unlink()
    errors = close(ranks)
    missing = {*pins, 12} - on_disk(small_run)
    assert bool(errors) == bool(missing), (errors, missing)
    assert not (end and missing), (first, end, pins, errors)
    for step in {*pins, 12} - missing:
        for rank in range(world):
            with tierkeep.Checkpointer(small_run, rank=rank, world_size=world) as reader:
                found = state(0)
                reader.restore(found, step=step, read_only=True)
            assert (found["w"] == step).all()


@pytest.mark.system
@pytest.mark.parametrize("slots", [None, 2])
def test_saves_continue_if_more_kept_steps_wait_for_room_than_have_slots(small_run, owner, slots):
    ckpt = tierkeep.Checkpointer(small_run, keep_every=2, slots=slots)
    ckpt.restore(state(0))
    fill(small_run, filler := small_run.parent / "filler")
    for step in range(1, 10):
        ckpt.save(step, state(step)).wait("ram", 60)
    filler.unlink()
    named = {int(step) for step in re.findall(r"step (\d+) should stay", close([ckpt]))}
    assert named == {2, 4, 6, 8} - on_disk(small_run) >= {6}
    assert on_disk(small_run) >= ({8, 9} if slots else {2, 4, 9})


@pytest.mark.system
def test_other_ranks_learn_that_the_first_cannot_start_in_a_full_folder(small_run):
    def start(rank, letter):
        ckpt = tierkeep.Checkpointer(small_run, rank=rank, world_size=2, attempt_id=32 * letter)
        ckpt.restore(state(0))
        return ckpt

    assert not close([start(0, "a"), start(1, "a")])
    with contextlib.suppress(OSError):
        (small_run.parent / "filler").write_bytes(bytes(25 * SHARD))
    with pytest.raises(tierkeep.UnavailableError, match="its disk is full"):
        start(0, "b")
    with pytest.raises(tierkeep.UnavailableError, match=r"rank 0 could not start: .* full"):
        start(1, "b")


@pytest.mark.system
def test_only_a_new_run_without_another_tier_is_refused_on_a_small_disk(small_run, owner, tmp_path):
    large = state(1, 25 * SHARD)
    for _ in range(2):  # The refused step does not make the next start a resumed one.
        with tierkeep.Checkpointer(small_run) as ckpt:
            assert ckpt.restore(large) is None
            with pytest.raises(tierkeep.InvalidError, match=r"needs 6\.\d+ MiB .* only 6"):
                ckpt.save(1, large)
    ckpt = tierkeep.Checkpointer(small_run, every=100)
    for step in ckpt.loop(large, 50):
        if step == 3:
            break
    with pytest.raises(tierkeep.InvalidError, match="a checkpoint needs"):
        ckpt.close()
    with tierkeep.Checkpointer(small_run) as ckpt:
        ckpt.restore(state(0))
        save([ckpt], 1)
    ckpt = tierkeep.Checkpointer(small_run)
    ckpt.restore(state(0))
    ckpt.save(2, large).wait("ram")
    assert "step 2 did not reach the disk" in close([ckpt])
    (tmp_path / "bucket").mkdir()
    with tierkeep.Checkpointer(f"file://{tmp_path}/bucket/other", disk=small_run.parent) as ckpt:
        ckpt.save(1, large).wait("object")


SHARED = f"""
import sys, numpy, tierkeep, torch.distributed as dist
dist.init_process_group("gloo")
state = {{"w": numpy.zeros({SHARD} * (23 if dist.get_rank() else 2), numpy.uint8)}}
with tierkeep.Checkpointer(sys.argv[1]) as ckpt:
    ckpt.restore(state)
    try:
        ckpt.save(1, state)
    except tierkeep.InvalidError as error:
        print(error)
dist.barrier()
"""


@pytest.mark.system
def test_all_ranks_refuse_if_their_shards_do_not_fit_together(small_run):
    for code, out, err in map(ended, start(2, SHARED, small_run)):
        assert code == 0 and "a checkpoint needs 6." in out, err


@pytest.mark.parametrize(
    ("reports", "is_refused"),
    [
        ([(None, 10, False, 5), (None, 10, False, 5)], False),
        ([(None, 10, False, 5), (None, 10, False, 6)], True),
        ([("a", 10, False, 6), ("b", 10, False, 6)], False),
        ([("a", 5, False, 6), ("b", 99, False, 6)], True),
        ([("a", 5, True, 6), ("b", 99, True, 6)], False),
        ([("a", 5, True, 6), ("b", 5, True, 6)], True),
        ([("a", 5, True, 6)], False),
    ],
)
def test_refusal_adds_up_the_shards_of_each_disk(reports, is_refused):
    assert bool(refusal("run", reports)) == is_refused
