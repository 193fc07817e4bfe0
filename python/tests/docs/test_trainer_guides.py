"""Runs the examples of docs/guides/transformers.md: killed, resumed and exported."""

import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from agents import COMMAND
from test_guides import code

# Fewer steps, and a kill after the first save. In the second start, the example runs to its end.
KILL = """
import os, signal, transformers

class Kill(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **more):
        self.begin = state.global_step

    def on_step_begin(self, args, state, control, **more):
        if (self.begin, state.global_step) == (0, 1):
            os.kill(os.getpid(), signal.SIGKILL)

trainer.add_callback(Kill())
trainer.train("""

COMPARE = """
import subprocess, torch, transformers

for command in COMMANDS:
    subprocess.run(command, check=True)
    folder = command[command.index("--to") + 1]
    tokens = transformers.AutoTokenizer.from_pretrained(folder)("Good", return_tensors="pt")
    opened = getattr(transformers, AUTO).from_pretrained(folder, dtype=trainer.model.dtype)
    expected = trainer.model.eval()(**tokens).logits
    torch.testing.assert_close(opened(**tokens).logits, expected, rtol=1e-4, atol=1e-3)
"""


@pytest.mark.long
@pytest.mark.parametrize(("index", "task"), [(0, "SequenceClassification"), (1, "CausalLM")])
def test_the_example_resumes_and_exports_its_model(ram, tmp_path, index, task):
    script = code("guides/transformers.md")[index].replace("trainer.train(", KILL)
    script = script.replace("max_steps=200", "max_steps=2").replace("every=50", "every=1")
    lines = code("guides/transformers.md", "sh")[index].splitlines()
    commands = [[str(COMMAND), *shlex.split(line)[1:]] for line in lines]
    script += f"COMMANDS, AUTO = {commands}, 'AutoModelFor{task}'\n{COMPARE}"
    (tmp_path / "train.py").write_text(script)
    env = {**os.environ, "PYTHONPATH": str(Path(sys.prefix, "zoo"))} if "trl" in script else None
    for expected in -signal.SIGKILL, 0:
        done = subprocess.run([sys.executable, "train.py"], cwd=tmp_path, env=env)
        assert done.returncode == expected
