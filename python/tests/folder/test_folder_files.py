"""`tierkeep run --folder` protects the files beside the steps too."""

import json
import os
import pickle
import random
import shutil
import signal
import subprocess
import zipfile

import pytest
import servers
from agents import COMMAND
from folder_jobs import (
    DONE,
    WAITING,
    Wrapper,
    aside,
    end,
    read,
    saved_steps,
    start,
    step,
    tierkeep,
    write,
)
from seeds import SEED

MORE_SEEDS = [pytest.param(SEED + n, marks=pytest.mark.long) for n in range(1, 6)]


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


def torch_save(path, **state):
    path.parent.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(path, "w") as file:
        file.writestr("archive/data.pkl", pickle.dumps(state, 2))


def chunks(run):
    return {path.name: path.stat() for path in run.glob("_files/*/chunks/*")}


# Each imitates a trainer's save of step `number` in start `version`, and returns the step's name.
# `kept` has the steps that are in the folder, by number.
def trainer(out, version, number, best, kept):
    name = f"checkpoint-{number}"
    state = json.dumps({"best_model_checkpoint": f"elsewhere/checkpoint-{best}"})
    write(out, {f"{name}/weights": str(number), f"{name}/trainer_state.json": state})
    return name


def swift(out, version, number, best, kept):
    name = f"v{version}-20260101/checkpoint-{number}"
    state = json.dumps({"best_model_checkpoint": f"/elsewhere/{kept.get(best, name)}"})
    write(out, {f"{name}/weights": str(number), f"{name}/trainer_state.json": state})
    return name


def lightning(out, version, number, best, kept):
    name = f"lightning_logs/version_{version}/checkpoints/loss_step={99 - number}.5.ckpt"
    torch_save(out / name, global_step=number, best_model_path=str(out / kept.get(best, name)))
    return name


def timm(out, version, number, best, kept):
    torch_save(out / (name := f"train/start{version}/last.pth.tar"), epoch=number)
    return name


MORE_LAYOUTS = [pytest.param(save, marks=pytest.mark.long) for save in (swift, timm)]


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", [SEED, *MORE_SEEDS])
@pytest.mark.parametrize("save", [trainer, lightning, *MORE_LAYOUTS])
def test_a_start_finds_the_folder_as_the_last_one_left_it(run, out, tmp_path, save, seed):
    rng, number, best, kept, expected = random.Random(f"{seed}{save.__name__}"), 0, 1, {}, {}
    names = ["log.txt", "runs/a/events", "model_best.pt", "final/model.bin", "final/config.json"]
    for version, code in enumerate([*rng.sample([0, 1, "killed"], 3), 0]):
        (job,) = start(run, [out], resumes=kept.get(number, ""))
        found = read(out)
        assert {name: found.get(name) for name in expected} == expected
        assert found.keys() & names == expected.keys() & names
        for _ in range(rng.randint(1, 2)):
            *written, deleted = rng.sample(names, 3)
            write(out, {name: str(rng.random()) for name in written})
            (out / deleted).unlink(missing_ok=True)
            number += 1
            best = rng.choice([best, best, number])
            kept[number] = save(out, version, number, best, kept)
            job.expect(f"saved {kept[number]} as step {number}")
        if code == "killed":
            job.kill()
        else:
            write(out, {rng.choice(names): "after the last step"})
            end(job, code=code)
        assert "error" not in job.log and "NOT" not in job.log
        needed = (*names, kept[number], kept[best])
        expected = {name: text for name, text in read(out).items() if name.startswith(needed)}
        # The next start is on a new node, or on the same one.
        out.rename(tmp_path / f"node-{version}")
        if rng.random() < 0.3:
            (tmp_path / f"node-{version}").rename(out)
    tierkeep("restore", run, "--to", copy := tmp_path / "copy")
    assert read(copy).items() >= expected.items()


@pytest.mark.slow
def test_a_restored_step_in_the_directory_of_an_earlier_start_stays_the_best(run, out):
    kept = {}
    for number in (1, 2):
        (job,) = start(run, [out], resumes=kept.get(number - 1, ""))
        kept[number] = swift(out, number, number, 1, kept)
        end(job)
        expected = read(out)
        shutil.rmtree(out)
    tierkeep("restore", run, "--to", out)
    assert read(out) == expected


