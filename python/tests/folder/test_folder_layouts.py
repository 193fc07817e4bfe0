"""Steps in a subdirectory, and steps in a layout that tierkeep does not know."""

import os
import shutil
import time

import pytest
from folder_jobs import aside, end, read, saved_steps, start, step, tierkeep, write

pytestmark = pytest.mark.slow


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("flags", "name", "file"),
    [
        (["--steps=train/weights/last.pt"], "train/weights/last.pt", ""),
        (["--steps=train*/weights/last.pt"], "train-{0}/weights/last.pt", ""),
        (["--steps=*/it{step}", "--done=DONE"], "day-{0}/it{0}", "/DONE"),
        (["--steps=./it{step}/", "--done=./DONE"], "it{0}", "/DONE"),
    ],
)
def test_steps_takes_a_path_and_each_start_may_have_a_new_folder(run, tmp_path, flags, name, file):
    resumes = ""
    expected = {}
    for number in (1, 2):
        out = tmp_path / f"out-{number}"
        (job,) = start(run, [out], *flags, resumes=resumes)
        assert read(out) == expected
        resumes = name.format(number)
        expected = dict.fromkeys([resumes + file, "train/results.csv", "last.pt"], f"v{number}")
        write(out, expected)
        end(job)
    tierkeep("restore", run, "--results", "--to", tmp_path / "copy")
    assert saved_steps(run) == [1, 2] and read(tmp_path / "copy").items() >= expected.items()


def test_a_given_directory_has_its_step_adopted_and_its_renames_seen(run, out):
    write(out, {"a/step-1/.metadata": "m"})
    (job,) = start(run, [out], "--steps=a/step-{step}", resumes="a/step-1")
    write(out.parent, step(2))
    shutil.move(out.parent / "step-2", out / "a")
    job.expect("saved a/step-2")
    end(job)


@pytest.mark.parametrize(
    "flags",
    ["../a", "/it{step}", "a --include=../b", "it{step}/w.pt", "a/it{step} --latest=newest"],
)
def test_a_path_that_cannot_work_is_refused(run, out, flags):
    words = ("run", run, "--folder", out, "--steps", *flags.split(), "--", "true")
    assert "not a valid name" in tierkeep(*words, code=2)


def litgpt(number):
    return {f"step-{number}/lit_model.pth": str(number), f"step-{number}/style.yaml": "a: 1"}


def write_at_once(out, files):
    """A first step would look complete during a pause between its files."""
    write(out.parent / "new", files)
    for entry in sorted((out.parent / "new").iterdir()):
        entry.rename(out / entry.name)


def write_long_ago(out, files):
    write(out.parent / "new", files)
    for name in files:
        os.utime(out.parent / "new" / name, (1, 1))
    for folder in (out.parent / "new").iterdir():
        folder.rename(out / folder.name)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("half", "is_lost"),
    [({"step-3/lit_model.pth": "3"}, True), (litgpt(3) | {"step-3/lit_model.pth": ""}, False)],
    ids=["a file is missing", "a file is truncated"],
)
def test_unmarked_steps_are_copied_and_a_half_written_one_is_not_resumed(run, out, half, is_lost):
    files = litgpt(1) | litgpt(2) | {"log": "l", "last_checkpoint": "step-2"}
    (job,) = start(run, [out])
    write_at_once(out, files | half)
    end(job, code=1)
    if is_lost:
        shutil.rmtree(out)
    (job,) = start(run, [out], resumes="step-2")
    assert "step-2 is left to the command, but may be incomplete" in job.log
    assert (read(out), aside(out)) == (files, {f"_{name}": text for name, text in half.items()})
    assert max(it.parent.name for it in out.rglob("step-*/*.pth")) == "step-2"  # As litgpt does.
    write(out, litgpt(3))
    end(job)
    assert "error" not in job.log
    shutil.rmtree(out)
    end(*start(run, [out], "--done=style.yaml", resumes="step-3"))
    assert read(out).keys() == (files | litgpt(3)).keys() and saved_steps(run) == [3]


def test_a_deleted_unmarked_step_stays_in_the_run_until_the_next_looks_complete(run, out):
    (job,) = start(run, [out])
    write_long_ago(out, litgpt(1))
    end(job, code=1)
    for files in ({"step-2/lit_model.pth": "half"}, litgpt(2)):
        shutil.rmtree(out)
        (job,) = start(run, [out], resumes="step-1")
        assert read(out) == litgpt(1)
        (out / "step-1").rename(out / ".deleted")
        write(out, files)
        end(job, code=1)
    shutil.rmtree(out)
    end(*start(run, [out], resumes="step-2"))
    assert read(out) == litgpt(2)


def test_a_half_deleted_unmarked_step_does_not_replace_its_copy(run, out):
    (job,) = start(run, [out])
    write_long_ago(out, litgpt(1))
    end(job, code=1)
    (job,) = start(run, [out], resumes="step-1")
    (out / "step-1/lit_model.pth").unlink()
    end(job, code=1)
    shutil.rmtree(out)
    end(*start(run, [out], resumes="step-1"))
    assert read(out) == litgpt(1)


def test_an_existing_job_with_unmarked_steps_is_accepted_and_copied(run, out):
    write(out, litgpt(1))
    for _ in range(2):
        end(*start(run, [out], resumes="step-1"))
        assert read(out) == litgpt(1)
        shutil.rmtree(out)


def test_the_half_written_first_step_of_a_known_trainer_is_not_resumed(run, out):
    (job,) = start(run, [out])
    write_long_ago(out, {"checkpoint-9/model.bin": "w", "checkpoint-9/training_args.bin": "a"})
    end(job, code=1)
    shutil.rmtree(out)
    (job,) = start(run, [out])
    assert read(out) == {}
    write(out, files := {"checkpoint-5/trainer_state.json": "{}"})
    end(job)
    shutil.rmtree(out)
    end(*start(run, [out], resumes="checkpoint-5"))
    assert read(out) == files


def test_a_copy_that_looks_half_written_stays_in_the_run(run, out, tmp_path):
    files = litgpt(1) | {"step-2/lit_model.pth": "complete, without the other file"}
    (job,) = start(run, [out])
    write_at_once(out, files)
    end(job, code=1)
    assert job.log.count("probably with `--done style.yaml`") == 1
    end(*start(run, [out], resumes="step-1"), code=1)
    tierkeep("restore", run, "--to", tmp_path / "copy")
    assert read(tmp_path / "copy") == files
    end(*start(run, [out], "--rollback-to=2", resumes="step-2"))


def test_a_file_of_unknown_format_is_copied_after_a_crash(run, out):
    (job,) = start(run, [out], "--steps=state")
    for text, code, expected in [
        ("first", 1, {"state": "first"}),
        ("ha", 1, {"state": "first", "state.unverified": "ha"}),
        ("second", 0, {"state": "second", "state.unverified": "ha"}),
        ("the third", 1, {"state": "second", "state.unverified": "the third"}),
    ]:
        with (out / "state").open("a"):  # No snapshot takes an open file.
            write(out, {"state": text})
            if text == "ha":  # The crash always follows at once.
                os.utime(out / "state", (time.time() + 3600,) * 2)
        end(job, code=code)
        shutil.rmtree(out)
        (job,) = start(run, [out], "--steps=state", resumes="state")
        assert read(out) == expected
    end(job)
    assert saved_steps(run) == [1]
