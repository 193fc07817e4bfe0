"""The seed of everything random in the tests.

It is fixed, so a change fails only for what it has changed. `TIERKEEP_TEST_SEED=random` draws one,
which pytest's header shows; a number there repeats that run.
"""

from __future__ import annotations

import os
import secrets

_given = os.environ.get("TIERKEEP_TEST_SEED") or "1"
if _given == "random":
    # xdist's workers inherit it.
    _given = os.environ["TIERKEEP_TEST_SEED"] = str(secrets.randbelow(1_000_000))
if not _given.isdecimal():
    raise ValueError(f'TIERKEEP_TEST_SEED={_given}: must be a number or "random"')

SEED = int(_given)
