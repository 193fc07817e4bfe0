"""The guide "Convert a training script" shows the real scripts, and they train the same model."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from chart import ROOT
from test_code_blocks import find_blocks
from test_guide_output import assert_same_output, replay

BLOCKS = find_blocks(ROOT / "docs" / "guides" / "convert.md")


def test_excerpt_matches_the_script() -> None:
    [excerpt] = [block.code for block in BLOCKS if block.language == "python"]
    assert excerpt in (ROOT / "examples" / "convert" / "after.py").read_text()


@pytest.mark.slow
@pytest.mark.long
def test_killed_conversion_ends_with_the_models_of_the_original(ram: Path, tmp_path: Path) -> None:
    import safetensors.torch
    import torch

    (tmp_path / "examples").symlink_to(ROOT / "examples")
    printed = ""
    for shown in (block.code for block in BLOCKS if block.language == "console"):
        output = replay(shown, tmp_path)
        assert_same_output(shown, output)
        printed += output

    converted, original = re.findall(r"^weights (\w+)$", printed, re.M)
    assert converted == original
    exported = safetensors.torch.load_file(tmp_path / "best.safetensors")
    best = torch.load(tmp_path / "ckpt" / "original" / "best.pt")
    torch.testing.assert_close(exported, best, rtol=0, atol=0)
