"""`tierkeep run` and `tierkeep put` on one node."""

import json
import os
import pickle
import pty
import select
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


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "marker", "flags"),
    [
        ("checkpoint-7", {"checkpoint-7/trainer_state.json": "{}"}, ()),
        ("step-7", {"step-7/.metadata": "m"}, ()),
        ("step-7", {"step-7/model.safetensors.index.json": "{}"}, ()),
        ("iter_0000007", {TRACKER: "7"}, ()),
        ("global_step_7", {TRACKER: "7"}, ()),
        ("global_step7", {"latest": "global_step7"}, ()),
        ("epoch=0-step=7.ckpt", {"epoch=0-step=7.ckpt/meta.pt": "m"}, ()),
        ("it7", {"7.ok": ""}, ("--steps", "it{step}", "--done", "{step}.ok")),
        ("it7", {"newest": "it7\n"}, ("--steps", "it{step}", "--latest", "newest")),
    ],
)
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
    (job,) = start(run, [out])
    (out / "step-1").mkdir()
    with (out / "step-1/slow").open("w") as slow:
        write(out, {"step-1/.metadata": "m"})
        job.expect("is still writing")
        slow.write("slow")
    job.expect("saved step-1")
    write(out, {"step-1/late": "late"})
    job.expect("saved step-1")
    expected = read(out)
    write(out, {"step-2/slow": "slow", "step-2/.metadata": "m"})
    end(job, code=1)
    assert "step-2 is NOT saved: it has 2 files, and step-1 had 3" in job.log
    shutil.rmtree(out / "step-1")
    end(*start(run, [out], resumes="step-1"))
    assert read(out) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("flags", "saved"), [((), 3), (["--done=.metadata"], 2)])
def test_fewer_files_count_once_the_next_step_or_done_confirms_them(
    run, out, monkeypatch, flags, saved
):
    monkeypatch.setenv("TIERKEEP_KEEP_EVERY", "1")  # Or a slow disk skips step 1.
    write(out, {"step-1/a": "a", "step-1/b": "b", "step-1/.metadata": "m"})
    (job,) = start(run, [out], *flags, resumes="step-1")
    write(out, {"step-2/a": "a", "step-2/.metadata": "m"})
    if not flags:
        job.expect("it has 2 files")
        write(out, {"step-3/a": "a", "step-3/.metadata": "m"})
    job.expect(f"saved step-{saved}")
    end(job)
    assert saved_steps(run) == [1, saved]
    assert ("step-2 was saved with 2 files" in job.log) == bool(flags)


@pytest.mark.parametrize(
    ("times", "rest"),
    [
        pytest.param({"a": 4, "DONE": 5}, {"late": 6}, id="late file of the last version"),
        pytest.param({"a": 7, "DONE": 5, "late": 6}, {"DONE": 8, "late": 9}, id="of the next"),
    ],
)
def test_an_overwritten_folder_is_never_saved_as_a_mix_of_versions(run, out, times, rest):
    def rewrite(times):
        for name, time in times.items():
            write(out, {"new": str(time)})
            os.utime(out / "new", (time, time))
            (out / "new").rename(out / "state" / name)

    (job,) = start(run, [out], "--steps=state", "--done=DONE")
    (out / "state").mkdir()
    rewrite({"a": 1, "late": 3, "DONE": 2})
    job.expect("as step 1")
    with (out / "state/hold").open("w"):
        rewrite(times)
    job.expect("are of two versions")
    rewrite(rest)
    job.expect("as step 2")
    end(job)


@pytest.mark.slow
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
    end(job, is_saved=False)
    tierkeep("restore", run, "--to", tmp_path / "copy")
    assert read(tmp_path / "copy") == step(5, a="new", b="new")