@pytest.mark.slow
def test_only_new_bytes_are_stored_and_old_ones_go_with_their_steps(run, out):
    (job,) = start(run, [out], *DONE)
    (out / "best.bin").write_bytes(os.urandom(5 << 20))
    shutil.copy(out / "best.bin", out / "copy.bin")
    with (out / "train.log").open("wb", buffering=0) as log:
        log.write(os.urandom(4 << 20))
        for number in range(1, 7):
            log.write(b"%d" % number)
            write(out, step(number))
            job.expect(f"saved step-{number}")
            if number == 1:
                first = {k: v.st_mtime_ns for k, v in chunks(run).items() if v.st_size > 9}
        end(job)
    shutil.rmtree(out)
    end(*start(run, [out], *DONE, resumes="step-6"))
    assert {k: v.st_mtime_ns for k, v in chunks(run).items() if v.st_size > 9} == first
    assert len(first) == 3 and len(chunks(run)) <= 3 + len(saved_steps(run)) < 9
    assert (out / "train.log").read_bytes().endswith(b"123456")
    tierkeep("rm", run)
    assert not run.exists()


def test_secrets_and_a_large_data_set_are_listed_and_not_stored(out, tmp_path):
    write(out, {".env": "secret", "conf/a.env": "secret", "data/small": "s", "data/a.pt": ""})
    os.truncate(out / "data/a.pt", 2 << 30)
    for path in (out / "data").iterdir():
        os.utime(path, (1, 1))
    (job,) = start(run := out / "run", [out])
    write(out, {"model.pt": "final"})
    end(job)
    assert "secret): .env, conf/a.env\n" in job.log and "files): data\n" in job.log
    tierkeep("restore", run, "--to", tmp_path / "copy")
    assert read(tmp_path / "copy") == {"model.pt": "final"}


@pytest.mark.slow
def test_a_half_written_model_and_a_wipe_replace_nothing(run, out):
    (job,) = start(run, [out], *DONE)
    torch_save(out / "best.pt", loss=1)
    write(out, {"final/1.pt": "old", "final/2.pt": "old"} | step(1))
    job.expect("saved step-1")
    expected = read(out)
    os.truncate(out / "best.pt", 20)
    with (out / "final/2.pt").open("w"):
        write(out, {"final/1.pt": "new"})
        end(job, is_saved=False)
    shutil.rmtree(out)
    for _ in range(2):
        (job,) = start(run, [out], *DONE, resumes="step-1")
        assert read(out) == expected
        shutil.rmtree(out.rename(out.with_name("wiped")))
        end(job)


@pytest.mark.slow
def test_a_stale_folder_is_updated_and_a_current_one_keeps_the_users_changes(run, out, tmp_path):
    for number, folder in enumerate([out, tmp_path / "other"]):
        (job,) = start(run, [folder], *DONE, resumes="step-0" * number)
        write(folder, {"best.pt": str(number), "STOP": ""} | step(number))
        end(job)
    end(*start(run, [out], *DONE, resumes="step-1"))
    assert read(out)["best.pt"] == "1" and aside(out)["best.pt"] == "0"
    (out / "STOP").unlink()
    end(*start(run, [out], *DONE, resumes="step-1"))
    assert not (out / "STOP").exists()


@pytest.mark.slow
def test_a_damaged_file_is_reported_and_stays_in_the_run(run, out):
    write(out, files := {"best.pt": "best", "ema.pt": "ema"} | step(1))
    end(*start(run, [out], *DONE, resumes="step-1"))
    (chunk,) = (it for it in run.glob("_files/0/chunks/*") if it.read_text() == "best")
    shutil.rmtree(out)
    for text in ("BEST", "best"):
        chunk.write_text(text)
        end(job := start(run, [out], *DONE, resumes="step-1")[0])
        assert ("NOT restored: best.pt" in job.log) == (text == "BEST") != ("best.pt" in read(out))
    assert read(out) == files


def test_other_experiments_in_lightning_logs_are_only_files(run, out):
    torch_save(out / "version_0/checkpoints/epoch=9-step=900.ckpt")
    (job,) = start(run, [out])
    torch_save(out / (name := "version_1/checkpoints/epoch=1-step=20.ckpt"))
    job.expect("as step 20")
    torch_save(out / "version_2/checkpoints/epoch=0-step=10.ckpt")
    end(job)
    expected = read(out)
    shutil.rmtree(out)
    end(*start(run, [out], resumes=name))
    assert read(out) == expected


