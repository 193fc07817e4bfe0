"""A run that is copied, or gets a bucket, continues as if it had stayed where it was."""

import contextlib
import random
import shutil
import subprocess

import numpy
import pytest
from agents import COMMAND
from folder_jobs import DONE, end, read, start, step, write
from seeds import SEED

import tierkeep


def command(*words, code=0):
    done = subprocess.run([COMMAND, *map(str, words)], capture_output=True, text=True)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


@pytest.fixture
def bucket(tmp_path, run):
    (tmp_path / "bucket").mkdir()
    return f"file://{tmp_path}/bucket/{run.name}"


def train(run, losses, **restore):
    """Returns the run's steps, each with its pin and its loss."""
    with tierkeep.Checkpointer(run, keep_best=1, metric="loss", mode="min", keep_last=1) as ckpt:
        found = ckpt.restore({"w": numpy.zeros(1)}, **restore)
        for number, loss in enumerate(losses, found.step + 1 if found else 1):
            ckpt.save(number, {"w": numpy.full(1, loss)}, metrics={"loss": loss}).wait("disk")
    steps = [it for it in tierkeep.Checkpointer(run).steps() if it.in_lineage]
    return [(it.step, it.pinned, tierkeep.load(run, it.step)["w"][0]) for it in steps]


@pytest.mark.slow
def test_a_copy_of_all_steps_ends_like_its_original(run, bucket, tmp_path):
    rng = random.Random(SEED)
    train(run, [0.0, 1.0])
    command("pin", run, 2)
    train(run, [1.0])
    train(run, [2.0], step=2, rollback=True)
    for _start in range(3):
        train(run, [rng.uniform(1, 2) for _ in range(rng.randint(1, 2))])
    assert "--all adds the best" in command("restore", run, "--to", bucket)
    command("restore", run, "--to", bucket, "--all")
    command("restore", bucket, "--to", moved := tmp_path / "moved", "--all")
    command("verify", moved)
    steps = train(moved, [0.5, 3.0])
    assert steps == train(run, [0.5, 3.0])
    assert steps[:2] == [(1, False, 0.0), (2, True, 1.0)]


@pytest.mark.parametrize("left_at", [2, 9])
def test_a_copy_of_all_steps_has_the_state_after_a_break(run, tmp_path, left_at):
    def train_until(path, last):
        state = {"w": numpy.zeros(1)}
        with tierkeep.Checkpointer(path, every=5) as ckpt:
            for number in (loop := ckpt.loop(state, 20)):
                state["w"] += 1
                if number == last:
                    break
        return loop.start, state["w"][0]

    _, trained = train_until(run, left_at)
    command("restore", run, "--to", moved := tmp_path / "moved", "--all")
    assert tierkeep.load(moved)["w"][0] == trained
    assert train_until(moved, None) == train_until(run, None)


@pytest.mark.slow
def test_commands_warn_if_the_newest_step_has_nan(run, tmp_path):
    train(run, [1.0])
    assert "NaN" not in command("export", run, "--to", tmp_path / "good.safetensors")
    train(run, [numpy.nan])
    assert "has NaN" in command("export", run, "--to", tmp_path / "bad.safetensors")
    assert "has NaN" in command("restore", run, "--to", tmp_path / "copy")


def train_in_folder(run, out, number, files, *flags):
    """Returns the folder as the command has left it, and deletes it."""
    (job,) = start(run, [out], *DONE, *flags, resumes=f"step-{number - 1}" if number > 1 else "")
    write(out, files | step(number))
    end(job)
    left = read(out)
    shutil.rmtree(out)
    return left


@pytest.mark.slow
@pytest.mark.parametrize("change", ["copy", "bucket"])
def test_other_files_follow_their_run(run, bucket, tmp_path, change):
    out, flags = tmp_path / "out", ("--disk", run.parent) if change == "bucket" else ()
    train_in_folder(run, out, 1, {"best.npy": "1", "final.npy": "1"})
    if change == "copy":
        command("restore", run, "--to", bucket)
    assert train_in_folder(bucket, out, 2, {"final.npy": "2"}, *flags)["best.npy"] == "1"
    assert train_in_folder(bucket, out, 3, {}, *flags)["final.npy"] == "2"
    command("restore", bucket, "--to", out)
    assert read(out) == {"best.npy": "1", "final.npy": "2", **step(3)}
    if change == "bucket":
        assert "in the run's bucket" in command("restore", run, "--to", tmp_path / "of-disk")
        assert read(tmp_path / "of-disk") == step(3)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("has_agent", [False, True])
def test_a_start_without_the_bucket_gets_no_outdated_file(
    run, bucket, tmp_path, has_agent, request
):
    if has_agent:
        request.getfixturevalue("agent")
    out, flags = tmp_path / "out", ("--disk", run.parent)
    train_in_folder(run, out, 1, {"best.npy": "1", "final.npy": "1"})
    assert train_in_folder(bucket, out, 2, {"best.npy": "2"}, *flags)["final.npy"] == "1"
    assert "best.npy" not in train_in_folder(run, out, 3, {"final.npy": "3"})
    left = train_in_folder(bucket, out, 4, {}, *flags)
    assert (left["best.npy"], left["final.npy"]) == ("2", "3")


@contextlib.contextmanager
def unreadable(folder):
    hidden = folder.rename(folder.parents[1] / "hidden")
    folder.symlink_to(folder)  # Permissions would not stop root.
    yield
    folder.unlink()
    hidden.rename(folder)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("recovers_in_time", [False, True])
def test_a_disk_error_brings_no_outdated_file_back(run, bucket, tmp_path, recovers_in_time):
    out = tmp_path / "out"
    train_in_folder(run, out, 1, {"best.npy": "1"})
    with unreadable(run / "_files"):
        flags = (bucket, "--folder", out, "--disk", run.parent, *DONE)
        assert "they are NOT restored" in command("run", *flags, "--", "false", code=1)
    shutil.rmtree(out)
    train_in_folder(bucket, out, 2, {"best.npy": "2"}, "--disk", run.parent)
    with contextlib.ExitStack() as fault:
        fault.enter_context(unreadable(run / "_files"))
        (job,) = start(run, [out], *DONE, resumes="step-2")
        if recovers_in_time:
            fault.close()
            write(out, {"final.npy": "3"})
        write(out, step(3))
        end(job)
    shutil.rmtree(out)
    assert "best.npy" not in train_in_folder(run, out, 4, {})


def test_a_damaged_other_file_is_reported_and_costs_no_other(run, bucket, tmp_path):
    train_in_folder(run, tmp_path / "out", 1, {"best.npy": "best", "final.npy": "final"})
    command("verify", run, "--deep")
    (chunk,) = (path for path in run.glob("_files/0/chunks/*") if path.read_text() == "best")
    chunk.write_text("bust")
    assert "best.npy" in command("verify", run, "--deep", code=4)
    left = train_in_folder(bucket, tmp_path / "out", 2, {}, "--disk", run.parent)
    assert left["final.npy"] == "final" and "best.npy" not in left


def test_gc_reports_when_a_bucket_frees_its_space(run, bucket):
    train(run, [0.0, 1.0])
    command("restore", run, "--to", bucket, "--all")
    flags = ("--keep-last", 1, "--keep-best", 0)
    assert "stays in the bucket" in command("gc", bucket, *flags)
    assert "stays in the bucket" not in command("gc", bucket, *flags, "--grace", "0s")