@pytest.mark.slow
@pytest.mark.parametrize(("marker", "flags"), [("DONE", DONE), (".metadata", ())])
def test_a_step_that_was_half_rewritten_before_the_start_is_not_saved(run, out, marker, flags):
    write(out, {"step-1/a": "new", "step-1/b": "old", f"step-1/{marker}": ""})
    later = (out / "step-1" / marker).stat().st_mtime + 60
    os.utime(out / "step-1/a", (later, later))
    refusal = tierkeep("run", run, "--folder", out, *flags, "--", "true", code=1)
    assert "step-1/a has changed since" in refusal and saved_steps(run) == []


def test_a_new_file_with_the_size_and_time_of_the_last_one_is_saved(run, out):
    (job,) = start(run, [out], "--steps=state.json")
    for number in (1, 2):
        write(out, {"new": f"[{number}]"})
        os.utime(out / "new", (1, 1))
        (out / "new").rename(out / "state.json")
        job.expect(f"as step {number}")
    end(job)


def test_a_marker_of_an_earlier_start_does_not_finish_a_new_step(run, out):
    write(out, {TRACKER: "7"})
    (job,) = start(run, [out])
    write(out, {"iter_0000007/half": "h"})
    end(job, is_saved=False)
    assert saved_steps(run) == []


def test_a_file_of_unknown_format_counts_only_if_renamed_or_the_command_succeeds(run, out):
    (job,) = start(run, [out], "--restarts=1")
    write(out, {"tmp": "first"})
    (out / "tmp").rename(out / "ckpt.pt")
    job.expect("saved ckpt.pt as step 1")
    write(out, {"ckpt.pt": "sec"})
    job.expect("its format does not show")
    job.exit(1)
    assert job.started() == "ckpt.pt"
    assert (read(out), aside(out)) == ({"ckpt.pt": "first"}, {"ckpt.pt": "sec"})
    write(out, {"ckpt.pt": "second"})
    end(job)
    assert saved_steps(run) == [1, 2]


def test_a_numbered_file_of_unknown_format_counts_when_the_next_begins_not_at_a_stop(run, out):
    command = ("sh", "-c", "trap 'exit 0' TERM; echo started []; read code")
    job = Wrapper(run, out, "--steps={step}.bin", command=command)
    job.started()
    write(out, {"1.bin": "complete", "2.bin": "ha"})
    job.expect("saved 1.bin")
    job.process.terminate()
    assert job.wait() == 1 and saved_steps(run) == [1]


@pytest.mark.sample(1)
@pytest.mark.parametrize("protocol", [2, 4, 5, "npy"])
def test_pickles_and_arrays_that_are_written_in_place_count_when_complete(run, out, protocol):
    array, path = np.ones((300, 200)), out / "state"
    state = {"w": array, "more": [2**70, 1.5, {"."}, b"." * 300, None, *range(70_000)]}
    (job,) = start(run, [out], "--steps=state")
    for cut, expected in ((1, "format does not show"), (0, "as step 1")):
        with path.open("wb") as file:
            np.save(file, array) if protocol == "npy" else pickle.dump(state, file, protocol)
            file.truncate(file.seek(0, os.SEEK_END) - cut)
        job.expect("is truncated" if cut and protocol == "npy" else expected)
    end(job)


@pytest.mark.slow
def test_trainer_state_is_complete_if_python_can_read_it(run, out):
    norms = [np.nan, np.inf, -np.inf, 10**400, "NaN \udc80"]
    text = json.dumps({"log_history": [{"grad_norm": norm} for norm in norms]}, indent=2)
    (job,) = start(run, [out])
    write(out, {"checkpoint-1/weights": "w", "checkpoint-1/trainer_state.json": text})
    end(job)
    end(*start(run, [out], resumes="checkpoint-1"))
    for cut in (text.index("aN"), text.index("finity"), -1):
        write(out, {"checkpoint-2/trainer_state.json": text[:cut]})
        assert "is truncated" in tierkeep("put", run, 2, out / "checkpoint-2", code=1)


