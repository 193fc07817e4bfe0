"""A command that a message suggests can be pasted into a shell."""

import json
import re
import subprocess

import numpy as np
import pytest
from agents import COMMAND

import tierkeep


def command(*words):
    return subprocess.run([COMMAND, *words], capture_output=True, text=True)


@pytest.mark.parametrize("words", [("inspect", "--step", "7"), ("inspect", "--rank", "7")])
def test_suggested_commands_quote_the_run_path(run, words):
    run = run.with_name("it's gpt(lr=0.1); $x")
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"w": np.ones(4)})
    arguments = re.search("`tierkeep (ls [^`]*)`", command(words[0], run, *words[1:]).stderr)[1]
    seen = subprocess.check_output(["sh", "-c", f"printf '%s\n' {arguments}"], text=True)
    assert seen.splitlines()[:2] == ["ls", str(run)]


def test_json_output_escapes_terminal_control_characters(run):
    tag = "a\x9b\u202eb"
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.save(1, {"w": np.ones(4)}, tags=[tag])
    assert json.dumps(tag) in command("ls", run, "--json").stdout
