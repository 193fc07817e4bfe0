"""`python -m zoo.worker save|resume FOLDER PATTERN...` writes its records to FOLDER/PHASE.json."""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import json
import math
import shutil
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import torch

import tierkeep
import tierkeep.torch
from zoo.job import LAST_STEP, SAVED_STEP, Job, seed
from zoo.objects import select
from zoo.verdicts import CONTAINERS, Record


def state_of(job: Job, container: str) -> Any:
    parts = job.parts()
    if container == "training_state":
        return tierkeep.torch.training_state(job.model, job.optimizer, **job.more)
    if container == "dataclass":
        return dataclasses.make_dataclass("State", list(parts))(**parts)
    return list(parts.values()) if container == "list" else parts


@contextlib.contextmanager
def checkpointer(job: Job, path: Path) -> Iterator[tierkeep.Checkpointer]:
    ram = path.with_suffix(".ram")
    try:
        with tierkeep.Checkpointer(
            path, ram_dir=ram, agent=False, allow_pickle=job.allow_pickle
        ) as ckpt:
            yield ckpt
    finally:
        shutil.rmtree(ram, ignore_errors=True)


@contextlib.contextmanager
def count_loads(job: Job) -> Iterator[dict[str, int]]:
    """Uses the profiler, because tierkeep treats an object with a patched method differently."""
    keys = {id(part): key for key, part in job.parts().items()}
    counts = dict.fromkeys(keys.values(), 0)
    running: dict[str, FrameType] = {}  # A call of `super()` is part of the same load.

    def profile(frame: FrameType, event: str, _: object) -> None:
        if frame.f_code.co_name != "load_state_dict":
            return
        if (key := keys.get(id(frame.f_locals.get("self")))) is None:
            return
        if event == "call" and key not in running:
            running[key] = frame
            counts[key] += 1
        elif event == "return" and running.get(key) is frame:
            del running[key]

    sys.setprofile(profile)
    try:
        yield counts
    finally:
        sys.setprofile(None)


def save(job: Job, method: str, path: Path, record: Record) -> None:
    with contextlib.ExitStack() as stack:
        if method in CONTAINERS:
            state = state_of(job, method)
            ckpt = stack.enter_context(checkpointer(job, path))
            ckpt.restore(state)
        record["stage"] = "training"
        job.train(0, SAVED_STEP)
        if hasattr(job.optimizer, "eval"):  # Schedule-free optimizers require it before a save.
            job.optimizer.eval()
        record.update(stage="save", checkpoint=job.fingerprint())
        if method in CONTAINERS:
            ckpt.save(SAVED_STEP, state).wait("disk")
        elif method == "torch":
            torch.save({key: part.state_dict() for key, part in job.parts().items()}, path)
        losses = finish(job, record)
    # NaN or constant weights would compare equal whatever the optimizer's state is.
    if not all(map(math.isfinite, losses)):
        raise ValueError("the loss is not finite")
    if not any(
        key.startswith("state['model']") and value != record["checkpoint"].get(key)
        for key, value in record["end"].items()
    ):
        raise ValueError("training does not change the model")


def resume(job: Job, method: str, path: Path, record: Record) -> None:
    with contextlib.ExitStack() as stack:
        if method == "torch":
            states = torch.load(path, weights_only=False)
            for key, part in job.parts().items():
                part.load_state_dict(states[key])
        else:
            state = state_of(job, method)
            ckpt = stack.enter_context(checkpointer(job, path))
            with count_loads(job) as record["loads"]:
                ckpt.restore(state)
                job.fault()
        record["checkpoint"] = job.fingerprint()
        finish(job, record)


def finish(job: Job, record: Record) -> list[float]:
    record["stage"] = "more training"
    losses = job.train(SAVED_STEP, LAST_STEP)
    record["end"] = job.fingerprint(losses=losses)
    return losses


def describe(error: Exception, path: Path) -> Record:
    message = " ".join(f"{type(error).__name__}: {error}".replace(str(path), "RUN").split())
    refused = isinstance(error, tierkeep.TierkeepError)
    if not refused:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        message = f"{message[:240]} at {Path(frame.filename).name}:{frame.lineno}"
    return {"error": message, "refused": refused}


def main(phase: str, folder: Path, patterns: list[str]) -> None:
    gc.disable()  # Collections would scan the imported libraries again and again.
    objects = select(patterns)
    gc.freeze()
    gc.enable()
    saving = phase == "save"
    saved = {} if saving else json.loads((folder / "save.json").read_text())
    records: dict[str, dict[str, Record]] = {name: {} for name in objects}
    for index, (name, build) in enumerate(objects.items()):
        for method in ("uninterrupted", "torch", *CONTAINERS):
            if not saving and (method == "uninterrupted" or "error" in saved[name][method]):
                continue
            print(name, method, file=sys.stderr)  # Identifies the case if the process dies.
            path = folder / f"{index}-{method}"
            record = records[name][method] = {"stage": "start" if saving else "resume"}
            seed(100 if saving else 200)
            try:
                job = build()
                record["fits_torch"] = job.fits_torch
                (save if saving else resume)(job, method, path, record)
            except Exception as error:
                record.update(describe(error, path))
            if torch.distributed.is_initialized():  # Some optimizers need a process group.
                torch.distributed.destroy_process_group()
    (folder / f"{phase}.json").write_text(json.dumps(records))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), sys.argv[3:])