@pytest.mark.slow
def test_an_interrupted_npz_file_is_refused(run, tmp_path, monkeypatch):
    def interrupt(file, array, **_):
        np.lib.format.write_array_header_1_0(file, np.lib.format.header_data_from_array_1_0(array))
        raise KeyboardInterrupt

    for number, save in enumerate((np.savez, np.savez_compressed)):
        save(path := tmp_path / "state.npz", a=np.ones(9), b=np.array("text"), c=np.ones(()))
        tierkeep("put", run, number, path)
    monkeypatch.setattr(np.lib.format, "write_array", interrupt)
    with pytest.raises(KeyboardInterrupt):
        np.savez(path, a=np.ones(9))
    assert "is truncated" in tierkeep("put", run, 2, path, code=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "files",
    [
        {"__0_0.distcp": "0", ".metadata": pickle.dumps(["__0_0.distcp", "__1_0.distcp"], 4)},
        {"actor/model_world_size_2_rank_0.pt": "0"},
    ],
    ids=["dcp", "verl"],
)
def test_a_step_that_lacks_the_files_of_an_unknown_node_is_not_saved(run, out, files):
    files = {k: v if isinstance(v, str) else v.decode("latin-1") for k, v in files.items()}
    (job,) = start(run, [out], *DONE)
    write(out, step(1, **files))
    end(job, is_saved=False)
    assert "NOT saved: only 1 of 2 files" in job.log and saved_steps(run) == []
    assert "only 1 of 2 files" in tierkeep("put", run, 1, out / "step-1", code=1)


def test_steps_of_another_layout_than_the_run_are_reported(run, out):
    write(out, step(1))
    (job,) = start(run, [out], "--done=DONE", resumes="step-1")
    write(out, {"checkpoint-5/DONE": ""})
    end(job, is_saved=False)
    assert "checkpoint-5 and others like it are NOT saved" in job.log
    assert "found no new step" in job.log


def write_lightning_step(out, name, number):
    write(out, {f"{name}/meta.pt": pickle.dumps({"global_step": number}).decode("latin-1")})


@pytest.mark.slow
def test_a_start_does_not_replace_last_ckpt_by_a_file_that_lightning_would_not_find(run, out):
    write_lightning_step(out, "last.ckpt", 1)
    end(*start(run, [out], resumes="last.ckpt"))
    write_lightning_step(out, "epoch=1-step=2.ckpt", 2)
    end(*start(run, [out], resumes="last.ckpt"))
    assert saved_steps(run) == [1] and aside(out) == {}


@pytest.mark.slow
@pytest.mark.parametrize("is_updated", [True, False])
def test_a_last_step_that_is_newer_than_last_ckpt_fails_the_job(run, out, is_updated):
    write_lightning_step(out, "last.ckpt", 1)
    (job,) = start(run, [out], resumes="last.ckpt")
    write_lightning_step(out, "epoch=1-step=2.ckpt", 2)
    if is_updated:
        write_lightning_step(out, "last.ckpt", 2)
    end(job, is_saved=is_updated)


def test_two_lightning_checkpoints_of_one_step_are_each_saved_once(run, out):
    (job,) = start(run, [out])
    for time, name in enumerate(["epoch=0-step=5.ckpt", "epoch=0-step=5-v1.ckpt"]):
        write_lightning_step(out, "new", 5)
        os.utime(out / "new/meta.pt", (time, time))
        (out / "new").rename(out / name)
        job.expect(f"saved {name}")
    end(job)
    assert job.log.count("as step 5") == 2


def test_a_second_file_with_the_number_of_a_saved_step_fails_the_job(run, out):
    (job,) = start(run, [out], "--steps=*-{step}.json")
    write(out, {"model-5.json": "[]"})
    job.expect("saved model-5.json")
    write(out, {"optimizer-5.json": "[]"})
    job.expect("model-5.json has the same number")
    end(job, is_saved=False)


@pytest.mark.parametrize("how", ["link", "renamed"])
def test_a_last_step_that_is_a_link_or_is_renamed_at_once_fails_the_job(run, out, tmp_path, how):
    write(out, step(1))
    (job,) = start(run, [out], *DONE, resumes="step-1")
    if how == "link":
        write(tmp_path, step(2))
        (out / "step-2").symlink_to(tmp_path / "step-2")
    else:
        write(out, {"step-2/weights": "w"})
        (out / "step-2").rename(out / "final")
    end(job, is_saved=False)
    assert how in job.log.partition("step-2 is NOT saved")[2]


