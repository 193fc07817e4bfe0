"""Every code block of the docs is run by a test, or is marked as not runnable.

Put one of these comments before a block. Diagrams and output (`text`, `console`) need none.

    <!-- run by python/tests/docs/test_code_blocks.py -->
    <!-- not runnable: needs your Kubernetes cluster -->

This file runs the blocks that name it. Absolute paths and buckets become temporary folders.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import textwrap
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
from agents import COMMAND
from chart import ROOT
from test_docs import pages
from test_guides import MODEL, run

import tierkeep

BLOCK = re.compile(
    r"(?:<!-- (?P<comment>.*) -->\n+)?"
    r"(?:^ *```(?P<language>\w*)\n(?P<fenced>(?s:.*?))^ *```|(?<=\n\n)(?P<indented>(?: {4}.*\n)+))",
    re.M,
)

PYTHON = ("python", "py")
#: Below this comment, a reference page has only signatures and excerpts of the source.
GENERATED = "<!-- Do not edit below this line"

#: Defines the names that the examples assume, and runs one as the body of a training loop.
SCRIPT = """
import fsspec
import tierkeep.torch
import torch.distributed.checkpoint as dcp

scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 10)
state_dict, total, train = model.state_dict(), 100, lambda state: None
with tierkeep.Checkpointer("{folder}/outer") as ckpt:
    for step in [100]:
{code}
"""


class Block(NamedTuple):
    location: str
    comment: str
    language: str
    code: str


def find_blocks(page: Path) -> list[Block]:
    text, found = page.read_text().partition(GENERATED)[0], []
    for match in BLOCK.finditer(text):
        line = text.count("\n", 0, match.start()) + 1
        location = f"{page.relative_to(ROOT)}:{line}"
        code = textwrap.dedent(match["fenced"] or match["indented"])
        found.append(Block(location, match["comment"] or "", match["language"] or "sh", code))
    return found


BLOCKS = [block for page in pages() for block in find_blocks(page)]
EXAMPLES = [block for block in BLOCKS if block.comment.endswith(Path(__file__).name)]


def redirect_paths(code: str, folder: Path) -> str:
    code = re.sub(r'(?<=[" /])/(?=nvme|shared|scratch|ckpt)|(?<=[" ])(?=ckpt/)', f"{folder}/", code)
    return code.replace("s3://", f"file://{folder}/")


def test_every_code_block_names_its_test_or_is_marked_as_not_runnable() -> None:
    unmarked = []
    for block in BLOCKS:
        if block.language in ("text", "console") or block.comment.startswith("not runnable: "):
            continue
        test = re.search(r"run by (\S+)$", block.comment)
        if not (test and (ROOT / test[1]).is_file()):
            unmarked.append(block.location)
    assert unmarked == []
    assert len(BLOCKS) > 80 and len(EXAMPLES) > 10


@pytest.mark.slow
def test_short_python_examples_run(ram: Path, tmp_path: Path) -> None:
    script = ""
    for index, block in enumerate(EXAMPLES):
        if block.language in PYTHON:
            folder = tmp_path / str(index)
            code = textwrap.indent(redirect_paths(block.code, folder), " " * 8)
            script += MODEL + SCRIPT.format(folder=folder, code=code)
    run(script, tmp_path)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "block", [it for it in EXAMPLES if it.language not in PYTHON], ids=lambda it: it.location
)
def test_example_commands_succeed(block: Block, ram: Path, tmp_path: Path) -> None:
    runs = {1000: f"{tmp_path}/ckpt/gpt", 4200: f"file://{tmp_path}/models/team-a/gpt"}
    for step, destination in runs.items():
        with tierkeep.Checkpointer(destination) as ckpt:
            ckpt.save(step, {"model": {"weight": np.ones(4, np.float32)}})
    for line in redirect_paths(block.code, tmp_path).splitlines():
        program, *arguments = shlex.split(line, comments=True)
        assert program == "tierkeep"
        done = subprocess.run([COMMAND, *arguments], cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, (line, done.stdout, done.stderr)
