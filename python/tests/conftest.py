"""Every test has a ram directory and a run of its own, and leaves nothing in /dev/shm."""

from __future__ import annotations

import contextlib
import gc
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

# Before anything imports torch or numpy, here or in a child: workers and ranks share few cores.
os.environ["OMP_NUM_THREADS"] = "1"
os.environ.setdefault("DS_ACCELERATOR", "cpu")  # DeepSpeed reads it on import.

import pytest
import tiers
import workers
from agents import Agent
from hub import Hub

from tierkeep import _stop


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(tiers)
    pluginmanager.register(workers)


def pytest_configure() -> None:
    # A shell that starts the tests behind itself makes them ignore Ctrl-C: some wait for it.
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keeps the garbage collector from scanning the frameworks, during their import and later."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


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


@pytest.fixture
def ram(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    path = Path(tempfile.mkdtemp(prefix="tierkeep-test-", dir="/dev/shm"))
    monkeypatch.setenv("TIERKEEP_RAM_DIR", str(path))
    yield path
    end = time.monotonic() + 5
    while _prepares() and time.monotonic() < end:
        time.sleep(0.01)
    shutil.rmtree(path, ignore_errors=True)
    path.with_name(f"{path.name}.log").unlink(missing_ok=True)  # An agent's, where a test had one.


def _prepares() -> bool:
    """Whether slots are still being made behind, by a Checkpointer that was closed early."""
    for path in Path("/proc/self/task").glob("*/comm"):
        with contextlib.suppress(OSError):  # It has ended meanwhile.
            if path.read_text().startswith("tierkeep-prepar"):
                return True
    return False


@pytest.fixture
def run(ram: Path, tmp_path: Path) -> Path:
    """A destination. Its ram tier is in `ram`."""
    return tmp_path / "run"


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
