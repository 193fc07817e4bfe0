"""The README's first screen, and the answers of the pages for look-up, done as they are written."""

from __future__ import annotations

import re
import shlex
import shutil
import signal
import subprocess
from pathlib import Path

import processes
import pytest
from agents import COMMAND
from chart import ROOT
from hub import Hub
from test_code_blocks import Block, find_blocks

#: What the pages take for granted.
BEGIN = """
import torch
import tierkeep

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
state = {"model": model, "optimizer": optimizer, "rng": tierkeep.Rng()}
"""

RUN = """
with tierkeep.Checkpointer("ckpt/gpt") as ckpt:
    ckpt.restore(state)
    for step in range(1, 4):
        model(torch.ones(1, 4)).sum().backward()
        optimizer.step()
        ckpt.save(step, state).wait("disk")
"""

SNIPPETS = [
    block
    for page in ("start/runs.md", "guides/export.md")
    for block in find_blocks(ROOT / "docs" / page)
    if block.comment.endswith(Path(__file__).name)
]


def python(text: str, place: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    script = place / "script.py"
    script.write_text(text)
    return processes.completed(processes.python(script, cwd=place, **variables))


@pytest.mark.slow
def test_readme_example_ends_with_the_same_loss_after_a_kill(ram: Path, tmp_path: Path) -> None:
    page = re.search(r"^```python\n(.*?)^```", (ROOT / "README.md").read_text(), re.M | re.S)
    assert page and "5_000" in page[1]
    script = page[1].replace("5_000", "200").replace("% 1000", "% 100")
    unkilled, killed = tmp_path / "unkilled", tmp_path / "killed"
    for place in (unkilled, killed):
        place.mkdir()
    baseline = python(script, unkilled)
    assert baseline.returncode == 0, baseline.stderr
    train = killed / "train.py"
    # It waits after step 100, so that it cannot finish before the signal arrives.
    train.write_text(re.sub(r'(?m)^( +)print\(f"step .*', r"\g<0>\n\1input()", script))
    with processes.python(train, cwd=killed, fresh=True, PYTHONUNBUFFERED="1") as job:
        assert job.stdout
        assert job.stdout.readline() == "starting after step 0\n"
        assert job.stdout.readline().startswith("step 100: ")
        job.send_signal(signal.SIGKILL)
    assert job.returncode == -signal.SIGKILL
    train.write_text(script)
    code, rest, errors = processes.ended(processes.python(train, cwd=killed))
    assert code == 0, errors
    step = re.match(r"starting after step (\d+)\n", rest)
    assert step and int(step[1]) >= 90
    assert rest.splitlines()[-1] == baseline.stdout.splitlines()[-1]


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    place = tmp_path_factory.mktemp("trained")
    done = python(BEGIN + RUN, place, TIERKEEP_RAM_DIR=str(place / "ram"), TIERKEEP_AGENT="off")
    assert done.returncode == 0, done.stderr
    return place / "ckpt"


@pytest.mark.slow
@pytest.mark.parametrize("block", SNIPPETS, ids=lambda it: it.location)
def test_each_how_to_snippet_runs(
    block: Block, trained: Path, ram: Path, tmp_path: Path, hub: Hub
) -> None:
    for name in ("gpt", "demo"):
        shutil.copytree(trained / "gpt", tmp_path / "ckpt" / name)
    (tmp_path / "base").mkdir()
    (tmp_path / "base" / "config.json").write_text("{}")
    if block.language == "python":
        done = python(BEGIN + block.code, tmp_path)
    else:
        words = shlex.split(block.code, comments=True)
        assert words[0] == "tierkeep"
        done = subprocess.run([COMMAND, *words[1:]], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, (block.code, done.stderr)


def test_how_to_snippets_are_found_in_the_docs() -> None:
    assert len(SNIPPETS) >= 5


EPOCHS = """
rank = 0
world_size = 1
import os

dataset, epochs, trained = list(torch.randn(200, 4)), 4, []


def train(model, optimizer, batch):
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    trained.append(1)
    if len(trained) == int(os.environ.get("KILL_AT", 0)):
        os._exit(9)


"""


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("kill_at", [50, 51, 60])
def test_documented_loop_resumes_mid_epoch(ram: Path, tmp_path: Path, kill_at: int) -> None:
    """With 25 batches in an epoch, step 50 is saved after the last one of the second."""
    page = (ROOT / "docs" / "guides" / "pytorch.md").read_text()
    loop = re.search(r"^```python\n(.*?)^```", page, re.M | re.S)
    assert loop
    script = BEGIN + EPOCHS + loop[1] + "\nprint(step, model.weight.sum().item())\n"
    unkilled, killed = tmp_path / "unkilled", tmp_path / "killed"
    for place in (unkilled, killed):
        place.mkdir()
    baseline = python(script, unkilled)
    assert baseline.returncode == 0 and baseline.stdout.startswith("100 "), baseline.stderr
    assert python(script, killed, KILL_AT=str(kill_at)).returncode == 9
    rest = python(script, killed)
    assert rest.stdout == baseline.stdout, rest.stderr
