"""Measures what each kind of failure costs under the real torchrun. README.md has the method."""

from __future__ import annotations

import argparse
import contextlib
import random
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from cluster import mount_storage

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "python/tests/support"), str(ROOT / "python/tests/labs")]

from failing_job import FailingJob  # noqa: E402
from lab import Lab, Node  # noqa: E402

#: torchrun restarts the ranks after the first three. After the others, the scheduler does.
KINDS = ("kill", "exception", "abort", "lost node", "frozen node", "new pods")
#: New pods have no target, because they must read the slow folder.
RATIO_TARGET = 1.2
#: Llama 3 had 419 unexpected interruptions in 54 days on 16,384 GPUs (arXiv:2407.21783, 3.3.4).
LLAMA_3_BETWEEN_S = 54 * 86_400 / 419

#: For each kind: the seconds until the first step, and until the job is back where it was.
Times = dict[str, tuple[float, float]]


@contextlib.contextmanager
def slow_folder(mb_s: int) -> Iterator[Path]:
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as memory,
        tempfile.TemporaryDirectory() as root,
    ):
        Path(root, "server").symlink_to(memory)
        shared = mount_storage(Path(root), mb_s)
        try:
            yield shared
        finally:
            subprocess.run(["umount", "--lazy", shared], check=True)


def strike(job: FailingJob, kind: str, victim: int, spares: list[Node]) -> float:
    """Causes one failure, and restarts the job if torchrun does not. Returns the failure's time."""
    if kind in KINDS[:3]:
        return float(job.fail(victim, kind)["at"])
    failed_at = time.monotonic()
    nodes = job.nodes
    if kind == "new pods":
        job.replace_pods()
    else:
        job.lose(nodes[-1]) if kind == "lost node" else job.freeze(nodes[-1])
        job.end_processes(nodes[:-1])
        nodes = [*nodes[:-1], spares.pop(0)]
    job.launch(nodes, restarts=3)
    return failed_at


def measure(args: argparse.Namespace, seed: int, has_checkpoints: bool) -> Times:
    draw = random.Random(seed)
    times: Times = {}
    with slow_folder(args.storage_mb_s) as shared, Lab(4) as lab:
        lab.limit(args.link_mbit)
        run = shared / "gpt" if has_checkpoints else None
        job = FailingJob(lab.root / "job", run, rank_mb=args.rank_mb, step_s=args.step_s, every=1)
        job.launch(lab.nodes[:2], restarts=3)
        job.wait_for("trained")
        spares = lab.nodes[2:]
        for kind in KINDS:
            time.sleep(draw.uniform(4, 8))
            failed_at = strike(job, kind, draw.randrange(2), spares)
            reached = max(it["step"] for it in job.events("trained") if it["at"] <= failed_at)
            started_at = job.wait_for("started", after=failed_at)["at"]
            first = job.wait_for("trained", after=started_at)
            back = job.wait_for("trained", started_at, reached + 1) if has_checkpoints else first
            times[kind] = (first["at"] - failed_at, back["at"] - failed_at)
            print(f"seed {seed}, {run and 'tierkeep'}, {kind}: {times[kind]}", file=sys.stderr)
    return times


def table(ours: dict[str, list[tuple[float, float]]], bare: dict[str, list[float]]) -> str:
    lines = [
        "| Failure | Relaunch without checkpoints, s | To the first step, s | Ratio "
        "| Back where it was, s | Computed loss beyond the relaunch, at Llama 3's rate |",
        "|---|---|---|---|---|---|",
    ]
    for kind in KINDS:
        relaunch = median(bare[kind])
        first, back = map(median, zip(*ours[kind], strict=True))
        ratio = f"{first / relaunch:.2f}"
        if kind != "new pods" and first > RATIO_TARGET * relaunch:
            ratio = f"**{ratio}**"
        loss = 100 * max(back - relaunch, 0) / LLAMA_3_BETWEEN_S
        lines.append(
            f"| {kind} | {relaunch:.2f} | {first:.2f} | {ratio} | {back:.2f} | {loss:.3f} % |"
        )
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--rank-mb", type=int, default=32, help="the size of a rank's shard")
    parser.add_argument("--storage-mb-s", type=int, default=20, help="for all nodes together")
    parser.add_argument("--link-mbit", type=int, default=1000, help="of each node")
    parser.add_argument("--step-s", type=float, default=0.5, help="the length of a training step")
    args = parser.parse_args()
    ours = defaultdict(list)
    bare = defaultdict(list)
    for seed in args.seeds:
        for kind, (first, _) in measure(args, seed, has_checkpoints=False).items():
            bare[kind].append(first)
        for kind, times in measure(args, seed, has_checkpoints=True).items():
            ours[kind].append(times)
    print(table(ours, bare))


if __name__ == "__main__":
    main()
