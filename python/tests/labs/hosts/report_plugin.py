"""Writes a line of JSON for each phase of each test to the file that HOSTS_REPORT names."""

import json
import os

# The processes of a test's ranks may import this module too.
FILE = os.environ.get("HOSTS_REPORT")


def pytest_runtest_logreport(report):
    crash = getattr(report.longrepr, "reprcrash", None)
    text = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longrepr
    why = str(crash.message if crash else text or "")
    with open(FILE, "a") as file:
        print(json.dumps([report.nodeid, report.outcome, why]), file=file)


def pytest_collectreport(report):
    if report.failed:
        pytest_runtest_logreport(report)


def pytest_keyboard_interrupt(excinfo):
    """Also called for `pytest.exit`, by which DeepSpeed's tests end the whole run after a hang."""
    with open(FILE, "a") as file:
        print(json.dumps(["pytest", "broken", f"it ended early: {excinfo.value}"]), file=file)
