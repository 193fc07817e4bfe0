"""The variables of `tierkeep run`, for scripts that a test starts without it."""

from __future__ import annotations

import json
from pathlib import Path

import _tierkeep_launcher


def environment(options: dict[str, str], reports: str) -> dict[str, str]:
    return {
        "_TIERKEEP_ATTACH": json.dumps({"options": options, "reports": reports}),
        "PYTHONPATH": str(Path(_tierkeep_launcher.__file__).with_name("startup")),
    }
