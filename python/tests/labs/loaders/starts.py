"""Runs the jobs of a row. Each rank of each start is a fork, so nothing is imported twice."""

from __future__ import annotations

import contextlib
import functools
import gc
import itertools
import multiprocessing
import os
import pickle
import signal
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from multiprocessing.connection import wait
from pathlib import Path

import torch._dynamo  # noqa: F401 (each start's optimizer would import it)
import torch.distributed as dist
from streaming.base.shared import prefix as mosaic_prefix

import tierkeep
from loaders import frameworks, job
from loaders.libraries import LIBRARIES, Library, Setup, write_files
from loaders.scenarios import Scenario, Start
from loaders.verdicts import Cell, Error, History, Log, Verdict, compare, judge

FORK = multiprocessing.get_context("fork")
SHARED_MEMORY = Path("/dev/shm")
#: Seconds after which a start counts as hanging.
TIME_LIMIT = 90

Script = Callable[[job.Task, Log], None]

_starts = itertools.count()


def run(
    libraries: list[Library], scenarios: list[Scenario], *, jobs: int, always_own: bool
) -> list[Cell]:
    gc.freeze()  # Otherwise a collection in a fork would copy the libraries' memory.
    with tempfile.TemporaryDirectory(prefix="tierkeep-loaders-") as folder:
        # In a fork, because the writers start threads.
        writer = FORK.Process(target=write_files, args=[Path(folder)])
        writer.start()
        writer.join()
        if writer.exitcode:
            raise RuntimeError("cannot write the data")
        row = functools.partial(_row, Path(folder), scenarios, always_own)
        # Grain's workers make its row the slowest.
        names = sorted((library.name for library in libraries), key=lambda name: name != "grain")
        with ProcessPoolExecutor(jobs, FORK) as pool:
            rows = dict(zip(names, pool.map(row, names), strict=True))
    gc.unfreeze()
    return [cell for library in libraries for cell in rows[library.name]]


def _row(files: Path, scenarios: list[Scenario], always_own: bool, name: str) -> list[Cell]:
    library = next(one for one in LIBRARIES if one.name == name)
    epochs = max(scenario.epochs for scenario in scenarios)

    with_tierkeep, without_tierkeep = _scripts(library)

    @functools.cache
    def undisturbed(workers: int) -> History:
        plain = Scenario("plain", "", (Start(),), epochs, workers)
        return _job(without_tierkeep, files, library, plain)

    cells = []
    for scenario in scenarios:
        began = time.monotonic()
        expected = undisturbed(scenario.workers)
        same_order = library.is_reproducible and not scenario.changes_batches
        check = functools.partial(compare, expected, epochs=scenario.epochs, same_order=same_order)
        found = _job(with_tierkeep, files, library, scenario)
        cell = judge(library.name, scenario.name, found, check(found))
        # The library's own resume cannot be better than one that is exact.
        if library.own_resume and (always_own or cell.verdict is not Verdict.EXACT):
            cell = cell.beside(check(_job(without_tierkeep, files, library, scenario)))
        cells.append(replace(cell, seconds=time.monotonic() - began))
    return cells


def _scripts(library: Library) -> tuple[Script, Script]:
    """With tierkeep, and without it."""
    if library.framework is None:
        return job.with_tierkeep, job.without_tierkeep
    script = getattr(frameworks, f"under_{library.framework}")
    return functools.partial(script, has_tierkeep=True), functools.partial(
        script, has_tierkeep=False
    )


def _job(script: Script, files: Path, library: Library, scenario: Scenario) -> History:
    history: History = []
    with (
        tempfile.TemporaryDirectory(dir=files) as folder,
        tempfile.TemporaryDirectory(prefix="tierkeep-loaders-", dir=SHARED_MEMORY) as ram,
    ):
        for start in scenario.starts:
            options = (start.ranks, start.batch_size, scenario.workers, scenario.is_distributed)
            setups = [Setup(files, rank, *options) for rank in range(start.ranks)]
            rest = (Path(folder), Path(ram), start.stop, scenario.epochs)
            history.append(_start(script, [job.Task(library, setup, *rest) for setup in setups]))
            if any(log.error for log in history[-1]):
                break
    return history


def _start(script: Script, tasks: list[job.Task]) -> list[Log]:
    folder = Path(tempfile.mkdtemp(dir=tasks[0].folder))
    # Mosaic names its shared memory by the first free number, for which concurrent jobs would race.
    number = os.getpid() * 500 + next(_starts) % 500
    ranks = [FORK.Process(target=_rank, args=[script, task, folder, number]) for task in tasks]
    try:
        for rank in ranks:
            rank.start()
        deadline = time.monotonic() + TIME_LIMIT
        for rank in ranks:
            wait([rank.sentinel], max(deadline - time.monotonic(), 0))
    finally:
        for rank in filter(lambda rank: rank.pid, ranks):
            # After a normal end, Python's resource tracker still has shared memory to free.
            if not wait([rank.sentinel], 0):
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(rank.pid, signal.SIGKILL)
            rank.join()
        for path in SHARED_MEMORY.glob(f"{number:06}_*"):
            path.unlink(missing_ok=True)
    return [_log_of(folder, rank) for rank in range(len(tasks))]


def _log_of(folder: Path, rank: int) -> Log:
    with contextlib.suppress(FileNotFoundError):
        return pickle.loads((folder / f"log-{rank}").read_bytes())
    output = (folder / f"output-{rank}").read_text(errors="replace")
    return Log(error=Error(f"rank {rank} has hung or died", is_clear=False, trace=output[-2000:]))


def _rank(script: Script, task: job.Task, folder: Path, number: int) -> None:
    rank, ranks = task.setup.rank, task.setup.ranks
    os.setpgid(0, 0)
    with open(folder / f"output-{rank}", "w") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    tempfile.tempdir = str(folder)
    mosaic_prefix._each_prefix_int = lambda: iter([number])
    gc.unfreeze = lambda: None  # litdata would undo `gc.freeze`, and collect in each epoch.
    log = Log()
    try:
        if ranks > 1:
            os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), MASTER_ADDR="127.0.0.1")
            os.environ.update(WORLD_SIZE=str(ranks), LOCAL_WORLD_SIZE=str(ranks))
            dist.init_process_group("gloo", f"file://{folder}/group", rank=rank, world_size=ranks)
        script(task, log)
    except Exception as error:
        is_clear = isinstance(error, tierkeep.TierkeepError)
        text = "".join(traceback.format_exception_only(error)).strip().splitlines()[-1]
        log.error = Error(text, is_clear, traceback.format_exc())
    (folder / f"log-{rank}").write_bytes(pickle.dumps(log))
