"""What the measured processes share: their results, their profiles, and their turn to run."""

from __future__ import annotations

import cProfile
import json
import os
import pstats
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

#: Precedes a line of results in the output of a process.
RESULT = "result: "
#: The exit code of a process that cannot run on this machine. Its last line gives the reason.
SKIPPED = 77
IS_SIMULATED = "GPU_REPORT_SIMULATED" in os.environ
IS_PROFILED = "GPU_REPORT_PROFILE" in os.environ


def emit(**results: object) -> None:
    sys.stdout.write(f"{RESULT}{json.dumps(results)}\n")
    sys.stdout.flush()


def end(code: int = 0) -> NoReturn:
    """Ends the process as a crash does, so that the newest checkpoint is only in RAM."""
    sys.stdout.flush()
    os._exit(code)


def require_jax_gpu() -> None:
    import jax

    if not IS_SIMULATED and jax.default_backend() != "gpu":
        print("this installation of JAX finds no GPU")
        end(SKIPPED)


def profile(title: str, work: Callable[[], object]) -> None:
    with cProfile.Profile() as profiler:
        work()
    print(f"Profile of {title}:")
    for order in ("tottime", "cumtime"):
        pstats.Stats(profiler).strip_dirs().sort_stats(order).print_stats(25)


def wait_for_turn() -> None:
    """Processes that resume do their imports at the same time, and then run one by one."""
    emit(is_ready=True)
    while not Path(f"turn-{os.getpid()}").exists():
        time.sleep(0.05)
