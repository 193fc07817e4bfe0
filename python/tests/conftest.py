"""Keeps tests apart from each other, from earlier test runs, and from this machine's jobs."""

from __future__ import annotations

import contextlib
import gc
import importlib.resources
import logging
import os
import random
import shutil
import signal
import sys
import tempfile
import threading
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

# Before anything imports torch or numpy, here or in a child: workers and ranks share few cores.
os.environ["OMP_NUM_THREADS"] = "1"
os.environ.setdefault("DS_ACCELERATOR", "cpu")  # DeepSpeed reads it on import.

import costs
import leaks
import old_torch  # noqa: F401
import processes
import pytest
import tiers
import workers
from agents import Agent
from hub import Hub
from polling import until
from seeds import SEED
from shared_memory import RAM_PARENT, reserved
from threads import is_preparing_slots

from tierkeep._job.parts import parts_of
from tierkeep._run import _atexit, _stop, checks


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(costs)
    pluginmanager.register(leaks)
    pluginmanager.register(tiers)
    pluginmanager.register(workers)


@pytest.hookimpl(tryfirst=True)  # Before Hypothesis reads its option.
def pytest_configure(config: pytest.Config) -> None:
    # A shell that starts the tests behind itself makes them ignore Ctrl-C: some wait for it.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if config.getoption("hypothesis_seed", None) is None:
        config.option.hypothesis_seed = SEED


def pytest_report_header() -> str:
    return f"TIERKEEP_TEST_SEED={SEED}, RAM tiers in {RAM_PARENT}"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    source = Path(__file__).parents[1] / "tierkeep"
    installed = Path(str(importlib.resources.files("tierkeep")))
    for path in source.rglob("*.py"):
        copy = installed / path.relative_to(source)
        if not copy.exists() or copy.read_bytes() != path.read_bytes():
            text = f"warning: these tests ran without your edit of {path}: run `make develop`"
            terminalreporter.write_line(text, yellow=True)
            return


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keeps the garbage collector from scanning the frameworks, during their import and later."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Most tests name the steps that must be saved, which the default schedule picks by the clock.
    The manual's code and unchanged scripts run as they do for users.
    """
    os.environ["TIERKEEP_EVERY"] = "1"
    is_as_for_users = item.path.parent.name in ("docs", "attached")
    if is_as_for_users or "default_schedule" in getattr(item, "fixturenames", ()):
        del os.environ["TIERKEEP_EVERY"]


def pytest_unconfigure() -> None:
    processes.stop_servers()
    gc.unfreeze()  # Or triton reports its frozen objects as leaks at exit.


@pytest.fixture(autouse=True)
def seeded() -> None:
    """A test's random numbers do not depend on the run, or on the tests before it."""
    random.seed(SEED)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(SEED % 2**32)
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.manual_seed(SEED)


@pytest.fixture
def default_schedule() -> None:
    """For tests that accept whichever steps tierkeep chooses. See `pytest_runtest_setup`."""


@pytest.fixture(autouse=True)
def untuned() -> None:
    """The search for a learning rate in an earlier test does not hide this test's edits."""
    if (tuner := sys.modules.get("tierkeep.lightning._tuner")) is not None:
        vars(tuner)["has_found_rate"] = False


@pytest.fixture(autouse=True)
def signals(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Each test has the signal handlers of a new process. One that an earlier test left would
    count this test's SIGTERM as the second one, and end the whole worker.
    """
    numbers = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
    before = {number: signal.signal(number, signal.SIG_DFL) for number in numbers}
    monkeypatch.setattr(_stop, "_stop", _stop._Stop())
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture(autouse=True)
def failed_checks(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Outside the tests, an exception in a check is only logged. A test that expects one clears
    this list.
    """
    failed: list[str] = []
    log = SimpleNamespace(debug=lambda *_, **__: failed.append(traceback.format_exc()))
    monkeypatch.setattr(checks, "logger", log)
    yield failed
    assert not failed, failed[0]


@pytest.fixture(autouse=True)
def own_log() -> Iterator[None]:
    """A Checkpointer that an earlier test left open does not write into this test's log."""
    _silence_finalizers()
    earlier = {thread for thread in threading.enumerate() if thread.name == "tierkeep-events"}

    def is_own(record: logging.LogRecord) -> bool:
        return threading.current_thread() not in earlier

    logging.getLogger("tierkeep").addFilter(is_own)
    yield
    logging.getLogger("tierkeep").removeFilter(is_own)


@pytest.fixture(scope="session", autouse=True)
def own_exit_code() -> None:
    """A Checkpointer that a test drops on a failing disk does not change pytest's exit code."""
    _atexit.fail_at_exit = lambda: None


def _silence_finalizers() -> None:
    """They warn of unsaved steps on whichever thread the garbage collector runs, at any time."""
    for ckpt in list(_atexit._open):
        parts_of(ckpt).restorer.facts.last_step_advice = None


@pytest.fixture(scope="session", autouse=True)
def default_ram() -> Iterator[None]:
    """No test uses the machine's RAM directory. Temporary paths repeat from one test run to the
    next, so it would find the earlier run's steps there.
    """
    with pytest.MonkeyPatch.context() as monkeypatch, _new_ram(monkeypatch, RAM_PARENT):
        yield


@pytest.fixture
def ram(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[Path]:
    needs_tmpfs = request.node.get_closest_marker("tmpfs") is not None
    place = reserved() if needs_tmpfs else contextlib.nullcontext(RAM_PARENT)
    with place as parent, _new_ram(monkeypatch, parent) as path:
        yield path


@contextlib.contextmanager
def _new_ram(monkeypatch: pytest.MonkeyPatch, parent: str) -> Iterator[Path]:
    path = Path(tempfile.mkdtemp(prefix="tierkeep-test-", dir=parent))
    monkeypatch.setenv("TIERKEEP_RAM_DIR", str(path))
    yield path
    # A Checkpointer that the test has dropped may still be creating files there.
    until(lambda: not is_preparing_slots(), "the preparation of slots", pause=0.01)
    shutil.rmtree(path, ignore_errors=True)
    path.with_name(f"{path.name}.log").unlink(missing_ok=True)  # An agent's, where a test had one.


@pytest.fixture
def run(ram: Path, tmp_path: Path) -> Path:
    """A destination. Its ram tier is in `ram`."""
    return tmp_path / "run"


@pytest.fixture
def two_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that count memory. Otherwise a disk that falls behind gets a further slot."""
    monkeypatch.setenv("TIERKEEP_SLOTS", "2")


@pytest.fixture
def agent(ram: Path) -> Iterator[Agent]:
    """Checkpointers find it by themselves."""
    agent = Agent(ram)
    yield agent
    agent.stop(signal.SIGKILL)
    agent.log.unlink()


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Hub]:
    """A double of the Hugging Face Hub, which `huggingface_hub` takes for the real one."""
    hub = Hub()
    monkeypatch.setenv("HF_ENDPOINT", hub.url)
    monkeypatch.setenv("HF_TOKEN", "hf_test")
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    yield hub
    hub.close()
