"""Time and extra memory of `init_from`, beside `from_pretrained` on the same safetensors folder.

python benches/features/init_from.py [--megabytes 1000] [--rounds 5] [--dir FOLDER]

Both read from the page cache, each time in a new process. Without a cast, `from_pretrained` only
maps the file, and the first training step pays for the copy. So the time is shown twice: until the
call returns, and until each weight has been updated once. `init_from` fills a model that exists,
whose construction is not timed. Extra memory is the peak of the process minus the model.
"""

from __future__ import annotations

import argparse
import atexit
import gc
import multiprocessing
import re
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, LlamaForCausalLM, logging
from transformers.initialization import no_init_weights

import tierkeep

CASES = {
    "same dtype": ("llama", torch.bfloat16),
    "cast to fp32": ("llama", torch.float32),
    "fused experts": ("mixtral", torch.bfloat16),
}


def built(config: Any, dtype: torch.dtype) -> Any:
    with no_init_weights():
        model = AutoModelForCausalLM.from_config(config, dtype=dtype)
    for param in model.parameters():
        param.data.fill_(1)
    return model


def write(folder: str, kind: str, megabytes: int) -> None:
    sizes = {"hidden_size": 1024, "intermediate_size": 6144 if kind == "llama" else 768}
    layers = max(1, round((megabytes - 33) / 46))
    config = AutoConfig.for_model(
        kind, vocab_size=8000, num_hidden_layers=layers, num_key_value_heads=32, **sizes
    )
    built(config, torch.bfloat16).save_pretrained(folder)


def resident(field: str) -> int:
    return 1024 * int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def measure(tool: str, folder: str, dtype: torch.dtype) -> tuple[float, ...]:
    model = built(AutoConfig.from_pretrained(folder), dtype) if tool == "init_from" else None
    with torch.device("meta"):  # Both tools start with the same imports.
        built(AutoConfig.from_pretrained(folder), dtype)
    code = resident("RssFile")
    before, start = resident("VmRSS"), time.perf_counter()
    if model is None:
        model = AutoModelForCausalLM.from_pretrained(folder, dtype=dtype)
        before += sum(param.nbytes for param in model.parameters())
    else:
        # Read-only, because a job also reserves the RAM for its checkpoints here.
        ckpt = tierkeep.Checkpointer(f"{folder}-run", init_from=folder, agent=False)
        ckpt.restore({"model": model}, read_only=True)
        before += resident("RssFile") - code  # The code of libraries: it maps no weights.
    returned = time.perf_counter() - start
    for param in model.parameters():
        param.data.add_(1)
    largest = max(param.nbytes for param in model.parameters())
    return returned, time.perf_counter() - start, resident("VmHWM") - before, largest


def in_child(work: Callable[..., Any], *arguments: Any) -> Any:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(work, *arguments).result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--dir")
    args = parser.parse_args()
    logging.disable_progress_bar()
    logging.get_logger("tierkeep").setLevel(logging.ERROR)
    _ = LlamaForCausalLM  # The children share its imports.
    gc.freeze()
    atexit.register(gc.unfreeze)
    for name, (kind, dtype) in CASES.items():
        with tempfile.TemporaryDirectory(dir=args.dir) as root:
            in_child(write, folder := f"{root}/model", kind, args.megabytes)
            for tool in ("from_pretrained", "init_from"):
                rows = [in_child(measure, tool, folder, dtype) for _ in range(args.rounds)]
                returned, updated, extra, largest = map(statistics.median, zip(*rows, strict=True))
                print(
                    f"{name:14} {tool:16} returns {returned:.2f} s, updated {updated:.2f} s, "
                    f"extra {extra / 2**20:.0f} MiB (largest tensor {largest / 2**20:.0f} MiB)",
                    flush=True,
                )


if __name__ == "__main__":
    main()
