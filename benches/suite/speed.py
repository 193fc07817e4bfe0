"""The lines of the table "Speed": which trials run, their baselines and their targets."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from statistics import median
from typing import Any

import direct
import workloads
from harness import THREADS, forked, scratch

#: A measurement, its result, a baseline, its result, their ratio, and the target.
Line = list[str]


def line(what: str, ours: list[float], base: str, theirs: list[float], target: float = 0) -> Line:
    ratio = round(median(ours) / median(theirs), 2)
    times = [f"{median(seconds) * 1e3:,.0f} ms" for seconds in (ours, theirs)]
    goal = verdict(str(target), ratio <= target) if target else ""
    return [what, times[0], base, times[1], f"{ratio:.2f}", goal]


def verdict(target: str, is_met: bool) -> str:
    return target if is_met else f"{target}, **missed**"


def apart(trial: Callable[..., Any], *args: Any) -> Any:
    with scratch() as folder:
        return forked(trial, folder, *args)


def controls(size: str, rounds: int) -> Iterator[Line]:
    got = apart(direct.controls, size, 2 * rounds)
    same = line("control: a stall", got["save"], "the same code", got["again"])
    yield [*same[:-1], verdict("0.9 to 1.1", 0.9 <= float(same[-2]) <= 1.1)]
    yield line("control: `memcpy`", got["memcpy"], "a copy", got["copy"])


def kernels(size: str, rounds: int) -> Iterator[Line]:
    known = ("vpclmulqdq", "pclmulqdq", "pclmulqdq-cached", "pmull", "portable")
    names = [n for n in known if forked(direct.use_kernel, n)]
    cases = [(f"`{name}`", name, THREADS) for name in names] or [("default kernel", None, THREADS)]
    for label, name, threads in [*cases, ("default kernel, one thread", None, 1)]:
        got = apart(direct.copies, size, 2 * rounds, name, threads)
        yield line(f"stall, {label}", got["save"], "a copy", got["copy out"], 1.1)
        yield line(f"restore from RAM, {label}", got["restore"], "a copy", got["copy in"], 1.15)


def after_save(size: str, rounds: int) -> Iterator[Line]:
    got = apart(direct.after_save, size, rounds)
    yield line("restore right after a save", got["busy"], "a quiet restore", got["quiet"], 1.2)


def small_tensors(size: str, rounds: int) -> Iterator[Line]:
    got = apart(direct.small_tensors, rounds)
    yield line("restore of 20,000 tensors", got["restore"], "safetensors", got["safetensors"], 0.4)


def lora(size: str, rounds: int) -> Iterator[Line]:
    got = apart(direct.lora, size, 2 * rounds)
    yield line("stall of LoRA on a frozen base", got["base"], "no base", got["adapter"], 1.5)
    yield line("the same", got["base"], "reading the base once", got["read"])


def memory(size: str, rounds: int) -> Iterator[Line]:
    mib = apart(direct.memory, size)
    yield ["memory beside the slots", f"{mib:.0f} MiB", "", "", "", verdict("50 MiB", mib < 50)]


def trainers(size: str, rounds: int) -> Iterator[Line]:
    from trainers import TRAINERS, first_copy, saves, start

    source = workloads.in_float32(size)
    for name in TRAINERS:
        restores, copies, starts = [], [], []
        with scratch() as folder:
            got = forked(saves, name, folder / "run", source, rounds)
            for _ in range(rounds):
                restores.append(forked(start, name, folder / "run", source))
                copies.append(forked(first_copy, source))
                if name in ("Lightning", "the Trainer"):
                    starts.append(forked(start, name, folder / "run", {}, False))
        yield line(f"stall through {name}", got["save"], "a copy", got["copy"])
        yield line(f"resume through {name}", restores, "a copy", got["copy"], 1.5)
        yield line("the same", restores, "a copy into a new optimizer", copies)
        if starts:
            yield line("of that, its start without tierkeep", starts, "a copy", got["copy"])


def libraries(size: str, rounds: int) -> Iterator[Line]:
    from libraries import LIBRARIES, saves

    source = workloads.in_float32(size)
    for name in LIBRARIES:
        got = apart(saves, name, source, rounds)
        yield line(name, got["save"], "a copy", got["copy"])


def deepspeed(size: str, rounds: int) -> Iterator[Line]:
    from trainer_deepspeed import saves

    for stage in (2, 3):
        got = apart(saves, stage, 1 if size == "tiny" else 4, rounds)
        what = f"stall with DeepSpeed ZeRO {stage}, two ranks, {got['millions']} M weights"
        yield line(what, got["ours"], "the Trainer's own save", got["theirs"])


#: Parts that import more libraries come later, so that these do not slow the earlier ones.
PARTS = [controls, kernels, after_save, small_tensors, lora, memory, trainers, libraries, deepspeed]