def test_a_latest_link_with_an_absolute_path_follows_the_step_to_another_folder(run, out, tmp_path):
    write(out, step(1))
    (out / "latest").symlink_to(out / "step-1")
    (out / "last_checkpoint").write_text(f"{out}/step-1\n")
    tierkeep("put", run, 1, out / "step-1")
    tierkeep("restore", run, "--to", copy := tmp_path / "copy")
    assert (copy / "latest").readlink() == copy / "step-1"
    assert (copy / "last_checkpoint").read_text() == f"{copy}/step-1\n"


@pytest.mark.slow
def test_a_run_does_not_take_the_steps_of_another_run_in_its_folder(run, out, tmp_path):
    write(out, step(1))
    end(*start(run, [out], *DONE, resumes="step-1"))
    (job,) = start(tmp_path / "other", [out], *DONE, resumes="step-1")
    write(out, step(9))
    end(job)
    assert "under another RUN" in tierkeep("run", run, "--folder", out, *DONE, "--", "true", code=1)
    tierkeep("put", run, 9, out / "step-9")
    end(*start(run, [out], *DONE, resumes="step-9"))


def test_only_a_first_step_that_was_begun_under_tierkeep_is_moved_aside(run, out):
    write(out, step(1))
    words = ("run", run, "--folder", out, "--done=END", "--", "true")
    assert "none is known to be" in tierkeep(*words, code=1)
    shutil.rmtree(out)
    (job,) = start(run, [out], "--done=END")
    write(out, step(1))
    end(job, code=1)
    (job,) = start(run, [out], "--done=END", "--restarts=1")
    assert aside(out) == step(1)
    write(out, step(1) | step(2))
    job.exit(9)
    assert job.wait() == 1 and read(out) == step(1) | step(2)


def test_a_restart_kills_the_workers_that_the_command_has_left_behind(run, out):
    # The worker announces itself, because a process has no environment in the middle of an exec.
    worker = 'echo "worker $$"; exec >/dev/null 2>&1; kill -STOP $$'
    script = f"setsid sh -c '{worker}' & read code; exit $code"
    job = Wrapper(run, out, "--restarts=1", command=("sh", "-c", script))
    first = os.pidfd_open(int(job.expect("worker ").split()[1]))
    job.exit(1)
    os.kill(int(job.expect("worker ").split()[1]), signal.SIGKILL)
    assert "has left behind" in job.log and select.select([first], [], [])[0]
    os.close(first)
    end(job)


@pytest.mark.sample(1)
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


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("name", ["../evil", "s/../../evil", "s/link/evil"])
def test_a_name_that_leaves_the_folder_is_refused(run, out, tmp_path, name):
    entries = {"s": "dir", "s/link": {"link": str(tmp_path)}, name: "dir"}
    index = json.dumps({"name": "s", "entries": entries, "pointers": {}}).encode()
    with Checkpointer(run) as ckpt:
        ckpt.save(1, {"tierkeep-files": np.frombuffer(index, np.uint8)})
    assert "leaves its folder" in tierkeep("restore", run, "--to", out, code=1)


@pytest.mark.slow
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


def test_a_last_step_that_could_not_be_saved_fails_the_job(run, out):
    job = Wrapper(run, out, *DONE, TIERKEEP_RAM_BYTES_MAX="8MiB")
    job.started()
    write(out, step(1, weights="w" * 2**24))
    job.exit(0)
    assert job.wait() == 1 and "may be only in the folder" in job.log


def test_a_last_step_below_the_newest_checkpoint_fails_the_job(run, out):
    write(out, step(5))
    (job,) = start(run, [out], *DONE, resumes="step-5")
    write(out, step(1))
    end(job, is_saved=False)


