"""Steps in a subdirectory, and steps in a layout that tierkeep does not know."""

import shutil

import pytest
from folder_jobs import end, read, saved_steps, start, step, tierkeep, write

pytestmark = pytest.mark.slow


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


@pytest.mark.parametrize(
    ("flags", "name", "file"),
    [
        (["--steps=train/weights/last.pt"], "train/weights/last.pt", ""),
        (["--steps=train*/weights/last.pt"], "train-{0}/weights/last.pt", ""),
        (["--steps=*/it{step}", "--done=DONE"], "day-{0}/it{0}", "/DONE"),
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
    tierkeep("restore", run, "--to", tmp_path / "copy")
    assert saved_steps(run) == [1, 2] and read(tmp_path / "copy").items() >= expected.items()


def test_a_given_directory_has_its_step_adopted_and_its_renames_seen(run, out):
    write(out, {"a/step-1/.metadata": "m"})
    (job,) = start(run, [out], "--steps=a/step-{step}", resumes="a/step-1")
    write(out.parent, step(2))
    shutil.move(out.parent / "step-2", out / "a")
    job.expect("saved a/step-2")
    end(job)


@pytest.mark.parametrize("flags", ["../a", "it{step}/w.pt", "a/it{step} --latest=newest"])
def test_a_path_that_cannot_work_is_refused(run, out, flags):
    words = ("run", run, "--folder", out, "--steps", *flags.split(), "--", "true")
    assert "not a valid name" in tierkeep(*words, code=2)
