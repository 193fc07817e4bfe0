"""Prints the results."""

from __future__ import annotations

from collections.abc import Iterable
from statistics import median

from limits import SLOWDOWN


def verdict(value: float, target: float) -> str:
    return f"target {target}" + (", MISSED" if value > target else "")


def print_ratio(
    name: str, seconds: Iterable[float], baseline: Iterable[float], target: float | None = None
) -> None:
    ours, base = 1000 * median(seconds), 1000 * median(baseline)
    goal = f"  {verdict(ours / base, target)}" if target else ""
    print(f"  {name:<32}{ours:9.1f} ms /{base:8.1f} ms ={ours / base:7.2f}{goal}")


def print_slowness(steps: list[int], rounds: list[list[float]], interval_s: float) -> None:
    """Shows that the tier was slow, from the number of `steps` that it took in each round."""
    intervals = [len(saves) + sum(saves) / interval_s for saves in rounds]
    is_slow = all(n <= 1.25 * total / SLOWDOWN for n, total in zip(steps, intervals, strict=True))
    note = "it was slow" if is_slow else "INVALID, it was not slow"
    if not all(steps):
        note = "INVALID, it finished no step"
    print(f"  the slow tier took {steps} of {len(rounds[0])} steps: {note}")


def print_saves(name: str, rounds: list[list[float]]) -> None:
    for saves in rounds:
        print(f"  {name}, ms:", *(f"{1000 * seconds:.1f}" for seconds in saves))
