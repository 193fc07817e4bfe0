"""Trains and saves on four nodes for an hour, and checks that nothing grows: `make soak`."""

from __future__ import annotations

import argparse
import os
import re
import shutil
import statistics
import sys
import time
from collections import defaultdict
from pathlib import Path

from matplotlib.figure import Figure

from gameday.day import Day, cluster

MIB = 1 << 20
SAMPLES = 360

#: What is measured, and by how much its median may rise from the second quarter of the soak to the
#: last. The first quarter does not count, because pools and caches fill in it.
ALLOWED = {
    "agent: memory, MiB": 2,
    "agent: descriptors": 2,
    "agent: threads": 2,
    "trainer: memory, MiB": 8,
    "trainer: descriptors": 2,
    "trainer: threads": 2,
    "tmpfs, MiB": 1,
    "files in tmpfs": 8,
    "files on disk": 16,
}

#: For each measure and node, the samples in order.
Series = dict[str, dict[str, list[float]]]


def _of_process(who: str, pid: int) -> dict[str, float]:
    status = dict(re.findall(r"^(\w+):\s+(\d+)", Path(f"/proc/{pid}/status").read_text(), re.M))
    return {
        f"{who}: memory, MiB": int(status["RssAnon"]) / 1024,
        f"{who}: descriptors": len(os.listdir(f"/proc/{pid}/fd")),
        f"{who}: threads": int(status["Threads"]),
    }


def sample(day: Day, series: Series) -> None:
    for rank, node in enumerate(day.nodes):
        ram, disk = (os.statvfs(day.inside(node, name)) for name in ("ram", "disk"))
        found = {
            **_of_process("agent", node.processes[-1].pid),
            **_of_process("trainer", day.pids[rank]),
            "tmpfs, MiB": shutil.disk_usage(day.inside(node, "ram")).used / MIB,
            "files in tmpfs": ram.f_files - ram.f_ffree,
            "files on disk": disk.f_files - disk.f_ffree,
        }
        for measure, value in found.items():
            series[measure][node.name].append(value)


def growth(samples: list[float]) -> float:
    quarter = len(samples) // 4
    return statistics.median(samples[-quarter:]) - statistics.median(samples[quarter : 2 * quarter])


def draw(series: Series, minutes: float, title: str) -> Figure:
    figure = Figure(figsize=(12, 8), layout="constrained")
    figure.suptitle(title)
    for axes, measure in zip(figure.subplots(3, 3, sharex=True).flat, ALLOWED, strict=True):
        for node, samples in series[measure].items():
            times = [index * minutes / len(samples) for index in range(len(samples))]
            axes.plot(times, samples, label=node, linewidth=0.8)
        axes.set(title=measure, ylim=(0, 1.1 * axes.get_ylim()[1]))
    figure.axes[0].legend(ncols=4, loc="lower right")
    figure.supxlabel("minutes")
    return figure


def main() -> int:
    parser = argparse.ArgumentParser("soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60, help="default: 60")
    parser.add_argument("--into", type=Path, default=Path("build/soak.png"), help="the picture")
    args = parser.parse_args()
    series: Series = defaultdict(lambda: defaultdict(list))
    with cluster(replicated=True, slots=2) as day:  # A late further slot would look like a leak.
        day.begin("ram")
        begun = time.monotonic()
        for index in range(1, SAMPLES + 1):
            day.listen(begun + 60 * args.minutes * index / SAMPLES - time.monotonic())
            assert not day.failed, day.failed
            sample(day, series)
        day.wait_until_safe()
    title = f"{args.minutes:g} minutes, {day.step} steps, {len(day.messages)} warnings or errors"
    args.into.parent.mkdir(parents=True, exist_ok=True)
    draw(series, args.minutes, title).savefig(args.into, dpi=110)
    print(title)
    has_grown = False
    for measure, allowed in ALLOWED.items():
        most = max(map(growth, series[measure].values()))
        has_grown |= most > allowed
        print(f"{measure:22} {most:+7.1f}  {'GROWS' if most > allowed else 'flat'}")
    print(f"The picture is {args.into}", file=sys.stderr)
    return int(has_grown)


if __name__ == "__main__":
    sys.exit(main())
