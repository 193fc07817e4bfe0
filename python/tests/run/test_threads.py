"""Saves beside other threads. `make test-packages` also runs this file without a GIL."""

from __future__ import annotations

import contextlib
import sys
import sysconfig
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import tierkeep

FREE_THREADED = bool(sysconfig.get_config_var("Py_GIL_DISABLED"))
#: With a GIL, the threads rarely overlap, and each save waits long for its turn.
SAVES = 100 if FREE_THREADED else 3


@pytest.mark.parametrize("entries", [10, 20_000], ids=["in the manifest", "packed"])
def test_save_survives_a_dict_that_another_thread_changes(
    entries: int, ram: Path, tmp_path: Path
) -> None:
    assert not (FREE_THREADED and sys._is_gil_enabled()), "an import has enabled the GIL"
    log = {key: f"value {key}" for key in range(entries)}
    stop = threading.Event()

    def change() -> None:
        while not stop.is_set():
            for key in range(entries):
                log[key] = f"value {key}"
                log[-1] = "value -1"
                del log[-1]

    with ThreadPoolExecutor() as pool, tierkeep.Checkpointer(tmp_path / "run") as ckpt:
        ckpt.restore({})
        ckpt.save(0, {"log": log})
        changing = pool.submit(change)
        try:
            for step in range(1, SAVES + 1):
                with contextlib.suppress(tierkeep.InvalidError):  # It noticed the change.
                    ckpt.save(step, {"log": log})
        finally:
            stop.set()
        changing.result()
    saved = tierkeep.load(tmp_path / "run")["log"]
    saved.pop(-1, None)
    assert saved == log


@pytest.mark.slow
def test_threads_save_and_restore_separate_runs(ram: Path, tmp_path: Path) -> None:
    def train(index: int) -> int:
        for _ in range(2):
            state = {"weights": np.full(1000, index)}
            with tierkeep.Checkpointer(tmp_path / f"run-{index}") as ckpt:
                found = ckpt.restore(state)
                start = found.step if found else 0
                for step in range(start + 1, start + SAVES + 1):
                    state["weights"] += 1
                    ckpt.save(step, state)
        (value,) = set(state["weights"])
        return int(value)

    with ThreadPoolExecutor() as pool:
        assert list(pool.map(train, range(4))) == [index + 2 * SAVES for index in range(4)]
