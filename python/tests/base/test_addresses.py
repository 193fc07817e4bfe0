"""A mistyped URL never becomes a local folder."""

import os
import subprocess

import pytest
from agents import COMMAND

import tierkeep

FORMS = ["file:{}", "FILE:{}", '"file://{}"', " file://{}", "file//{}", "file:b{}", "{0}/file:{0}"]
FORMS += ["file;//{}", "arn:aws:s3:::bucket"]


@pytest.fixture
def cwd(ram, tmp_path, monkeypatch):
    (tmp_path / "cwd").mkdir()
    monkeypatch.chdir(tmp_path / "cwd")
    return tmp_path / "cwd"


def save(run, **options):
    with tierkeep.Checkpointer(run, **options) as ckpt:
        ckpt.save(1, {"step": 1})


@pytest.mark.parametrize("form", FORMS)
def test_python_refuses_a_mistyped_url(cwd, form):
    for use in (save, tierkeep.load, lambda url: save(f"file://{cwd}/run", disk=url)):
        with pytest.raises(tierkeep.InvalidError, match="is not a valid address"):
            use(form.format(cwd) + "/run")
    assert not os.listdir()


@pytest.mark.parametrize("url", ["s3://me:hunter2/x@bucket/run", "az://box/run?sig=hunter2"])
def test_a_url_with_credentials_is_refused_without_showing_them(url):
    with pytest.raises(tierkeep.InvalidError, match="only a bucket and a path") as refusal:
        tierkeep.Checkpointer(url)
    assert "hunter2" not in str(refusal.value)


@pytest.mark.slow
def test_commands_refuse_a_mistyped_url(cwd, run):
    save(run)
    url = f"file:{cwd}/run"
    for words in (
        ("run", url, "--", "true"),
        ("run", url, "--folder", "out", "--", "true"),
        ("run", f"file://{cwd}/run", "--disk", f"file://{cwd}", "--", "true"),
        ("put", url, "1", run),
        ("restore", run, "--to", url),
        ("export", run, "--to", f"file://{cwd}/model.pt"),
        ("doctor", url),
        ("ls", url),
    ):
        done = subprocess.run([COMMAND, *words], capture_output=True, text=True)
        assert done.returncode != 0 and "URL" in done.stderr, (words, done.stderr)
    assert not os.listdir()


def test_folders_may_have_colons_and_urls_in_their_names(cwd):
    for path in ("10:00/run", "data=file:///set/run", "sweep/file:/set/run", "./gs:4/run", "s3/a"):
        save(path)
        assert tierkeep.load(cwd / path) == {"step": 1}


def test_run_that_a_mistyped_url_has_created_still_resumes(cwd, caplog):
    save("old/run")
    os.rename("old", "file:")
    with tierkeep.Checkpointer("file:/run") as ckpt:
        assert ckpt.restore({"step": 0}).step == 1
    assert caplog.text.count("not in a bucket") == 1


def test_url_with_a_trailing_space_stays_its_own_run(cwd):
    url = f"file://{cwd}/run "
    save(url)
    assert tierkeep.load(url) == {"step": 1}
    assert os.listdir() == ["run "]
