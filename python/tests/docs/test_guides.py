"""Runs the code of the tutorial, the migration guide and the JAX guide as it is written."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import processes
import pytest
from agents import COMMAND
from chart import ROOT

pytestmark = pytest.mark.slow

MODEL = """
import torch
import tierkeep

model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
state = {"model": model, "optimizer": optimizer, "rng": tierkeep.Rng()}
"""

OLD_CHECKPOINTS = """
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict

model(torch.ones(1, 4)).sum().backward()
optimizer.step()
torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "step-500.pt")
weights, moments = get_state_dict(model, optimizer)
dcp.save({"model": weights, "optim": moments}, checkpoint_id="dcp/step-500")
"""

NOTHING_WAS_LOST = """
expected = torch.load("step-500.pt")
torch.testing.assert_close(optimizer.state_dict()["state"], expected["optimizer"]["state"])
for copy in torch.load("final.pt"), tierkeep.load("ckpt/from-dcp"):
    torch.testing.assert_close(copy["model"], expected["model"])
    torch.testing.assert_close(copy["optimizer"]["state"], expected["optimizer"]["state"])
    optimizer.load_state_dict(copy["optimizer"])
"""


def code(page: str, language: str = "python") -> list[str]:
    text = (ROOT / "docs" / page).read_text()
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.M | re.S)


def run(text: str, folder: Path) -> str:
    script = folder / "script.py"
    script.write_text(text)
    done = processes.completed(processes.python(script, cwd=folder))
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_tutorial_saves_its_last_step_and_exports_the_model(ram: Path, tmp_path: Path) -> None:
    [script] = code("start/tutorial.md")
    script = script.replace("5_000", "25")
    assert run(script, tmp_path) == "starting after step 0\n"
    [export] = code("start/tutorial.md", "sh")
    subprocess.run([COMMAND, *shlex.split(export)[1:]], cwd=tmp_path, check=True)
    script += "import safetensors.torch\n"
    script += "model.load_state_dict(safetensors.torch.load_file('gpt.safetensors'))\n"
    assert run(script, tmp_path) == "starting after step 25\n"


def test_migration_keeps_the_weights_and_the_optimizer(ram: Path, tmp_path: Path) -> None:
    recipes = [MODEL + it for it in code("guides/export.md") if not it.startswith("# tune.py")]
    [commands] = code("guides/export.md", "sh")
    for line in commands.splitlines():  # The last two recipes load these exports.
        export = f"assert not tierkeep._cli.export._tasks.export({shlex.split(line)[1:]})\n"
        recipes.insert(-2, f"import tierkeep._cli.export._tasks\n{export}")
    run(MODEL + OLD_CHECKPOINTS + "".join(recipes) + NOTHING_WAS_LOST, tmp_path)


def test_loop_guide_finishes_at_its_best_step(ram: Path, tmp_path: Path) -> None:
    names = """
import torch, tierkeep
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = torch.ones(3, 2)
evaluate = lambda model: 200 - step
"""
    script = code("guides/loop.md")[0] + "print(loop.start, step)\n"
    assert run(names + script + script, tmp_path) == "0 200\n200 200\n"
    *of_epochs, of_stages = code("guides/loop.md")[1:]
    lines = run(names + "step = 0\n" + "".join(of_epochs * 2), tmp_path).splitlines()
    assert [line.partition(":")[0] for line in lines] == [f"epoch {n}" for n in range(4)] * 2
    script = of_stages + "print(step, state['optimizer'].param_groups[0]['lr'])\n"
    assert run(names + script + script, tmp_path) == "15 0.0001\n" * 2


@pytest.mark.long
def test_jax_loop_resumes_with_its_weights(ram: Path, tmp_path: Path) -> None:
    script = code("guides/jax.md")[0]
    script += "print(loop.start or None, loop.state['params']['w'].tolist())\n"
    first, second = run(script + script, tmp_path).splitlines()
    assert second == first.replace("None", "200")


@pytest.mark.long
def test_jax_loop_passes_a_rehearsal(ram: Path, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(code("guides/jax.md")[0])
    command = [COMMAND, "rehearse", "--", sys.executable, "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
