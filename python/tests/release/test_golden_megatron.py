"""A job of Megatron-LM that an earlier release has begun continues. Needs build/tools/megatron."""

import json
from pathlib import Path

import pytest
from golden.write_features import MEGATRON_FLAGS
from megatron_starts import Starts
from test_golden_features import command, unpack

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("ram")]


def test_stored_step_of_megatron_resumes(tmp_path: Path) -> None:
    command("verify", unpack("megatron", tmp_path))
    undisturbed = json.loads((tmp_path / "undisturbed.json").read_text())
    resumed = Starts(tmp_path)(MEGATRON_FLAGS)
    expected = {step: undisturbed[str(step)] for step in range(7, 13)}
    # Another processor may round differently.
    assert resumed.losses == pytest.approx(expected, abs=1e-3), resumed.log
