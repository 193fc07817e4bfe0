"""`tierkeep run` and `tierkeep put` on one node."""

import json
import os
import pty
import shutil
import signal
import subprocess
import sys

import numpy as np
import pytest
from agents import COMMAND
from folder_jobs import DONE, Wrapper, aside, end, read, saved_steps, start, step, tierkeep, write

from tierkeep import Checkpointer

TRACKER = "latest_checkpointed_iteration.txt"


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


@pytest.mark.parametrize(
    ("name", "marker", "flags"),
    [
        ("checkpoint-7", {"checkpoint-7/trainer_state.json": "{}"}, ()),
        ("step-7", {"step-7/.metadata": "m"}, ()),
        ("iter_0000007", {TRACKER: "7"}, ()),
        ("global_step_7", {TRACKER: "7"}, ()),
        ("global_step7", {"latest": "global_step7"}, ()),
        ("epoch=0-step=7.ckpt", {"epoch=0-step=7.ckpt/meta.pt": "m"}, ()),
        ("it7", {"7.ok": ""}, ("--steps", "it{step}", "--done", "{step}.ok")),
        ("it7", {"newest": "it7\n"}, ("--steps", "it{step}", "--latest", "newest")),
    ],
)
@pytest.mark.system
def test_a_step_is_saved_after_its_marker_and_restored_with_it(run, out, name, marker, flags):
    (job,) = start(run, [out], *flags)
    assert os.listdir(out) == []
    write(out, files := {f"{name}/model/weights": "w"})
    job.expect(f"{name} is not saved yet")
    write(out, marker)
    end(job, code=3)
    shutil.rmtree(out)
    end(*start(run, [out], *flags, resumes=name))
    assert read(out) == files | marker


def test_a_start_keeps_every_file_of_the_user(run, out):
    write(out, step(1))
    tierkeep("put", run, 1, out / "step-1")
    kept = step(1) | step(2) | {"notes.txt": "n", "2026/plan": "p", "step-9.log": "l"}
    write(out, kept | {"step-3/weights": "half"})
    end(*start(run, [out], "--done=DONE", resumes="step-2"))
    assert saved_steps(run) == [1, 2] and read(out) == kept
    write(out, {"step-2/weights": "WEIGHTS 2"})
    end(*start(run, [out], *DONE, resumes="step-2"))
    assert read(out) == kept
    assert aside(out) == {"step-3/weights": "half"} | step(2, weights="WEIGHTS 2")


def test_files_that_follow_the_marker_are_waited_for(run, out):
    (job,) = start(run, [out], *DONE)
    (out / "step-1").mkdir()
    with (out / "step-1/slow").open("w") as slow:
        write(out, step(1))
        job.expect("is still writing")
        slow.write("slow")
    job.expect("saved step-1")
    write(out, {"step-1/late": "late"})
    job.expect("saved step-1")
    expected = read(out)
    write(out, step(2))
    end(job, code=1)
    assert "step-2 is NOT saved: it has 2 files, and step-1 had 4" in job.log
    shutil.rmtree(out / "step-1")
    end(*start(run, [out], *DONE, resumes="step-1"))
    assert read(out) == expected


def test_a_rewritten_step_needs_a_new_marker(run, out, agent, tmp_path):
    write(out, step(5, a="old", b="old"))
    (job,) = start(run, [out], *DONE, resumes="step-5")
    write(out, {"step-5/a": "new"})
    job.expect("have changed since it was marked")
    write(out, step(5, b="new"))
    job.expect("saved step-5")
    write(out, step(1))
    job.expect("step-1 is NOT saved, because the run is already at step 5")
    (out / "step-5/a").unlink()
    end(job)
    tierkeep("restore", run, "--to", tmp_path / "copy")
    assert read(tmp_path / "copy") == step(5, a="new", b="new")


def test_a_marker_of_an_earlier_start_does_not_finish_a_new_step(run, out):
    write(out, {TRACKER: "7"})
    (job,) = start(run, [out])
    write(out, {"iter_0000007/half": "h"})
    end(job)
    assert saved_steps(run) == []


