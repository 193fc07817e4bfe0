"""URLs with the same last part and the same `disk=` are separate runs."""

import json
import random
import shutil
import subprocess
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from agents import COMMAND
from seeds import SEED

import tierkeep


@pytest.fixture
def urls(run, tmp_path):
    for name in ("a", "A", "b"):
        (tmp_path / name).mkdir()
    return [f"file://{tmp_path}/{name}/{run.name}" for name in ("a", "A", "b")]


def train(destination, disk, letter):
    """Saves one more letter. Returns the letters that it has resumed from."""
    state = {"letters": ""}
    with tierkeep.Checkpointer(destination, disk=disk) as ckpt:
        announced = ckpt.latest_step()
        ckpt.restore(state)
        assert (announced or 0) == len(state["letters"])
        ckpt.save(len(state["letters"]) + 1, {"letters": state["letters"] + letter})
    return state["letters"]


def command(*words):
    return subprocess.run([COMMAND, *map(str, words)], check=True, stdout=subprocess.PIPE).stdout


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("has_agent", [False, True])
def test_each_url_resumes_its_own_steps_on_any_disk(urls, tmp_path, has_agent, request):
    if has_agent:
        request.getfixturevalue("agent")
    rng = random.Random(SEED)
    expected = dict.fromkeys(urls, "")
    for letter in "abcdefghijkl":
        url = rng.choice(urls)
        disk = tmp_path / rng.choice(["disk0", "disk1"])
        if rng.random() < 0.2:
            shutil.rmtree(disk, ignore_errors=True)
        assert train(url + rng.choice(["", "/"]), disk, letter) == expected[url]
        expected[url] += letter
        assert tierkeep.load(url) == {"letters": expected[url]}


def test_first_url_keeps_the_usual_folder_and_the_second_logs_its_own_once(run, urls, caplog):
    train(urls[0], run.parent, "a")
    with tierkeep.Checkpointer(run) as evaluation:
        evaluation.restore({"letters": ""})
    assert [train(urls[1], run.parent, "b") for _ in range(2)] == ["", "b"]
    folder = tierkeep.Checkpointer(urls[1], disk=run.parent).settings["destination"]
    assert caplog.text.count(f"uses the folder {folder}, because {run} belongs to {urls[0]}") == 1
    assert tierkeep.load(run) == {"letters": "a"}
    assert train(folder, None, "c") == "bb"
    assert train(urls[1], run.parent, "d") == "bbc"


@pytest.mark.slow
def test_jobs_of_two_ranks_that_start_at_once_get_a_folder_each(run, urls):
    ranks = [
        tierkeep.Checkpointer(url, disk=run.parent, rank=rank, world_size=2)
        for rank in (0, 1)
        for url in urls
    ]

    def start(ckpt):
        with ckpt:
            assert ckpt.restore({"url": ""}) is None
            ckpt.save(1, {"url": ckpt.settings["object"]})
        return ckpt.settings["destination"]

    with ThreadPoolExecutor(len(ranks)) as pool:
        folders = list(pool.map(start, ranks))
    assert str(run) in folders
    assert [tierkeep.load(folder)["url"] for folder in folders] == urls * 2


def test_copy_in_another_bucket_continues_apart_from_its_original(run, urls):
    train(urls[0], run.parent, "a")
    command("restore", urls[0], "--to", urls[1])
    train(urls[0], run.parent, "a")
    assert train(urls[1], run.parent, "b") == "a"
    assert train(urls[0], run.parent, "a") == "aa"


@pytest.mark.slow
@pytest.mark.parametrize("how", ["download", "rename", "drop"])
def test_run_that_has_left_its_bucket_can_get_another(run, urls, tmp_path, how):
    train(urls[0], run.parent, "a")
    if how == "download":
        command("restore", urls[0], "--to", tmp_path / "new" / run.name)
        assert train(urls[1], tmp_path / "new", "b") == "a"
    elif how == "rename":
        run.rename(f"{run}2")
        assert train(f"{urls[1]}2", run.parent, "b") == "a"
    else:
        train(run, None, "-")
        assert train(urls[1], run.parent, "b") == "a-"


def as_of_earlier_release(*folders):
    """Removes the URLs from the records."""
    for folder in folders:
        for path in folder.rglob("_url"):
            path.unlink()
        for path in [*folder.rglob("attempts/*.json"), *folder.rglob("attempts/*.copy")]:
            record = json.loads(path.read_text()) | {"checksum": "00000000"}
            record["start"].pop("url", None)
            text = json.dumps(record, separators=(",", ":"))
            path.write_text(text.replace("00000000", f"{zlib.crc32(text.encode()):08x}", 1))


def test_folder_of_an_earlier_release_stays_with_its_url(run, ram, urls, tmp_path):
    train(urls[0], run.parent, "a")
    as_of_earlier_release(tmp_path, ram)
    assert train(urls[1], run.parent, "b") == ""
    assert train(urls[0], run.parent, "a") == "a"
    assert tierkeep.load(run) == {"letters": "aa"}


@pytest.mark.slow
def test_runs_that_an_earlier_release_has_mixed_are_separated(run, ram, urls, tmp_path, caplog):
    train(urls[0], run.parent, "a")
    train(run, None, "-")
    train(urls[1], run.parent, "b")
    as_of_earlier_release(tmp_path, ram)
    assert train(urls[1], run.parent, "b") == "a-b"
    assert train(urls[0], run.parent, "a") == "a"
    assert f"for both {urls[0]} and another URL" in caplog.text
    assert train(urls[0], run.parent, "a") == "aa"


def test_leader_refuses_a_folder_that_its_rank_took_for_its_own(run, urls, monkeypatch):
    train(urls[0], run.parent, "a")
    choice = (str(run), True, None, None)
    monkeypatch.setattr("tierkeep._cluster.nodes.folder.choose_folder", lambda *_: choice)
    with pytest.raises(tierkeep.InvalidError, match=f"belongs to {urls[0]}. Give this job another"):
        train(urls[1], run.parent, "b")


@pytest.mark.slow
def test_commands_use_the_folder_of_their_url(run, urls, tmp_path):
    out = tmp_path / "out"
    script = 'ls "$0"; mkdir "$0/step-$1"; echo 1 > "$0/step-$1/done"'

    def restored_steps(url, step):
        flags = ("--folder", out, "--disk", run.parent, "--done", "done")
        listed = command("run", url, *flags, "--", "sh", "-c", script, out, step)
        shutil.rmtree(out)
        return listed.split()

    assert restored_steps(urls[0], 1) == []
    assert restored_steps(urls[1], 2) == []
    command("reset", urls[1], "--disk", run.parent)
    assert restored_steps(urls[0], 3) == [b"step-1"]
    assert restored_steps(urls[1], 4) == []