@pytest.mark.system
def test_files_are_stored_beside_an_agent_and_a_data_set_that_is_copied_again_is_not(
    run, out, agent
):
    for number in (0, 1):
        write(out, {"data/a.pt": ""})
        os.truncate(out / "data/a.pt", 2 << 30)
        (job,) = start(run, [out], *DONE, resumes="step-0" * number)
        assert (out / "model.pt").exists() == bool(number)
        write(out, {"model.pt": "m"} | step(number))
        end(job)
        assert "files): data\n" in job.log and len(chunks(run)) == 1
        shutil.rmtree(out)


@pytest.mark.slow
def test_a_best_step_that_the_run_lacks_is_reported(run, out):
    tierkeep("put", run, 2, out / trainer(out, 0, number=2, best=1, kept={}))
    end(job := start(run, [out], resumes="checkpoint-2")[0])
    assert "the best step, checkpoint-1, is not in the folder" in job.log


@pytest.mark.slow
def test_a_job_does_not_start_without_a_best_step_that_the_run_has(run, out):
    for number in (1, 2):
        trainer(out, 0, number, best=1, kept={})
    words, expected = ("run", run, "--folder", out, "--", "true"), read(out)
    tierkeep(*words)
    shutil.rmtree(out / "checkpoint-1")
    (run / "_files/0/chunks").rename(run / "away")
    assert "checkpoint-1, could not be restored" in tierkeep(*words, code=1)
    (run / "away").rename(run / "_files/0/chunks")
    tierkeep(*words)
    assert read(out) == expected


def test_a_best_model_survives_its_interrupted_replacement_and_an_old_copy(run, out):
    (job,) = start(run, [out])
    write(out, files := {"best/model.pt": "best", "checkpoint-1/random_states_0.pkl": "N."})
    job.expect("saved checkpoint-1")
    (out / "best/model.pt").unlink()
    end(job, code=1)
    shutil.rmtree(out)
    write(out, {"best/model.pt": "old"})
    end(*start(run, [out], resumes="checkpoint-1"))
    assert read(out) == files


def test_a_last_step_that_the_trainer_deletes_is_no_failure(out):
    write(out, step(1))
    (job,) = start(out / "run", [out], *DONE, resumes="step-1")
    write(out, {"step-2/weights": ""})
    job.expect("step-2 is not saved yet")
    shutil.rmtree(out / "step-2")
    end(job)
    assert "RUN is inside --folder" in job.log


@pytest.mark.slow
def test_the_next_job_of_a_sweep_is_refused_in_the_same_folder(run, out, tmp_path):
    write(out, step(1))
    words = ("--folder", out, *DONE, "--", "true")
    tierkeep("run", run, *words, "--lr=1")
    assert "another RUN" in tierkeep("run", tmp_path / "next", *words, "--lr=2", code=1)
    assert "tierkeep restore" in tierkeep("export", run, "--to", tmp_path / "model.pt", code=2)
    for flag in ("--state", "--include=data-*", "--rank=0"):
        tierkeep("export", run, flag, "--to", file := tmp_path / f"{flag[2:6]}.pt")
        assert b"weights 1" in file.read_bytes()


def test_finished_steps_stay_after_a_mistake_in_done(run, out):
    files = {f"checkpoint-{number}/trainer_state.json": "{}" for number in (1, 2, 3)}
    write(out, files)
    tierkeep("put", run, 2, out / "checkpoint-2")
    end(*start(run, [out], "--done=DNOE", resumes="checkpoint-2"), is_saved=False)
    assert read(out) == files


@pytest.mark.parametrize(
    "unfinished", ["checkpoint-is-incomplete.txt", "critic/__0_0.distcp"], ids=["trainer", "dcp"]
)
def test_a_marker_does_not_count_beside_signs_of_an_unfinished_save(run, out, unfinished):
    (job,) = start(run, [out])
    write(out, {f"checkpoint-1/{unfinished}": "x", "checkpoint-1/trainer_state.json": "{}"})
    end(job, is_saved=False)


def test_the_report_of_a_crash_claims_no_number_of_lost_steps(run, out):
    (job,) = start(run, [out], *DONE, "--restarts=1")
    write(out, step(1))
    job.exit(1)
    job.started()
    end(job)
    first, second = json.loads(tierkeep("report", run, "--json"))["starts"]
    assert (first["end"], first["exact"], second["steps_lost"]) == ("failed", False, None)