def test_a_file_of_unknown_format_counts_only_if_renamed_or_outlived(run, out):
    (job,) = start(run, [out], "--restarts=1")
    write(out, {"tmp": "first"})
    (out / "tmp").rename(out / "ckpt.pt")
    job.expect("saved ckpt.pt as step 1")
    job.process.send_signal(signal.SIGSTOP)
    write(out, {"ckpt.pt": "sec"})
    job.exit(1)
    job.process.send_signal(signal.SIGCONT)
    assert job.started() == "ckpt.pt"
    assert (read(out), aside(out)) == ({"ckpt.pt": "first"}, {"ckpt.pt": "sec"})
    write(out, {"ckpt.pt": "second"})
    end(job)
    assert saved_steps(run) == [1, 2]


@pytest.mark.parametrize("fault", ["killed", "interrupted", "unpicklable", "safetensors"])
def test_a_file_whose_writer_has_failed_is_refused(run, tmp_path, monkeypatch, fault):
    import safetensors.torch
    import torch

    path, state = tmp_path / "ckpt.pt", {str(n + 1): torch.ones(n) for n in range(300)}
    (safetensors.torch.save_file if fault == "safetensors" else torch.save)(state, path)
    tierkeep("put", run, 1, path)
    write_record = torch._C.PyTorchFileWriter.write_record

    def interrupt(writer, name, *rest):
        if name == ("data/299" if fault == "interrupted" else "data.pkl"):
            raise KeyboardInterrupt
        write_record(writer, name, *rest)

    if fault in ("killed", "safetensors"):
        os.truncate(path, path.stat().st_size - 1)
    else:
        monkeypatch.setattr(torch._C.PyTorchFileWriter, "write_record", interrupt)
        with pytest.raises(KeyboardInterrupt), path.open("wb") as file:
            torch.save(state, file)
    assert "ckpt.pt is truncated" in tierkeep("put", run, 2, path, code=1)


def test_links_modes_and_times_are_restored_and_no_link_is_followed(run, out, tmp_path):
    write(out, step(1) | {"private": "not for the bucket"})
    first, copy = out / "step-1", tmp_path / "copy/step-1"
    (first / "large").write_bytes(large := os.urandom(1021) * 34_000)
    (first / "large").chmod(0o440)
    (first / "empty").mkdir()
    (first / "outside").symlink_to("../private")
    (first / "loop").symlink_to(".")
    (first / "hard").hardlink_to(first / "weights")
    (out / "latest").symlink_to("step-1")
    os.mkfifo(first / "pipe")
    tierkeep("put", run, 1, first)
    tierkeep("restore", run, "--to", copy.parent)
    assert {*os.listdir(copy.parent / "latest")} == {*os.listdir(first)} - {"pipe"}
    assert os.readlink(copy / "outside") == "../private" and not (copy / "outside").exists()
    assert (copy / "hard").read_text() == "weights 1" and (copy / "large").read_bytes() == large
    old, new = (first / "large").stat(), (copy / "large").stat()
    assert (old.st_mode, old.st_mtime_ns) == (new.st_mode, new.st_mtime_ns)
    (copy / "hard").write_text("edited")
    assert "other content" in tierkeep("restore", run, "--to", copy.parent, code=1)


@pytest.mark.parametrize("name", ["../evil", "s/../../evil", "s/link/evil"])
def test_a_name_that_leaves_the_folder_is_refused(run, out, tmp_path, name):
    entries = {"s": "dir", "s/link": {"link": str(tmp_path)}, name: "dir"}
    index = json.dumps({"name": "s", "entries": entries, "pointers": {}}).encode()
    with Checkpointer(run) as ckpt:
        ckpt.save(1, {"tierkeep-files": np.frombuffer(index, np.uint8)})
    assert "leaves its folder" in tierkeep("restore", run, "--to", out, code=1)


