"""Paths, lists, booleans and durations mean the same in arguments, variables, flags and files."""

import json
import os
import random
import re
import shlex
import signal
import urllib.request
from pathlib import Path

import folder_jobs
import numpy as np
import ports
import pytest
from agents import COMMAND, Agent
from folder_jobs import tierkeep as command
from polling import until

import tierkeep


@pytest.fixture(autouse=True)
def home(ram, tmp_path, monkeypatch):
    for name in ("work", "home"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "home/key").write_text("k" * 32)
    return tmp_path / "home"


def save(run, **options):
    with tierkeep.Checkpointer(run, **options) as ckpt:
        ckpt.save(1, {"model": {"w": np.ones(2)}})
        return ckpt.settings


def check_config(*flags, file="", code=0):
    common = 'gossip = "127.0.0.1:9178"\nnode = "a"\ninsecure = "Yes"\ncluster_key = "~/key"\n'
    (Path.home() / "agent.toml").write_text(common + file)
    text = command("agent", "--check-config", "--json", "--config=~/agent.toml", *flags, code=code)
    return text if code else {key: row["value"] for key, row in json.loads(text).items()}


@pytest.mark.slow
def test_tilde_is_the_home_directory_in_every_path(home, monkeypatch):
    save("~/run", ram_dir="~/ram")
    command("run", "~/wrapped", "--folder=~/out", "--ram-dir=~/ram2", "--", "true")
    command("export", "~/run", "--to=~/model/")
    command("report", "~/run", "--html=~/report.html")
    command("put", "~/files", 1, "~/model")
    command("restore", "~/files", "--to=~/copy")
    monkeypatch.setenv("TIERKEEP_RAM_DIR", "~/ram3")
    save("~/other")
    assert {"ram", "ram2", "ram3", "out", "model", "report.html", "copy"} <= {*os.listdir(home)}
    assert check_config()["ram_dir"] == f"{home}/ram3"
    assert not os.listdir()


def test_folders_that_a_release_made_under_a_literal_tilde_stay_in_use(home):
    folder = Path("~/out").absolute()
    folder_jobs.write(folder, folder_jobs.step(7))
    show = ("--", "printenv", "TIERKEEP_RESUME_FROM")
    assert command("run", "run", "--folder=~/out", *folder_jobs.DONE, *show) == f"{folder}/step-7\n"
    os.mkdir("~/ram", 0o700)
    assert Path(save("other", ram_dir="~/ram")["ram_dir"]).parent == Path("~/ram").absolute()
    assert os.listdir(home) == ["key"]


def test_trainer_gets_the_folder_that_a_tilde_stands_for(home):
    words = ("--out=~/out/logs", "~/out", "~/output")
    seen = command("run", "run", "--folder=~/out", "--", "echo", *words)
    assert seen.split() == [f"--out={home}/out/logs", f"{home}/out/", "~/output"]


def test_relative_ram_dir_is_below_the_working_directory(monkeypatch):
    monkeypatch.setenv("TIERKEEP_RAM_DIR", "ram")
    assert Path(save("run")["ram_dir"]).parent == Path("ram").absolute()


@pytest.mark.slow
def test_lists_take_commas_and_white_space():
    lists = {
        "labels": ["rack=r7", "room=Hall A", "zone=a"],
        "seeds": ["127.0.0.2:9178", "[::1]:9178", "localhost:9178"],
        "buckets": ["s3://a/b", "file:///my runs", "gs://c"],
        "peer_addresses": ["127.0.0.2", "::1", "127.0.0.3"],
        "node_notices": ["/run/a", "/run/node ends", "/run/b"],
    }
    for count in [0, 1, 2, 3, 3, 3] * 2:
        flags, file = [], ""
        for key, items in lists.items():
            typed = [it.replace("=", random.choice(["=", " = ", "= "])) for it in items[:count]]
            text = "".join(it + random.choice([",", ", ", " , ", "  ", " ", "\n"]) for it in typed)
            if count and random.random() < 0.5:
                flags.append(f"--{key.replace('_', '-')}={text}")
            else:
                file += f"{key} = {json.dumps(random.choice([typed, text]))}\n"
        values = check_config(*flags, file=file)
        for key, items in lists.items():
            assert values[key] == (",".join(items[:count]) or "none"), (flags, file)
    assert "not key=value" in check_config("--labels=zone= rack=r7", code=2)


def test_capital_m_is_not_silently_taken_for_months():
    assert "means months" in check_config("--idle=30M", code=2)
    assert "means months" in command("gc", "run", "--grace=30M", code=2)
    assert "warning: the M in 1M" in command("gc", "run", "--grace=1M", code=3)
    assert check_config("--idle=1M")["idle"] == "1month"


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("text", ["True", "1", " on", "YES", "False", "0", "Off", "no\n"])
def test_booleans_have_the_same_spellings_everywhere(text, home, monkeypatch):
    is_on = text in ("True", "1", " on", "YES")
    names = ["OBJECT_COMPRESS", "DISK_REPLICAS", "CHECK_STATE", "ACCEPT_OLDER"]
    for name in names if is_on else [*names, "AGENT"]:
        monkeypatch.setenv(f"TIERKEEP_{name}", text)
    with tierkeep.Checkpointer(f"file://{home}/bucket/run", disk="disk") as ckpt:
        assert ckpt.settings["disk_replicas"] is is_on
        ckpt.restore(state := {"w": np.ones(1 << 20, np.float32)})
        ckpt.save(1, state).wait("object")
    stored = max(file.lstat().st_size for file in home.rglob("*"))
    assert (stored < state["w"].nbytes) == is_on


def test_empty_marker_is_not_a_truncated_file_but_empty_weights_are():
    folder_jobs.write(Path(), {"a/done.pt": "", "a/w": "1", "b/done.pt": "", "b/model.pt": ""})
    command("put", "run", 1, "a")
    assert "b/model.pt is truncated" in command("put", "run", 2, "b", code=1)


@pytest.mark.slow
def test_paths_are_escaped_once_in_messages():
    save("run")
    assert "\x1b" not in command("export", "run", "--to=\x1b[2J.safetensors")
    second = (COMMAND, "run", "two", "--folder=my out", "--join-timeout=0s", "--", "true")
    error = command("run", "one", "--folder=my out", "--", *second, code=1)
    assert shlex.split(re.search("`(fuser .*)`", error)[1]) == ["fuser", os.path.abspath("my out")]


def test_a_run_has_one_label_in_all_metrics(ram):
    def metrics():
        with urllib.request.urlopen(f"http://{address}/metrics") as answer:
            return answer.read().decode()

    agent = Agent(ram, "--http", address := f"127.0.0.1:{ports.reserve()}")
    try:
        with tierkeep.Checkpointer(run := os.path.abspath('a"\\b/gpt'), agent=agent.socket) as ckpt:
            ckpt.save(1, {"n": 1}).wait("disk")
            until(lambda: "run_level{" in metrics(), "the run's health is known")
            assert {*re.findall('run=(".*?/gpt")', metrics())} == {json.dumps(run)}
    finally:
        agent.stop(signal.SIGKILL)
        agent.log.unlink()


def test_false_as_text_does_not_abandon_the_run():
    save("run")
    for text in ("false", "0", "Off", "true"):
        with tierkeep.Checkpointer("run", fresh=text) as ckpt:
            assert (ckpt.restore(tierkeep.load("run"), rollback="no") is None) == (text == "true")
