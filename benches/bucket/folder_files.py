"""The files beside the steps: `tierkeep run --folder` against `rclone copy`. Prints JSON.

    python benches/bucket/folder_files.py --mib 1024 --files 10000

A best model is uploaded, and small files come back into an empty folder. Each should take at most
1.2 times rclone's time with its defaults. Both commands are timed from start to exit. The bucket
is SeaweedFS on this machine, behind a proxy that delays answers and limits each connection.
"""

from __future__ import annotations

import argparse
import collections
import json
import os
import shutil
import statistics
import tempfile
from pathlib import Path

from folder import RCLONE, machine, servers, timed
from object import BIN, LatencyProxy


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def measure(args: argparse.Namespace, work: Path, near: str) -> dict[str, list[float]]:
    proxy = LatencyProxy(int(near.rsplit(":", 1)[1]), args.latency / 1000, args.far_mb * 1e6)
    far = f"http://127.0.0.1:{proxy.port}"
    out = work / "out"
    found = collections.defaultdict(list)

    def tierkeep(endpoint: str, run: str, *command: object) -> list[object]:
        start = ["env", f"AWS_ENDPOINT={endpoint}", BIN / "tierkeep", "run"]
        return [*start, f"s3://{servers.BUCKET}/{run}", "--folder", out, "--", *command]

    def remote(endpoint: str, name: str) -> str:
        place = f"{servers.BUCKET}/rclone/{name}"
        return f":s3,provider=SeaweedFS,env_auth,endpoint='{endpoint}':{place}"

    def record(name: str, *command: object) -> None:
        shutil.rmtree(out, ignore_errors=True)
        shutil.rmtree(os.environ["TIERKEEP_RAM_DIR"], ignore_errors=True)
        proxy.requests.clear()
        found[f"{name}_s"].append(timed(*command)[0])
        found[f"{name}_requests"].append(len(proxy.requests))

    samples = work / "samples"
    samples.mkdir()
    for number in range(args.files):
        (samples / f"{number}.png").write_bytes(os.urandom(4096))
    timed(*tierkeep(near, "samples", "cp", "-r", samples, out))
    timed(RCLONE, "copy", "-q", samples, remote(near, "samples"))

    model = work / "best.pt"
    with model.open("wb") as file:
        for _ in range(args.mib):
            file.write(os.urandom(2**20))
    write_model = ("sh", "-c", 'ln "$0" "$1" && touch "$0"', model, out)
    for number in range(args.rounds):
        record("start_and_exit", *tierkeep(far, f"empty-{number}", "true"))
        record("model", *tierkeep(far, f"model-{number}", *write_model))
        record("model_rclone", RCLONE, "copy", "-q", model, remote(far, f"model-{number}"))
        record("files", *tierkeep(far, "samples", "true"))
        assert contents(out / "samples") == contents(samples)
        record("files_rclone", RCLONE, "copy", "-q", remote(far, "samples"), out)
        assert contents(out) == contents(samples)
    timed(*tierkeep(near, "model-0", "cmp", model, out / "best.pt"))
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1024, help="the size of the model")
    parser.add_argument("--files", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--latency", type=float, default=30, help="ms")
    parser.add_argument("--far-mb", type=float, default=50, help="MB/s of one connection")
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as ram,
        tempfile.TemporaryDirectory() as work,
        servers.s3(Path(work, "s3")) as keys,
    ):
        os.environ.update({name.upper(): value for name, value in keys.items()})
        os.environ.update(TIERKEEP_RAM_DIR=f"{ram}/tier", TIERKEEP_AGENT="off")
        os.environ.pop("AWS_CA_BUNDLE", None)  # rclone fails with it, and the server has no TLS.
        found = measure(args, Path(work), keys["aws_endpoint"])
    medians = {name: round(statistics.median(values), 3) for name, values in found.items()}
    for name in ("model", "files"):
        medians[f"{name}_ratio"] = round(medians[f"{name}_s"] / medians[f"{name}_rclone_s"], 2)
    print(json.dumps({"machine": machine(), **vars(args), **medians}))


if __name__ == "__main__":
    main()