@pytest.mark.long
def test_steps_are_saved_while_the_bucket_hangs_and_the_end_waits_for_it(out, tmp_path):
    with servers.s3(tmp_path / "s3") as keys:
        run = f"s3://{servers.BUCKET}/gpt"
        flags = [*DONE, *(f"--option={key}={value}" for key, value in keys.items())]
        job = Wrapper(run, out, *flags)
        job.started()
        os.kill(keys.pid, signal.SIGSTOP)
        try:
            write(out, files := {"model.pt": os.urandom(9 << 20).decode("latin-1")} | step(1))
            job.expect("saved step-1")
            job.exit(0)
            job.expect("makes no progress")
        finally:
            os.kill(keys.pid, signal.SIGCONT)
        assert job.wait() == 0
        tierkeep("restore", run, *flags[len(DONE) :], "--to", tmp_path / "copy")
        shutil.rmtree(out)
        end(*start(run, [out], *flags, resumes="step-1"))
        assert read(out) == read(tmp_path / "copy") == files


@pytest.mark.slow
def test_a_new_log_does_not_replace_the_stored_one(run, out):
    (job,) = start(run, [out], *DONE)
    write(out, files := {"metrics.csv": "1,2", "train.log": "first start"} | step(1))
    end(job)
    shutil.rmtree(out)
    write(out, {"metrics.csv": ""})
    with (out / "train.log").open("a") as log:
        (job,) = start(run, [out], *DONE, resumes="step-1")
        log.write("second")
    assert read(out)["metrics.csv"] == "1,2"
    write(out, {"metrics.csv": ""})
    end(job)
    shutil.rmtree(out)
    tierkeep("restore", run, "--to", out)
    (earlier,) = out.glob("train.log.*")
    assert read(out) == files | {"train.log": "second", earlier.name: "first start"}


def test_a_wipe_under_a_running_command_deletes_no_stored_file(run, out):
    (job,) = start(run, [out], *DONE)
    write(out, {"best.pt": "best", "ema-1.pt": "1", "log": "before"} | step(1))
    job.expect("saved step-1")
    job.process.send_signal(signal.SIGSTOP)
    shutil.rmtree(out)
    write(out, files := {"ema-2.pt": "2", "log": "after"} | step(2))
    job.process.send_signal(signal.SIGCONT)
    end(job)
    end(*start(run, [out], *DONE, resumes="step-2"))
    (earlier,) = out.glob("log.*")
    assert read(out) == files | {"best.pt": "best", earlier.name: "before"}


@pytest.mark.slow
@pytest.mark.parametrize("writers", [1, 2])
def test_the_first_step_of_accelerate_waits_for_all_ranks(run, out, writers):
    job = Wrapper(run, out, "--restarts=1", command=("env", "WORLD_SIZE=2", *WAITING))
    job.started()
    write(out.parent, first := {"step_1/random_states_0.pkl": "N."})
    (out.parent / "step_1").rename(out / "step_1")
    assert "only 1 of 2 files" in job.expect("step_1")
    job.exit(1)
    assert job.started() == "" and aside(out) == first
    write(out, {f"step_1/random_states_{rank}.pkl": "N." for rank in range(writers)})
    if writers == 1:
        os.utime(out / "step_1/random_states_0.pkl", (1, 1))
    job.expect("saved step_1")
    end(job)


@pytest.mark.slow
def test_an_unmarked_last_step_is_moved_only_if_its_writer_was_interrupted(run, out):
    trainer(out, 0, number=1, best=1, kept={})
    for name, code in [("checkpoint-9/final", 0), ("checkpoint-10/half", 1), ("log", 1)]:
        (job,) = start(run, [out], resumes="checkpoint-1")
        write(out, {name: "x"})
        end(job, code=code, is_saved=False)
    assert aside(out) == {"checkpoint-10/half": "x"} and "checkpoint-9/final" in read(out)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "code"), [("last.ckpt", 143), ("log", 143), ("ckpt.pt", 0)])