def test_a_saved_step_may_be_deleted_before_the_command_ends(run, out):
    write(out, step(1))
    (job,) = start(run, [out], *DONE, resumes="step-1")
    (out / "step-1/weights").unlink()
    job.expect("have changed")
    shutil.rmtree(out / "step-1")
    end(job)


@pytest.mark.slow
def test_a_file_without_a_number_is_adopted_only_if_written_under_tierkeep(run, out):
    def version(number):
        write(out, {"state.json": f"[{number}]"})
        os.utime(out / "state.json", (number, number))

    flag = "--steps=state.json"
    version(1)
    (job,) = start(run, [out], flag, resumes="state.json")
    job.kill()
    version(2)
    end(*start(run, [out], flag, resumes="state.json"))
    os.utime(out / "state.json")
    end(*start(run, [out], flag, resumes="state.json"))
    write(out, {"state.json": "[1]"})
    assert "written outside" in tierkeep("run", run, "--folder", out, flag, "--", "true", code=1)
    assert saved_steps(run)[-1] == 2 and read(out) == {"state.json": "[1]"}


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("how", ["resumes", "starts again", "is replaced after a crash"])
def test_a_file_without_a_number_is_kept_if_training_may_have_gone_back(run, out, how):
    def wrap():
        job = Wrapper(run, out, "--steps=state.json", TIERKEEP_KEEP_LAST="1")
        job.started()
        return job

    write(out, {"state.json": "[600]"})
    os.utime(out / "state.json", (1, 1))
    end(wrap())
    job = wrap()
    if how == "resumes":
        read(out)
    elif how != "starts again":
        job.kill()
    write(out, {"state.json": "[50]"})
    job = wrap() if job.process.returncode else job
    end(job)
    tierkeep("gc", run, "--keep-last=1")
    assert saved_steps(run) == ([2] if how == "resumes" else [1, 2])
    assert ("pinned step 1" in job.log) == (how != "resumes")


def test_a_folder_is_refused_while_an_earlier_command_uses_it(run, out):
    (job,) = start(run, [out])
    job.process.kill()
    job.process.wait()
    words = ("run", run, "--folder", out, "--join-timeout=0s", "--", "true")
    assert "is in use" in tierkeep(*words, code=1)
    job.kill()
    end(*start(run, [out]))


@pytest.mark.slow
def test_a_step_that_was_put_by_mistake_is_reported(run, out):
    write(out, {"step-1/__0_0.distcp": "0"} | step(2))
    assert "no .metadata" in tierkeep("put", run, 1, out / "step-1", code=1)
    tierkeep("put", run, 9, out / "step-2")
    assert "step-2 as step 9" in tierkeep("run", run, "--folder", out, "--", "true", code=1)
    shutil.rmtree(out / "step-1")
    tierkeep("put", run, 10, out)
    (job,) = start(run, [out.with_name("new")], resumes="out")
    end(job)
    assert "out is not named like a step" in job.log


@pytest.mark.slow
def test_what_cannot_work_is_refused_before_the_command_starts(run, out, tmp_path):
    def refusal(run, *flags, code, command=("touch", tmp_path / "started")):
        return tierkeep("run", run, "--folder", out, *flags, "--", *command, code=code)

    assert "not a valid name" in refusal(run, "--done=../DONE", code=2)
    assert "inside RUN" in refusal(out, code=2)
    assert "no rank" in refusal(run, code=2, command=["torchrun", "--nnodes", "2"])
    assert "no rank" in refusal(run, code=2, command=["sh", "-c", "torchrun \\\n\t--nnode=2"])
    assert "fixed number" in refusal(run, code=2, command=["torchrun", "--nnodes=1:4"])
    assert "fixed number" in refusal(run, code=2, command=["sh", "-c", "N=2; torchrun --nnodes $N"])
    assert "could not start" in refusal(run, code=127, command=[tmp_path / "missing"])
    write(out, step(1) | step(2))
    assert "none is known to be finished" in refusal(run, "--done=END", code=1)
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
