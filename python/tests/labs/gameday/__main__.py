"""Trains on four nodes while faults strike, then compares the bits with an undisturbed training."""

from __future__ import annotations

import argparse
import secrets
import shutil
import sys
import time
from pathlib import Path
from random import Random

from lab import LabUnavailableError

from gameday import report
from gameday.day import Day, cluster
from gameday.faults import FAULTS, Fault, schedule

BY_NAME = {fault.__name__: fault for fault in FAULTS}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("gameday", description=__doc__)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(1_000_000))
    parser.add_argument("--minutes", type=float, default=15, help="default: 15")
    parser.add_argument("--faults", nargs="+", choices=BY_NAME, default=list(BY_NAME))
    parser.add_argument("--into", type=Path, default=Path("build/gameday"), help="for the report")
    return parser.parse_args()


def strike(day: Day, fault: Fault, dice: Random, strikes: list[report.Strike]) -> None:
    day.listen(dice.uniform(1, 5))  # So the fault meets any phase of a save.
    strikes.append(this := report.Strike(fault.__name__.replace("_", " "), time.monotonic()))
    this.detail = fault(day, dice)
    this.ended = time.monotonic()
    print(f"step {day.step}: {this.name}: {this.detail}", file=sys.stderr, flush=True)
    day.wait_until_safe()
    this.safe = time.monotonic()


def play(day: Day, args: argparse.Namespace, strikes: list[report.Strike]) -> str:
    day.begin("ram")
    day.wait_until_safe()
    end = time.monotonic() + 60 * args.minutes
    for fault, dice in schedule(args.seed, [BY_NAME[name] for name in args.faults]):
        if time.monotonic() > end:
            break
        strike(day, fault, dice, strikes)
    return day.check_bits()


def keep_logs(day: Day, folder: Path) -> None:
    for node in day.nodes:
        shutil.copy(node.log, folder / f"agent-{node.name}.log")
    zero = day.resumes[0].at if day.resumes else 0
    lines = (
        f"{m['at'] - zero:.1f} rank {m['rank']} {m['level']} {m['text']}" for m in day.messages
    )
    (folder / "trainers.log").write_text("".join(f"{line}\n" for line in lines))


def main() -> int:
    args = arguments()
    folder = args.into / f"seed-{args.seed}"
    folder.mkdir(parents=True, exist_ok=True)
    print(f"seed {args.seed}, {args.minutes:g} minutes", file=sys.stderr)
    strikes: list[report.Strike] = []
    with cluster(replicated=args.seed % 2 == 0) as day:
        try:
            digest = play(day, args, strikes)
            verdict = (
                "PASSED: at each resume and at the end, all ranks had the bits of an undisturbed "
                f"training (SHA-256 of rank 0: {digest[:16]}...). {report.compare(day, folder)}"
            )
        except AssertionError as error:
            verdict = f"FAILED: {str(error).splitlines()[0]}"
        finally:
            keep_logs(day, folder)
        print(report.write(day, strikes, f"Gameday, seed {args.seed}", verdict, folder))
    print(f"The report, its picture and the logs are in {folder}", file=sys.stderr)
    return int(verdict.startswith("FAILED"))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except LabUnavailableError as e:
        sys.exit(f"error: no lab here: {e}")
