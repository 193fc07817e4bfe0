"""Each guide opens with commands and their output. This runs them, and compares the output.

A Python block that begins with `# NAME.py` becomes that file, and `s3://` a temporary folder.
The pages show the working directory as `/home/me`.
Times, sizes, decimals and hashes may differ from the page, and `...` stands for any text.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
from pathlib import Path

import processes
import pytest
from agents import COMMAND
from chart import ROOT
from test_code_blocks import find_blocks

pytestmark = pytest.mark.slow

#: Every transcript of these pages is run, and not only the first.
TOURS = [ROOT / "docs" / it for it in ("start/runs.md", "guides/failures.md", "guides/export.md")]
#: Megatron's trainer needs a GPU or the lab's stand-ins, so its guide has no command to run here.
GUIDES = sorted(
    it
    for it in (ROOT / "docs" / "guides").glob("*.md")
    if it.stem != "megatron" and it not in TOURS
)
#: These import a framework, or start new interpreters with PyTorch.
SLOW = {
    "convert",
    "folder",
    "frameworks",
    "jax",
    "lightning",
    "pretraining",
    "rehearse",
    "run",
    "transformers",
}
MEASURED = re.compile(
    r"\d{4}-\d\d-\d\d [\d:]{8}|[0-9a-f]{64}|[\d.]+ (?:m?s|[kKMG]?i?B(?:/s)?)\b|\d+\.\d+"
)
#: `tierkeep report` adds this if the disk was a second late.
SLOW_DISK = re.compile(r"^note: saves have waited .*\n", re.M)


def output_of(command: str, folder: Path) -> str:
    """What a terminal shows. Of a Python script, only stdout and the line that reports a resume:
    libraries warn about the machine.
    """
    bucket = f"file://{folder}/"
    words = shlex.split(command.replace("s3://", bucket))
    if words[0] == "python":
        script = processes.python(folder / words[1], *words[2:], cwd=folder, PYTHONUNBUFFERED="1")
        done = processes.completed(script)
        resumes = re.findall(r"^tierkeep: resuming .*\n", done.stderr, re.M)
        done.stdout = "".join(resumes) + done.stdout
    else:
        env = {**os.environ, "PATH": f"{Path(COMMAND).parent}:{os.environ['PATH']}"}
        done = subprocess.run(
            words, cwd=folder, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
    text = done.stdout.replace(bucket, "s3://").replace(f"{folder}/", "/home/me/")
    if done.returncode == -signal.SIGKILL:
        return f"{text}Killed\n"
    assert done.returncode == 0, (command, done.stdout, done.stderr)
    return text


def write_scripts(page: Path, folder: Path) -> None:
    for block in find_blocks(page):
        if name := re.match(r"# (\w+\.py)\n", block.code):
            (folder / name[1]).write_text(block.code)


def replay(shown: str, folder: Path) -> str:
    commands = re.findall(r"^\$ (.*)", shown, re.M)
    return "".join(f"$ {command}\n{output_of(command, folder)}" for command in commands)


def transcript(page: Path, folder: Path) -> str:
    opening = find_blocks(page)[0]
    write_scripts(page, folder)
    if "ckpt/gpt" in opening.code and page.stem != "pytorch":
        transcript(page.with_stem("pytorch"), folder)  # It makes that run.
    return replay(opening.code, folder)


def without_measurements(text: str) -> str:
    return " ".join(MEASURED.sub("#", text).split())


def assert_same_output(shown: str, printed: str) -> None:
    pattern = ".*".join(re.escape(without_measurements(part)) for part in shown.split("..."))
    assert re.fullmatch(pattern, without_measurements(printed)), f"the output is now:\n{printed}"


@pytest.mark.parametrize(
    "page",
    [pytest.param(it, id=it.stem, marks=[pytest.mark.long] * (it.stem in SLOW)) for it in GUIDES],
)
def test_guide_opens_with_a_command_and_its_output(page: Path, ram: Path, tmp_path: Path) -> None:
    shown = find_blocks(page)[0].code
    assert shown.startswith("$ ")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    printed = SLOW_DISK.sub("", transcript(page, tmp_path))
    assert_same_output(shown, printed)


@pytest.mark.parametrize("page", TOURS, ids=lambda it: it.stem)
def test_page_shows_the_output_of_every_command(page: Path, ram: Path, tmp_path: Path) -> None:
    opening, *others = [block.code for block in find_blocks(page) if block.language == "console"]
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    assert_same_output(opening, transcript(page, tmp_path))
    for shown in others:
        assert_same_output(shown, SLOW_DISK.sub("", replay(shown, tmp_path)))