def test_lightnings_exit_code_after_sigterm_is_no_success(run, out, name, code):
    # A signal just before a blocking `read` would not run the trap.
    script = "trap 'exit 0' TERM; echo started []; while sleep 0.05; do :; done"
    job = Wrapper(run, out, command=("sh", "-c", script))
    job.started()
    torch_save(out / name, global_step=1)
    job.process.terminate()
    assert job.wait() == code


@pytest.mark.slow
@pytest.mark.parametrize("has_disk", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_run_in_a_bucket_starts_over_although_a_node_has_its_steps(out, tmp_path, has_disk):
    (tmp_path / "bucket").mkdir()
    run, flags = f"file://{tmp_path}/bucket/gpt", [*DONE, *[f"--disk={tmp_path}/disk"] * has_disk]
    assert "--yes" in tierkeep("rm", run, code=2)
    tierkeep("reset", run, code=3)
    write(out, {"old.pt": "old"})
    (job,) = start(run, [out], *flags)
    write(out, step(5))
    end(job, code=1)
    tierkeep("reset", run, "--ram-dir", tmp_path / "other-node")
    refusal = tierkeep("run", run, "--folder", out, *flags, "--", "true", code=1)
    assert "step-5 is from before `tierkeep reset`" in refusal
    shutil.rmtree(out)
    (job,) = start(run, [out], *flags)
    write(out, files := {"new.pt": "new"} | step(1))
    end(job)
    shutil.rmtree(out)
    end(*start(run, [out], *flags, resumes="step-1"))
    assert read(out) == files


@pytest.mark.sample(1)
@pytest.mark.system
@pytest.mark.parametrize("scheme", ["file://", ""])
def test_files_come_back_through_an_agent_that_alone_has_access(out, tmp_path, agent, scheme):
    (storage := tmp_path / "storage/runs").mkdir(parents=True)
    run, hide = f"{scheme}{storage}/gpt", 'mount -t tmpfs -o ro none "$0" && exec "$@"'
    in_pod = ("unshare", "-m", "sh", "-c", hide, storage.parent)

    def start_pod(resumes):
        shutil.rmtree(out, ignore_errors=True)
        job = Wrapper(run, out, *DONE, before=in_pod)
        assert job.started() == resumes
        return job

    job = start_pod("")
    write(out, files := {"best.pt": "best"} | step(1))
    job.expect("saved step-1")
    agent.stop(signal.SIGKILL)
    agent.start()
    write(out, final := {"final/model.pt": "m" * (4 << 20) + "\0\xff"})
    end(job)
    end(start_pod("step-1"))
    assert sorted(read(out)) == sorted(files | final)
    assert read(out) == files | final
    if scheme:
        subprocess.run([*in_pod, COMMAND, "reset", run], check=True)
        job = start_pod("")
        write(out, step(2))
        end(job)
        end(start_pod("step-2"))
        assert read(out) == step(2)


@pytest.mark.parametrize("deletes", [True, False])
def test_a_lower_last_step_fails_the_job_although_its_name_is_not_new(run, out, deletes):
    write(out, step(3) | step(5))
    (job,) = start(run, [out], *DONE, resumes="step-5")
    if deletes:
        shutil.rmtree(out / "step-5")
    write(out, step(3, weights="trained anew"))
    end(job, is_saved=False)
    assert "step-3 is NOT saved, because the run is already at step 5" in job.log


def test_older_steps_may_be_edited_after_the_last_save(run, out):
    write(out, step(3))
    (job,) = start(run, [out], *DONE, resumes="step-3")
    write(out, step(5))
    job.expect("saved step-5")
    write(out, {"step-3/scores": "s"})
    end(job)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("marker", ["--done=DONE", "--latest=newest", "--restarts=0"])
def test_a_rewritten_last_step_is_saved_when_the_command_succeeds(run, out, marker):
    flags = ("--steps=step-{step}", marker)
    (job,) = start(run, [out], *flags)
    write(out.parent, step(5))
    (out.parent / "step-5").rename(out / "step-5")
    write(out, {"newest": "step-5"})
    job.expect("saved step-5")
    for text in ("in the start that saved it", "in a later start"):
        write(out, {"step-5/weights": text})
        end(job)
        shutil.rmtree(out)
        end(*start(run, [out], *flags, resumes="step-5"))
        (job,) = start(run, [out], *flags, resumes="step-5")
        assert read(out)["step-5/weights"] == text
    (out / "step-5/weights").unlink()
    end(job)
    assert "saved step-5" not in job.log
