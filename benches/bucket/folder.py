"""`tierkeep run` beside `rclone copy` and `cp -r`, and its cost while idle. Prints JSON.

    python benches/bucket/folder.py --mib 1024

The bucket is SeaweedFS on this machine. The trainer's folder is in /dev/shm. An upload is timed
from the marker to the commit in the bucket. A restore is timed from the start of tierkeep to that
of the command. Needs rclone.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import json
import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "nodes"))

import boto3
from between import cpu_seconds, machine

# isort: split
import servers
from folder_jobs import DONE, Wrapper

RCLONE = shutil.which("rclone") or f"{sys.prefix}/stores/bin/rclone"


def timed(*command: object) -> tuple[float, float]:
    """Seconds and CPU seconds."""
    begun, cpu = time.perf_counter(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.run([*map(str, command)], check=True)
    return time.perf_counter() - begun, sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - cpu


def measure(args: argparse.Namespace, ram: Path, keys: dict[str, str]) -> dict[str, list[float]]:
    os.environ.update({name.upper(): value for name, value in keys.items()})
    os.environ.update(TIERKEEP_RAM_DIR=str(ram / "tier"), TIERKEEP_AGENT="off")
    os.environ.pop("AWS_CA_BUNDLE", None)  # rclone fails with it, and the server has no TLS.
    client = boto3.client("s3", endpoint_url=keys["aws_endpoint"])
    remote = f":s3,provider=SeaweedFS,env_auth,endpoint='{keys['aws_endpoint']}':{servers.BUCKET}"
    out, run, found = ram / "out", f"s3://{servers.BUCKET}/gpt", collections.defaultdict(list)

    def commits() -> set[str]:
        listed = client.list_objects_v2(Bucket=servers.BUCKET, Prefix="gpt/0")
        return {it["Key"] for it in listed.get("Contents", ()) if "CHECKPOINT" in it["Key"]}

    job = Wrapper(run, out, *DONE)
    job.started()
    for number in range(1, args.rounds + 1):
        (step := out / f"step-{number}").mkdir()
        for part in range(4):
            (step / f"part-{part}").write_bytes(os.urandom(2**18) * args.mib)
        job.expect("is not saved yet")
        old, cpu, begun = commits(), cpu_seconds(job.process.pid), time.perf_counter()
        (step / "DONE").touch()
        while commits() <= old:
            time.sleep(0.1)
        found["upload_s"].append(time.perf_counter() - begun)
        found["upload_cpu_s"].append(cpu_seconds(job.process.pid) - cpu)
        seconds, cpu = timed(RCLONE, "copy", "-q", step, f"{remote}/rclone/{number}")
        found["rclone_s"].append(seconds)
        found["rclone_cpu_s"].append(cpu)
        shutil.rmtree(out / f"step-{number - 1}", ignore_errors=True)
    cpu = cpu_seconds(job.process.pid)
    time.sleep(args.idle_s)
    found["idle_percent"].append(100 * (cpu_seconds(job.process.pid) - cpu) / args.idle_s)
    job.kill()
    for _ in range(args.rounds):
        shutil.rmtree(out)
        begun = time.perf_counter()
        job = Wrapper(run, out, *DONE)
        assert job.started() == step.name and "from the ram tier" in job.log
        found["restore_s"].append(time.perf_counter() - begun)
        job.kill()
        timed("cp", "-r", step, ram / "copy")
        shutil.rmtree(step)  # Both write to memory that was just freed.
        found["cp_s"].append(timed("cp", "-r", ram / "copy", step)[0])
        shutil.rmtree(ram / "copy")
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1024, help="the size of a step")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--idle-s", type=float, default=30)
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as ram,
        tempfile.TemporaryDirectory() as disk,
        servers.s3(Path(disk)) as keys,
        contextlib.redirect_stdout(sys.stderr),
    ):
        found = measure(args, Path(ram), keys)
    medians = {name: round(statistics.median(values), 3) for name, values in found.items()}
    print(json.dumps({"machine": machine(), **vars(args), **medians}))


if __name__ == "__main__":
    main()
