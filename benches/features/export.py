"""Time and peak memory of `tierkeep export`: python benches/features/export.py FOLDER --gb 10

The checkpoint is a Mixtral model, whose fused experts a model folder splits. FOLDER needs three
times its size. "base" is the peak of the same export of a tiny model: Python and its libraries.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

WIDTH, EXPERTS = 1024, 8
EXPORTS = [
    "out.safetensors",
    "out.pt",
    "out/",
    "out/ --dtype bf16",
    "out.pt --state",
    "out/ --state --format dcp",
    "out/ --state --format orbax",
]


def save(folder: Path, layers: int) -> None:
    """Saves the runs `tiny` and `large`."""
    import torch
    import transformers

    import tierkeep

    for name, width, count in ("tiny", 64, 1), ("large", WIDTH, layers):
        config = transformers.MixtralConfig(
            vocab_size=1024,
            hidden_size=width,
            intermediate_size=2 * width,
            num_hidden_layers=count,
            num_local_experts=EXPERTS,
        )
        with torch.device("meta"):
            model = transformers.MixtralForCausalLM(config)
        # Overlapping views of one buffer, so that this process needs little memory.
        values = torch.rand(4 * EXPERTS * width**2 + 100_000)
        rows = enumerate(model.state_dict().items())
        weights = {key: values[at : at + t.numel()].view(t.shape) for at, (key, t) in rows}
        model.load_state_dict(weights, assign=True)
        with tierkeep.Checkpointer(folder / name) as ckpt:
            ckpt.save(1, {"model": model}).wait("disk")


def measure(run: Path, arguments: str) -> tuple[float, float, int]:
    """Seconds, peak resident MiB, and bytes written."""
    command = [
        Path(sys.executable).with_name("tierkeep"),
        "export",
        run,
        "--to",
        *arguments.split(),
    ]
    with tempfile.TemporaryDirectory(dir=run.parent) as folder:
        begin = time.monotonic()
        process = subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL)
        _, status, usage = os.wait4(process.pid, 0)
        if status:
            sys.exit(f"export --to {arguments} failed")
        size = sum(file.stat().st_size for file in Path(folder).rglob("*"))
        return time.monotonic() - begin, usage.ru_maxrss / 1024, size


def main() -> None:
    """Prints one row for each kind of export."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--gb", type=float, default=10)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=args.folder.absolute()) as name:
        folder = Path(name)
        os.environ.update(TIERKEEP_RAM_DIR=f"{folder}/ram", TIERKEEP_AGENT="off")
        layers = max(1, round(args.gb * 1e9 / (4 * (6 * EXPERTS + 2.5) * WIDTH**2)))
        # In another process, because a child's peak memory starts at that of its parent.
        saver = multiprocessing.Process(target=save, args=(folder, layers))
        saver.start()
        saver.join()
        shutil.rmtree(folder / "ram", ignore_errors=True)
        largest = 16 * EXPERTS * WIDTH**2 / 2**20
        print(f"largest tensor: {largest:.0f} MiB\n")
        print("| --to | GB written | s | peak MiB | base MiB |\n|---|---|---|---|---|")
        for arguments in EXPORTS:
            _, base, _ = measure(folder / "tiny", arguments)
            seconds, peak, size = measure(folder / "large", arguments)
            print(f"| `{arguments}` | {size / 1e9:.1f} | {seconds:.1f} | {peak:.0f} | {base:.0f} |")


if __name__ == "__main__":
    main()