def test_other_commands_work_and_a_damaged_step_is_skipped(run, out, tmp_path):
    write(out, step(1) | step(2))
    for number in (1, 2):
        tierkeep("put", run, number, out / f"step-{number}")
    assert "already at step 2" in tierkeep("put", run, 2, out / "step-2", code=1)
    assert "goodput" in tierkeep("report", run)
    tierkeep("pin", run, 1)
    tierkeep("gc", run, "--keep-last=1")
    tierkeep("restore", run, "--as-run", "--to", tmp_path / "copy")
    tierkeep("verify", tmp_path / "copy")
    payload = max(run.rglob("*.safetensors"))
    payload.write_bytes(payload.read_bytes().replace(b"weights 2", b"weights X"))
    shutil.rmtree(out)
    end(*start(run, [out], *DONE, resumes="step-1"))


def test_training_continues_after_a_step_that_exceeds_the_ram_budget(run, out):
    job = Wrapper(run, out, *DONE, TIERKEEP_RAM_BYTES_MAX="8MiB")
    job.started()
    write(out, step(1, weights="w" * 2**24))
    assert "TIERKEEP_RAM_BYTES_MAX" in job.expect("error: step-1 is NOT saved")
    write(out, step(2))
    end(job)
    assert saved_steps(run) == [2]


def test_what_cannot_work_is_refused_before_the_command_starts(run, out, tmp_path):
    def refusal(run, *flags, code, command=("touch", tmp_path / "started")):
        return tierkeep("run", run, "--folder", out, *flags, "--", *command, code=code)

    assert "not a valid name" in refusal(run, "--done=../DONE", code=2)
    assert "inside RUN" in refusal(out, code=2)
    assert "no rank" in refusal(run, code=2, command=["torchrun", "--nnodes", "2"])
    assert "fixed number" in refusal(run, code=2, command=["torchrun", "--nnodes=1:4"])
    assert "could not start" in refusal(run, code=127, command=[tmp_path / "missing"])
    write(out, step(1) | step(2))
    assert "none is known to be finished" in refusal(run, code=1)
    with Checkpointer(tmp_path / "tensors") as ckpt:
        ckpt.save(1, {"w": np.ones(1)})
    assert "saved by a Checkpointer" in refusal(tmp_path / "tensors", code=1)
    assert not (tmp_path / "started").exists() and read(out) == step(1) | step(2)


SIGNALLED = """
import os, signal, sys
numbers = {signal.SIGINT, signal.SIGUSR1, signal.SIGTERM}
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print(os.tcgetpgrp(0) == os.getpgrp(), flush=True)
while (number := signal.sigwait(numbers)) != signal.SIGTERM:
    print(number.name, flush=True)
open(sys.argv[1], "w").write("{}")
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_the_terminal_and_signals_reach_the_command_once_and_its_last_step_is_saved(run, out):
    keyboard, terminal = pty.openpty()
    words = ["setsid", "--ctty", COMMAND, "run", run, "--folder", out, "--steps={step}.json"]
    words += ["--restarts=1", "--", sys.executable, "-Sc", SIGNALLED, out / "4.json"]
    job = subprocess.Popen(words, stdin=terminal, stdout=subprocess.PIPE, text=True)
    with open(keyboard, "wb", buffering=0) as keys, open(terminal):
        assert job.stdout.readline() == "True\n"
        job.send_signal(signal.SIGSTOP)  # Or two copies of the signal could merge.
        keys.write(b"\x03")
        assert job.stdout.readline() == "SIGINT\n"
        job.send_signal(signal.SIGCONT)
        job.send_signal(signal.SIGUSR1)
        assert job.stdout.readline() == "SIGUSR1\n"
        job.terminate()
        assert job.communicate()[0] == ""
    assert job.returncode == 137 and saved_steps(run) == [4]


@pytest.mark.long
def test_a_step_of_100_000_files_is_restored(run, out):
    write(out, files := step(1, **{f"{n % 100}/{n}": str(n) for n in range(100_000)}))
    end(*start(run, [out], *DONE, resumes="step-1"))
    shutil.rmtree(out)
    end(*start(run, [out], *DONE, resumes="step-1"))
    assert read(out) == files
