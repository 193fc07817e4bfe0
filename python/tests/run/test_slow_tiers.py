"""What a tier that is slower than the saves takes of memory and disk, and when it gives that back.

The simulation checks that no save waits (core/tests/sim/requeue/speeds.rs).
"""

import contextlib
import json
import re
import signal
import subprocess

import numpy as np
import pytest
from agents import COMMAND, Agent
from polling import until_idle
from processes import ended, python

import tierkeep

SHARD = 1 << 20
#: In bytes a second. No upload ends during a test.
CRAWL = 2000

JOB = f"""
import json, sys, numpy as np, tierkeep
from polling import until_idle
steps, level, options = json.loads(sys.argv[2])
state = {{"w": np.zeros({SHARD}, np.uint8)}}
ckpt = tierkeep.Checkpointer(sys.argv[1], **options)
if ckpt.restore(state) is None and ckpt.settings["agent"] is None:
    until_idle(ckpt)  # A save overwrites an old step rather than wait for a slot to be prepared.
for step in steps:
    state["w"][:] = step
    ckpt.save(step, state).wait(level)
print("saved", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def url(run, tmp_path):
    (tmp_path / "bucket").mkdir()
    return f"file://{tmp_path}/bucket/{run.name}"


@contextlib.contextmanager
def uploading(url, steps, level, **options):
    """A job that has saved `steps`, and is still at its first upload. It is killed at the end."""
    options.update(object_keep_every=2, object_bytes_per_second_max=CRAWL)
    job = python(JOB, url, json.dumps([list(steps), level, options]))
    try:
        assert job.stdout.readline() == "saved\n", ended(job)
        yield job
    finally:
        job.kill()
        job.communicate()


@contextlib.contextmanager
def agent_with(ram, *settings):
    agent = Agent(ram, *settings)
    try:
        yield agent
    finally:
        agent.stop(signal.SIGKILL)


def steps_in(folder, name):
    return sorted(int(path.parts[-3]) for path in folder.glob(f"[0-9]*/*/{name}"))


def command(*words):
    done = subprocess.run([COMMAND, *map(str, words)], check=True, capture_output=True, text=True)
    return done.stdout


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("has_agent", [False, True])
def test_further_slot_goes_to_a_job_that_needs_its_memory(
    url, ram, tmp_path, monkeypatch, has_agent
):
    monkeypatch.setenv("TIERKEEP_RAM_BYTES_MAX", str(SHARD * 11 // 2))
    owner = agent_with(ram) if has_agent else contextlib.nullcontext()
    with owner, uploading(url, [2, 4, 5, 7, 9], "ram"):
        (slots,) = ram.glob("run-*")
        assert steps_in(slots, "*.safetensors") == [2, 4, 7, 9]
        with tierkeep.Checkpointer(tmp_path / "other") as ckpt:
            for step in (1, 2):
                ckpt.save(step, {"w": np.full(SHARD, step, np.uint8)}).wait("disk")
        assert steps_in(slots, "*.safetensors") == [2, 4, 9]


@pytest.fixture
def slots(run, ram, monkeypatch):
    """The RAM of a killed job with three steps. A second job fits only if one of them goes."""
    monkeypatch.setenv("TIERKEEP_RAM_BYTES_MAX", str(SHARD * 9 // 2))
    job = python(JOB, run, json.dumps([[1, 2, 3], "ram", {"slots": 3, "disk_every": 100}]))
    assert job.stdout.readline() == "saved\n", ended(job)
    job.kill()
    job.communicate()
    (folder,) = ram.glob("run-*")
    assert steps_in(folder, "*.safetensors") == [1, 2, 3]
    return folder


def run_second_job(run):
    with tierkeep.Checkpointer(run.with_name("other")) as ckpt:
        for step in (1, 2):
            ckpt.save(step, {"w": np.full(SHARD, step, np.uint8)}).wait("disk")


@pytest.mark.slow
@pytest.mark.parametrize(("pinned", "left"), [(3, [2, 3]), (1, [1, 3])])
def test_third_slot_of_a_killed_job_goes_to_the_next_job(run, slots, pinned, left):
    command("pin", run, pinned)
    run_second_job(run)
    assert steps_in(slots, "*.safetensors") == left
    assert (tierkeep.load(run)["w"] == 3).all()


@pytest.mark.slow
def test_killed_job_keeps_its_older_steps_if_the_newest_is_damaged(run, slots):
    command("pin", run, 1)
    with max(slots.glob("*/*/*.safetensors")).open("r+b") as payload:
        payload.seek(SHARD // 2)
        payload.write(b"damage")
    with contextlib.suppress(tierkeep.InvalidError):
        run_second_job(run)
    assert (tierkeep.load(run, step=2)["w"] == 2).all()


@pytest.mark.slow
def test_number_of_slots_that_the_user_has_set_is_fixed(url):
    options = {"slots": 3, "timeouts_s": {"slot_wait_s": 8}}
    with uploading(url, [2, 4, 5, 7], "ram", **options) as job:
        assert any("step 4 should stay for ever" in line for line in job.stderr)


@pytest.mark.slow
def test_without_room_one_warning_and_the_report_name_the_tier(url, caplog):
    limits = {"ram_bytes_max": SHARD * 7 // 2, "object_bytes_per_second_max": SHARD}
    with tierkeep.Checkpointer(url, keep_every=1, **limits) as ckpt:
        ckpt.restore({})
        for step in range(1, 14):
            ckpt.save(step, {"w": np.full(SHARD, step, np.uint8)})
    assert len(re.findall(r"lost \d+ % .* for the bucket.*RAM_BYTES_MAX", caplog.text)) == 1
    assert re.search(r"saves have waited .* s for the bucket", command("report", url))


@pytest.mark.slow
def test_steps_wait_for_the_bucket_through_kills_and_gc(url, run, tmp_path):
    for first in (1, 21):
        with uploading(url, range(first, first + 20), "disk", disk=str(run.parent)):
            pass
    command("gc", run, "--keep-last", 2)
    rows = json.loads(command("ls", run, "--json"))["steps"]
    assert [it["step"] for it in rows if it["kept_for"] == ["upload"]] == list(range(2, 40, 2))

    with tierkeep.Checkpointer(url, disk=run.parent, object_keep_every=2) as ckpt:
        ckpt.restore({"w": np.zeros(SHARD, np.uint8)})
    assert steps_in(tmp_path / "bucket/run", "CHECKPOINT.json") == list(range(2, 41, 2))


@pytest.mark.slow
def test_kept_step_arrives_if_the_first_upload_of_a_start_fails(url, run, tmp_path):
    bucket = tmp_path / "bucket/run"
    state = {"w": np.zeros(SHARD, np.uint8)}
    with uploading(url, [1], "disk", disk=str(run.parent)):
        pass
    with tierkeep.Checkpointer(url, disk=run.parent, object_keep_every=2) as ckpt:
        ckpt.restore(state)
        until_idle(ckpt)
        obstacle = bucket / f"{2:020}"
        obstacle.touch()
        with pytest.raises(tierkeep.TierkeepError):
            ckpt.save(2, state).wait("object")
        until_idle(ckpt)  # The collection after that round must not see the obstacle go.
        obstacle.unlink()
        ckpt.save(3, state).wait("object")
    assert steps_in(bucket, "CHECKPOINT.json") == [1, 2, 3]


@pytest.mark.slow
def test_full_disk_drops_the_oldest_waiting_steps_and_names_each(url, run, ram):
    saved = range(2, 41, 2)
    with (
        agent_with(ram, "--run-disk-bytes-max", str(SHARD * 25 // 2)) as agent,
        uploading(url, saved, "disk", disk=str(run.parent)),
    ):
        agent.stop(signal.SIGKILL)
    named = re.findall(r"step (\d+) should stay .* no room", agent.log.read_text())
    # The first step is being uploaded. The kill may come before the last deletion.
    assert list(map(int, named)) in (list(saved[1:10]), list(saved[1:11]))
    assert set(steps_in(run, "CHECKPOINT.json")) >= {saved[0], *saved[11:]}


@pytest.mark.slow
def test_branch_goes_once_the_run_has_passed_it_unless_the_user_rolled_back(url, run, tmp_path):
    def train(disk, steps, **restore):
        ram_dir = tmp_path / f"ram-{steps[0]}"
        with tierkeep.Checkpointer(url, disk=disk, ram_dir=ram_dir, keep_last=1) as ckpt:
            ckpt.restore({"w": np.zeros(SHARD, np.uint8)}, **restore)
            for step in steps:
                ckpt.save(step, {"w": np.full(SHARD, step, np.uint8)}).wait("object")
        return steps_in(run, "CHECKPOINT.json")

    train(run.parent, [1])
    for step in (4, 7):
        with uploading(url, [step], "disk", disk=str(run.parent)):
            pass
    train(tmp_path / "other", [2])
    assert train(run.parent, [5]) == [4, 5, 7]
    assert train(run.parent, [8, 9]) == [9]
    assert train(run.parent, [10], step=8, rollback=True) == [9, 10]


def test_end_of_a_job_logs_how_to_free_many_deleted_steps(url, capsys):
    with tierkeep.Checkpointer(url) as ckpt:
        ckpt.restore({})
        for step in range(1, 11):
            ckpt.save(step, {"step": step}).wait("object")
    assert re.search(rf"data of 7 deleted steps .*`tierkeep gc {url}`", capsys.readouterr().err)
