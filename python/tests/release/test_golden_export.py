"""A step that an earlier release has saved beside a manager is exported in Orbax's format."""

from __future__ import annotations

from pathlib import Path

import pytest
from golden import training
from test_golden_features import command, unpack
from versions import needs

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ram")]


@needs("orbax-checkpoint", "0.12", "the handlers that wrote this run")
def test_job_without_tierkeep_resumes_from_the_export_of_a_stored_step(tmp_path: Path) -> None:
    run = unpack("manager", tmp_path)
    command("export", run, "--state", "--format=native", "--to", f"{tmp_path}/orbax/")
    script = training.MANAGER.replace('tierkeep.attach("run", every=3)', "")
    assert "tierkeep." not in script
    assert training.run(script, tmp_path, 6) == {"start": 3, "w": [0, 6, 12, 18], "rows": 48}
