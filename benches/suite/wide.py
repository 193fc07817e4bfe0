"""Times each feature beside its baseline, on a small and a large input whose shapes a seed chooses.

It prints the rows with the worst ratio first. benches/README.md has the method.
"""

from __future__ import annotations

import argparse
import logging
import os
import random
import re
import sys
import tempfile
from statistics import median

from harness import THREADS, TrialError, forked, scratch


def main() -> None:
    os.environ.setdefault("TIERKEEP_BENCH_DIR", tempfile.gettempdir())
    os.environ.update(TIERKEEP_THREADS=str(THREADS), OMP_NUM_THREADS=str(THREADS))
    os.environ.update(TIERKEEP_AGENT="off", JAX_PLATFORMS="cpu", GLOO_SOCKET_IFNAME="lo")
    import torch  # These read the environment.
    from wide_cases import CASES
    from wide_cases.base import Input

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: new")
    parser.add_argument("--only", default="", help="a regular expression for the names of cases")
    parser.add_argument("--sizes", nargs="+", choices=["small", "large"])
    parser.add_argument("--rounds", type=int, default=5, help="default: 5")
    args = parser.parse_args()
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    rows, failures = [], 0
    for name, case in CASES.items():
        for size in (args.sizes or ["small", "large"]) if re.search(args.only, name) else ():
            dice = random.Random(f"{args.seed} {name} {size}")
            with scratch() as folder:
                try:
                    rows += forked(case, Input(folder, dice, size == "large", args.rounds))
                except TrialError as error:
                    print(f"error: {name}, {size}: {error}", file=sys.stderr)
                    failures += 1
    print(f"Seed {args.seed}, medians of {args.rounds} rounds, {THREADS} threads.\n")
    print("| Measurement | ms | Baseline | ms | Ratio |\n|---|---|---|---|---|")
    medians = [(what, median(ours), base, median(theirs)) for what, ours, base, theirs in rows]
    for what, ours, base, theirs in sorted(medians, key=lambda row: -row[1] / row[3]):
        print(f"| {what} | {1e3 * ours:.1f} | {base} | {1e3 * theirs:.1f} | {ours / theirs:.2f} |")
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
