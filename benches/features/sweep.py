"""`tierkeep ls` of a sweep in a distant bucket. Prints JSON.

    python benches/features/sweep.py --runs 200 --latency 20

The command should take at most 2 s from start to exit. The bucket is SeaweedFS on this machine,
behind a proxy that delays each answer. Every run has `keep_best`, and keeps three steps.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np

import tierkeep

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "bucket"))

from object import BIN, LatencyProxy, servers

SWEEP = f"s3://{servers.BUCKET}/sweep"


def train(number: int, options: dict[str, str]) -> None:
    run = f"{SWEEP}/lr-{number // 10}/seed-{number % 10}"
    state = {"w": np.zeros(256)}
    with tierkeep.Checkpointer(
        run, storage_options=options, keep_last=2, keep_best=1, metric="loss", mode="min"
    ) as ckpt:
        ckpt.restore(state)
        for step in (1, 2, 3):
            ckpt.save(step, state, metrics={"loss": step}).wait("object")


def measure(args: argparse.Namespace, options: dict[str, str]) -> dict[str, object]:
    port = int(options["aws_endpoint"].rsplit(":", 1)[1])
    proxy = LatencyProxy(port, args.latency / 1000, 1e9)
    far = {**options, "aws_endpoint": f"http://127.0.0.1:{proxy.port}"}
    flags = [f"--option={name}={value}" for name, value in far.items()]
    seconds = []
    cpu_before = sum(os.times()[2:4])
    for _ in range(args.rounds):
        proxy.requests.clear()
        begun = time.perf_counter()
        output = subprocess.check_output([BIN / "tierkeep", "ls", SWEEP, "--json", *flags])
        seconds.append(round(time.perf_counter() - begun, 2))
        rows = [(it["step"], it["best"]["step"]) for it in json.loads(output)["runs"]]
        assert rows == [(3, 1)] * args.runs
    return {
        "median_s": statistics.median(seconds),
        "rounds_s": seconds,
        "cpu_s": round((sum(os.times()[2:4]) - cpu_before) / args.rounds, 2),
        "requests_per_run": round(len(proxy.requests) / args.runs, 1),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=200)
    parser.add_argument("--latency", type=float, default=20, help="ms")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as ram,
        tempfile.TemporaryDirectory() as work,
        servers.s3(Path(work, "s3")) as options,
    ):
        os.environ.update(TIERKEEP_RAM_DIR=f"{ram}/jobs", TIERKEEP_AGENT="off")
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(train, range(args.runs), [dict(options)] * args.runs))
        # As on a machine on which none of the jobs has run.
        os.environ["TIERKEEP_RAM_DIR"] = f"{ram}/reader"
        print(json.dumps({"runs": args.runs, "latency_ms": args.latency, **measure(args, options)}))


if __name__ == "__main__":
    main()
