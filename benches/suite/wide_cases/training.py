"""Saves and resumes of models with their optimizers. A resume runs in a new process."""

from __future__ import annotations

import itertools
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from direct import RAM_ONLY, saver
from harness import THREADS, TRIAL_SECONDS, forked, in_turns, seconds_of, settle
from workloads import bytes_of, copy_into

import tierkeep.torch
from wide_cases.base import Input, Row, megabytes, timed

README = Path(__file__).resolve().parents[3] / "README.md"


def _widths(given: Input) -> list[int]:
    return [8 * given.count(12, 110) for _ in range(49)]


def _layers(widths: list[int]) -> torch.nn.Module:
    return torch.nn.Sequential(*itertools.starmap(torch.nn.Linear, itertools.pairwise(widths)))


def _adamw(model: torch.nn.Module, *, has_stepped: bool) -> torch.optim.Optimizer:
    trained = [one for one in model.parameters() if one.requires_grad]
    optimizer = torch.optim.AdamW(trained)
    if has_stepped:
        sum(one.sum() for one in trained).backward()
        optimizer.step()
        optimizer.zero_grad()
    return optimizer


def _tensors(model: Any, optimizer: Any) -> dict[str, torch.Tensor]:
    moments = [one for row in optimizer.state.values() for one in row.values()]
    return {str(n): one.detach() for n, one in enumerate([*model.parameters(), *moments])}


def _in_new_process(new: Callable[[], Any], work: Callable[[Any], object], warm: int) -> float:
    torch.set_num_threads(THREADS)
    return timed(new, work, warm)


def _load(file: Path, model: Any, optimizer: Any) -> None:
    saved = torch.load(file)
    model.load_state_dict(saved["model"], strict=False)
    optimizer.load_state_dict(saved["optim"])


def adamw(given: Input) -> list[Row]:
    widths, file = _widths(given), given.folder / "file"
    _adamw(_layers([1, 1]), has_stepped=True)  # The first optimizer imports much of torch.

    def first_start() -> dict[str, Any]:
        torch.set_num_threads(THREADS)
        optimizer = _adamw(model := _layers(widths), has_stepped=True)
        tensors = _tensors(model, optimizer)
        other = {name: one.clone() for name, one in tensors.items()}
        torch.save({"model": model.state_dict(), "optim": optimizer.state_dict()}, file)
        ckpt, state = given.open(), {"model": model, "optim": optimizer}
        works = {"save": saver(ckpt, state), "copy": lambda: copy_into(other, tensors)}
        got = in_turns(works, given.rounds)
        ckpt.save(RAM_ONLY["disk_every"], state).wait("disk")
        return {**got, "bytes": bytes_of(tensors)}

    def new() -> dict[str, Any]:
        model = _layers(widths)
        return {"model": model, "optim": _adamw(model, has_stepped=False)}

    got, rounds = forked(first_start), range(given.rounds)
    works = (lambda state: given.open().restore(state), lambda state: _load(file, *state.values()))
    ours, theirs = (
        [forked(_in_new_process, new, work, got["bytes"]) for _ in rounds] for work in works
    )
    what = f"{megabytes(got['bytes'])} with AdamW"
    return [
        (f"stall, {what}", got["save"], "a copy", got["copy"]),
        (f"resume, {what}", ours, "a copy", got["copy"]),
        (f"resume, {what}", ours, "`torch.load`", theirs),
    ]


def lora(given: Input) -> list[Row]:
    """The resume includes `training_state`, which hashes the base."""
    widths, file = [2 * width for width in _widths(given)[:25]], given.folder / "file"
    _adamw(_layers([1, 1]), has_stepped=True)

    def new(*, has_stepped: bool = False) -> tuple[Any, Any]:
        torch.manual_seed(0)
        adapter = torch.nn.ParameterList(torch.randn(32, width) for width in 2 * widths)
        model = torch.nn.ModuleList([_layers(widths).requires_grad_(False), adapter])
        return model, _adamw(model, has_stepped=has_stepped)

    def state_of(both: tuple[Any, Any]) -> Any:
        return tierkeep.torch.training_state(*both, trainable_only=True)

    def first_start() -> dict[str, Any]:
        torch.set_num_threads(THREADS)
        model, optimizer = both = new(has_stepped=True)
        base = [one.detach().view(-1).view(torch.int64) for one in model[0].parameters()]
        adapter = {f"1.{name}": one for name, one in model[1].state_dict().items()}
        torch.save({"model": adapter, "optim": optimizer.state_dict()}, file)
        ckpt, state = given.open(), state_of(both)
        works = {"save": saver(ckpt, state), "read": lambda: [one.sum() for one in base]}
        got = in_turns(works, given.rounds)
        ckpt.save(RAM_ONLY["disk_every"], state).wait("disk")
        return {**got, "bytes": sum(one.nbytes for one in base)}

    got, rounds = forked(first_start), range(given.rounds)
    works = (lambda both: given.open().restore(state_of(both)), lambda both: _load(file, *both))
    ours, theirs = ([forked(_in_new_process, new, work, 0) for _ in rounds] for work in works)
    what = f"LoRA on {megabytes(got['bytes'])}"
    return [
        (f"stall, {what}", got["save"], "reading the base once", got["read"]),
        (f"resume, {what}", ours, "`torch.load`", theirs),
    ]


def ddp(given: Input) -> list[Row]:
    """Two ranks with one thread each."""
    widths = _widths(given)[:25]
    rank = int(os.fork() == 0)
    os.environ["TIERKEEP_THREADS"] = "1"
    store = dist.FileStore(str(given.folder / "port"), 2)
    if rank == 0:
        server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        store.set("port", str(server.port))
    client = dist.TCPStore("127.0.0.1", int(store.get("port")))
    dist.init_process_group("gloo", store=client, rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(_layers(widths))
    state = {"model": model, "optim": _adamw(model.module, has_stepped=True)}
    options: dict[str, dict[str, Any]] = {"default": {}, "apart": {"replicated": False}}
    saves = {name: saver(given.open(name, **options[name]), state) for name in options}
    got: dict[str, list[float]] = {name: [] for name in saves}
    for _, (name, save) in itertools.product(range(given.rounds + 1), saves.items()):
        settle()
        dist.barrier()
        got[name].append(seconds_of(save) + seconds_of(dist.barrier))
    if rank:
        os._exit(0)
    what = f"stall, {megabytes(bytes_of(_tensors(*state.values())))} under DDP"
    return [(what, got["default"][1:], "`replicated=False`", got["apart"][1:])]


def readme_script(given: Input) -> list[Row]:
    """The whole process. `torch.save` overwrites one file at every tenth step."""
    if not given.is_large:
        return []
    script = re.findall(r"```python\n(.*?)```", README.read_text(), re.S)[0]
    setup, body = script.split("with tierkeep")[0], script.split("for step in loop:")[1]
    theirs = (
        f"{setup.replace('import tierkeep', '')}if True:\n    for step in range(1, 5001):{body}"
        "        if step % 10 == 0:\n"
        "            torch.save({name: one.state_dict() for name, one in state.items()}, 'file')\n"
    )
    numbers = itertools.count()

    def run(text: str) -> None:
        signal.alarm(TRIAL_SECONDS)  # The limit is for each script.
        (folder := given.folder / str(next(numbers))).mkdir()
        subprocess.run([sys.executable, "-c", text], cwd=folder, check=True, capture_output=True)

    got = in_turns({"ours": lambda: run(script), "theirs": lambda: run(theirs)}, given.rounds)
    return [("the README's script", got["ours"], "with `torch.save`", got["theirs"])]
