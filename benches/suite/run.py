"""Measures the installed tierkeep, and writes benches/RESULTS.md.

With `--tiny` or `--only`, it only prints. TIERKEEP_BENCH_DIR chooses the disk.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from pathlib import Path

import report
from harness import THREADS, TrialError

ROOT = Path(__file__).resolve().parents[2]
OUTPUT = ROOT / "build" / "bench"


def main() -> None:
    begun = time.monotonic()
    OUTPUT.mkdir(parents=True, exist_ok=True)
    os.environ.setdefault("TIERKEEP_BENCH_DIR", str(OUTPUT))
    os.environ.update(TIERKEEP_THREADS=str(THREADS), OMP_NUM_THREADS=str(THREADS))
    os.environ.update(TIERKEEP_AGENT="off", JAX_PLATFORMS="cpu", GLOO_SOCKET_IFNAME="lo")
    os.environ.update(DS_ACCELERATOR="cpu")
    # These read the environment. Also, a process that a tool spawns imports this file again.
    import speed
    import tool_trials
    import torch
    from workloads import GPTS

    parts = {part.__name__: part for part in speed.PARTS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=["speed", *parts, "tools"])
    parser.add_argument("--tiny", action="store_true", help="try the benchmarks on a small state")
    parser.add_argument("--rounds", type=int, default=5, help="of the first table; default: 5")
    parser.add_argument(
        "--minutes", type=float, default=11, help="the tools take turns until then; default: 11"
    )
    parser.add_argument("--tools-size", choices=GPTS, default="0.25 GB", help="default: 0.25 GB")
    parser.add_argument("--build", default="as installed", help="what the page calls the build")
    args = parser.parse_args()
    only = args.only or ["speed", "tools"]
    run = report.Run(args.build, *(("tiny", "tiny") if args.tiny else ("1 GB", args.tools_size)))
    run.rounds, minutes = (1, 0) if args.tiny else (args.rounds, args.minutes)

    torch.set_num_threads(1)
    print(f"The libraries' output and all errors go to {OUTPUT}/log.txt", flush=True)
    with os.fdopen(os.dup(1), "w", buffering=1) as screen, open(OUTPUT / "log.txt", "w") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)

        def show(*words: str) -> None:
            print(f"{time.monotonic() - begun:4.0f} s", *words, sep=" | ", file=screen)
            (OUTPUT / "run.json").write_text(json.dumps(vars(run)))

        for name in (name for name in parts if name in only or "speed" in only):
            try:
                for line in parts[name](run.size, run.rounds):
                    run.lines.append(line)
                    show(*line)
            except TrialError as error:
                run.errors.append(f"{name}: {error}")
                show(run.errors[-1])
        if "tools" in only:
            for trial in tool_trials.measure(run.tools_size, begun + 60 * minutes):
                run.trials.append(trial)
                show(trial["tool"], trial.get("error", ""))
        page = report.page(run)
        print(f"\n{page}", file=screen)
        if not (args.tiny or args.only):
            (ROOT / "benches" / "RESULTS.md").write_text(page)
    sys.exit(bool(run.errors))


if __name__ == "__main__":
    main()
