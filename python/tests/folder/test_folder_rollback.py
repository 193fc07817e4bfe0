"""`tierkeep run --folder --rollback-to` goes back once, however often the job restarts."""

import shutil

import pytest
from folder_jobs import DONE, aside, end, read, saved_steps, start, step, tierkeep, write

pytestmark = pytest.mark.slow
NODES = [1, pytest.param(2, marks=pytest.mark.long)]


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


def train(jobs, *numbers, **files):
    for number in numbers:
        for job in jobs:
            write(job.folder, step(number))
        for job in jobs:
            job.expect(f"saved step-{number}")
    write(jobs[0].folder, {f"{name}.pt": text for name, text in files.items()})
    end(*jobs)


@pytest.mark.parametrize("nodes", NODES)
def test_a_rollback_takes_effect_once_on_any_machine(run, tmp_path, nodes, monkeypatch):
    monkeypatch.setenv("TIERKEEP_KEEP_EVERY", "1")
    old, new = ([tmp_path / f"{name}{node}" for node in range(nodes)] for name in ("old", "new"))
    back = (*DONE, "--rollback-to=1")
    train(start(run, old, *DONE), 1, best="good")
    train(start(run, old, *DONE, resumes="step-1"), 9, best="diverged")
    jobs = start(run, new, *back, resumes="step-1")
    assert read(new[0]) == step(1) | {"best.pt": "good"}
    train(jobs, 2)

    # These folders have missed the rollback, and this start lacks the flag.
    jobs = start(run, old, *DONE, resumes="step-2")
    assert read(old[0]) == step(1) | step(2) | {"best.pt": "good"}
    train(jobs, 3, best="later", final="later")
    shutil.rmtree(new[0])
    end(*(jobs := start(run, new, *back, resumes="step-3")))
    assert "`--rollback-to 1:2`" in jobs[0].log

    write(old[0], inputs := {"config.yaml": "lr: 0.1", "teacher.pt": "t"})
    end(*start(run, old, *DONE, "--rollback-to=1:2", resumes="step-1"))
    assert read(old[0]) == step(1) | inputs | {"best.pt": "good"}
    assert aside(old[0]).keys() == {*step(2), *step(3), *step(9), "best.pt", "final.pt"}


def test_step_0_starts_over_without_the_old_results(run, out):
    back = (*DONE, "--rollback-to=0")
    train(start(run, [out], *DONE), 5, best="old")
    jobs = start(run, [out], *back)
    assert (read(out), aside(out)) == ({}, step(5) | {"best.pt": "old"})
    train(jobs, 6)
    assert "restore(" not in jobs[0].log
    shutil.rmtree(out)
    end(*start(run, [out], *back, resumes="step-6"))
    assert read(out) == step(6)


@pytest.mark.parametrize("nodes", NODES)
def test_a_step_that_only_the_folder_has_is_used(run, tmp_path, nodes):
    folders = [tmp_path / f"out{node}" for node in range(nodes)]
    for folder in folders:
        write(folder, step(1) | step(3))
    end(*start(run, folders, *DONE, resumes="step-3"))
    assert saved_steps(run) == [3]
    for _ in range(2):
        end(*start(run, folders, *DONE, "--rollback-to=1", resumes="step-1"))
        assert read(folders[-1]) == step(1)
        shutil.rmtree(folders[-1])


def test_a_step_that_does_not_exist_changes_nothing(run, out):
    train(start(run, [out], *DONE), 3)
    words = ("run", run, "--folder", out, *DONE, "--rollback-to=2", "--", "true")
    assert "cannot go back to step 2" in tierkeep(*words, code=3)
    assert read(out) == step(3) and saved_steps(run) == [3]


def test_a_step_that_was_not_reached_is_never_reported_as_a_rollback(run, out):
    train(start(run, [out], *DONE), 1)
    train(start(run, [out], *DONE, "--rollback-to=5", resumes="step-1"), 6)
    end(job := start(run, [out], *DONE, "--rollback-to=5", resumes="step-6")[0])
    assert "`--rollback-to 5:2`" in job.log and "gone back" not in job.log


@pytest.mark.long
def test_a_file_that_is_overwritten_gets_its_earlier_version(run, out):
    (job,) = start(run, [out], "--steps=state.json")
    for number in (1, 2):
        write(out, {"state.json": f"[{number}]"})
        job.expect(f"as step {number}")
    end(job)
    end(*start(run, [out], "--steps=state.json", "--rollback-to=1", resumes="state.json"))
    assert (read(out), aside(out)) == ({"state.json": "[1]"}, {"state.json": "[2]"})


@pytest.mark.parametrize("to", [0, pytest.param(1, marks=pytest.mark.long)])
def test_steps_that_are_only_copied_go_back_once(run, out, to):
    (job,) = start(run, [out])
    write(out, {"step-1/model.pth": "1", "step-9/model.pth": "9"})
    end(job)
    (job,) = start(run, [out], f"--rollback-to={to}", resumes="step-1" * to)
    assert len(list(out.rglob("step-*/*.pth"))) == to
    write(out, {"step-2/model.pth": "2"})
    end(job)
    shutil.rmtree(out)
    end(*start(run, [out], f"--rollback-to={to}", resumes="step-2"))


def test_an_old_folder_follows_a_rollback_that_no_checkpoint_lists(out, ram, tmp_path, monkeypatch):
    monkeypatch.setenv("TIERKEEP_KEEP_EVERY", "1")
    run = out / "run"
    train(start(run, [out], *DONE), 1, best="good")
    train(start(run, [out], *DONE, resumes="step-1"), 9, final="diverged")
    end(*start(run, [tmp_path / "new"], *DONE, "--rollback-to=1", resumes="step-1"), code=1)
    end(*start(run, [out], *DONE, resumes="step-1"))
    assert aside(out).keys() == {*step(9), "final.pt"}
