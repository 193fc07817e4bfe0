"""The loaders of real libraries resume as the manual says: `make test-loaders`."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from loaders import report
from loaders.scenarios import BATCH_SIZE, ROWS
from loaders.verdicts import Batch, Cell, Error, Log, Outcome, Verdict, compare, judge

pytestmark = pytest.mark.long

EPOCH = [
    Batch([0] * BATCH_SIZE, list(range(first, first + BATCH_SIZE)), [0.5])
    for first in range(0, ROWS, BATCH_SIZE)
]
REST = EPOCH[5:]
CLAIM = "this epoch misses 8 rows"


@pytest.fixture(scope="module")
def table() -> subprocess.CompletedProcess[str]:
    paths = [str(Path(report.__file__).parents[1]), os.environ.get("PYTHONPATH")]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
    command = [sys.executable, "-m", "loaders"]
    done = subprocess.run(command, env=variables, stdout=subprocess.PIPE, text=True, check=False)
    print(done.stdout)
    return done


def test_no_loader_is_silently_wrong_or_worse_than_its_own_resume(
    table: subprocess.CompletedProcess[str],
) -> None:
    assert table.returncode == 0, table.stdout


def test_manual_shows_the_result(table: subprocess.CompletedProcess[str]) -> None:
    [result] = report.GENERATED.findall(table.stdout)
    [shown] = report.GENERATED.findall(report.PAGE.read_text())
    assert shown == result, "run `make test-loaders ROWS=--write`"


def cell_of(resumed: Log, *, same_order: bool = True) -> Cell:
    found = [[Log(EPOCH[:5])], [resumed]]
    return judge("", "", found, compare([[Log(EPOCH)]], found, epochs=1, same_order=same_order))


@pytest.mark.parametrize(
    ("resumed", "verdict"),
    [
        (Log(REST), Verdict.EXACT),
        (Log(REST, ["If the order is random, this epoch misses rows"]), Verdict.NOTICE),
        (Log(REST, [CLAIM]), Verdict.FALSE_WARNING),
        (Log(REST[1:], [CLAIM]), Verdict.WARNS),
        (Log(REST[1:]), Verdict.SILENTLY_WRONG),
        (Log(REST[1:], ["an epoch had 24 batches, and has 48 now"]), Verdict.SILENTLY_WRONG),
        (Log(REST[::-1]), Verdict.SILENTLY_WRONG),
        (Log([replace(batch, noise=[0.1]) for batch in REST]), Verdict.SILENTLY_WRONG),
        (Log(error=Error("InvalidError", is_clear=True)), Verdict.RAISES),
        (Log(error=Error("IndexError", is_clear=False)), Verdict.CRASHES),
    ],
)
def test_verdict_follows_from_batches_and_warnings(resumed: Log, verdict: Verdict) -> None:
    assert cell_of(resumed).verdict is verdict


def test_changed_job_may_repeat_less_than_one_step() -> None:
    assert cell_of(Log([Batch([0], [3], []), *REST]), same_order=False).verdict is Verdict.EXACT
    assert cell_of(Log(EPOCH[4:]), same_order=False).verdict is Verdict.SILENTLY_WRONG


def test_warning_does_not_excuse_a_loss_that_the_library_avoids() -> None:
    cell = cell_of(Log(REST[1:], [CLAIM]))
    assert cell.beside(Outcome(missed=(BATCH_SIZE,))).verdict is Verdict.WARNS
    assert cell.beside(Outcome(missed=(0,))).verdict is Verdict.WORSE_THAN_OWN
