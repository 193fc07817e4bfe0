"""`tierkeep report`, and the timeline that it reads."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from agents import COMMAND

import tierkeep

KILLED = """
import os, sys, tierkeep
ckpt, state = tierkeep.Checkpointer(sys.argv[1], every=10), {"step": 0}
ckpt.restore(state)
for step in range(1, 28):
    ckpt.step(step, state)
os.kill(os.getpid(), 9)
"""
MARKUP = '<img src=x onerror="alert(1)">&amp;'


def output(run: Path | str, *flags: str) -> str:
    return subprocess.check_output([COMMAND, "report", str(run), *flags], text=True)


def report(run: Path | str) -> Any:
    return json.loads(output(run, "--json"))


def train(run: Path | str, last: int, *, fails: bool = False) -> None:
    state = {"step": 0}
    try:
        with tierkeep.Checkpointer(run, every=10) as ckpt:
            found = ckpt.restore(state)
            for step in range(found.step + 1 if found else 1, last + 1):
                if ckpt.step(step, state, tags=[MARKUP]):
                    ckpt.wait_all()
            if fails:
                raise FloatingPointError
    except FloatingPointError:
        pass


def columns(data: Any, *keys: str) -> list[tuple[Any, ...]]:
    return [tuple(start[key] for key in keys) for start in data["starts"]]


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("owner", ["ram", "agent"])
def test_report_has_the_exact_steps_lost_by_sigkill(run, owner, request):
    request.getfixturevalue(owner)
    assert subprocess.run([sys.executable, "-c", KILLED, run]).returncode == -signal.SIGKILL
    data = report(run)
    assert columns(data, "last_step", "end") == [(27, None)]
    assert "steps 21 to 27 are in no checkpoint" in data["notes"][-1]
    train(run, 40)
    data = report(run)
    assert columns(data, "resumed_step", "tiers", "steps_lost", "last_step", "end") == [
        (None, [], None, 27, None),
        (20, ["ram"], 7, 40, "closed"),
    ]
    seconds = data["seconds"]
    assert (
        min(seconds[key] for key in ("training", "save_stalls", "repeated_steps", "restarts")) > 0
    )
    assert data["goodput"] == pytest.approx(seconds["training"] / sum(seconds.values()))
    assert data["notes"] == [] and data["advice"] is None


def test_report_needs_only_the_bucket(ram, tmp_path):
    url = f"file://{tmp_path}/bucket/run"
    for last in (13, 25):
        train(url, last, fails=True)
        shutil.rmtree(ram)
    assert columns(report(url), "tiers", "steps_lost", "end") == [
        ([], None, "failed"),
        (["object"], 3, "failed"),
    ]
    assert len(list(tmp_path.glob("bucket/run/_timeline/*"))) == 1


@pytest.mark.slow
def test_three_starts_without_progress_name_an_older_step(run, caplog):
    for _ in range(5):
        train(run, 20)  # A finished job is not stuck.
    for _ in range(2):
        train(run, 23, fails=True)
    assert report(run)["advice"] is None
    train(run, 23, fails=True)
    advice = report(run)["advice"]
    assert advice["try_step"] == 10 and "in a row" not in caplog.text
    train(run, 30)
    assert advice["text"] in caplog.text and report(run)["advice"] is None


def test_training_continues_if_its_times_cannot_be_recorded(run, ram):
    """The run then looks like one of an earlier release."""
    run.mkdir()
    (run / "_timeline").write_text("a file in place of the folder")
    train(run, 10)
    train(run, 20)
    shutil.rmtree(ram)
    (run / "_timeline").unlink()
    data = report(run)
    assert data["goodput"] is None and data["seconds"]["unknown"] == data["wall_seconds"] > 0
    assert columns(data, "resumed_step", "steps_lost", "last_step") == [
        (None, None, 10),
        (10, None, 20),
    ]
    text = output(run)
    assert "goodput unknown" in text and "earlier release" in text


def test_damaged_timeline_is_reported_and_replaced(run):
    train(run, 10)
    [file] = run.glob("_timeline/*")
    file.write_text(file.read_text().replace('"step":10', '"step":11'))
    assert "damaged" in report(run)["notes"][-1]
    train(run, 20)
    assert columns(report(run), "measured") == [(False,), (True,)] and not file.exists()


@pytest.mark.system
def test_report_page_is_self_contained_and_shows_markup_as_text(ram, tmp_path):
    from browser import PHONE, Tab, chromium

    run, page = tmp_path / MARKUP, tmp_path / "report.html"
    for _ in range(4):
        train(run, 25, fails=True)
    output(run, "--html", str(page))
    assert output(run, "--html") == page.read_text()
    with chromium() as browser:
        tab = Tab(browser, viewport=PHONE)
        tab.page.goto(page.as_uri())
        assert tab.text("body").count(MARKUP) == 3 and "try step 10" in tab.text(".advice")
        assert tab.requests == [page.as_uri()] and tab.complaints == []
        assert tab.page.locator("rect.repeated").count() == 4
        looked = tab.look()
        assert looked["out"] == [] and min(text["contrast"] for text in looked["texts"]) >= 4.5
