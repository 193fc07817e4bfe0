"""Unmodified fine-tuning tools under `tierkeep run`, on a model from the Hub: `make test-tools`."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import psutil
import pytest
from huggingface_hub import snapshot_download
from repository import ROOT

pytestmark = pytest.mark.long

TOOLS = ROOT / "build/tools"
STEPS = 12

COMMON = {
    "output_dir": "out", "max_steps": STEPS, "per_device_train_batch_size": 1, "logging_steps": 1,
    "learning_rate": 0.001, "report_to": "none", "disable_tqdm": True, "bf16": False,
}  # fmt: skip
FACTORY = {
    "stage": "sft", "do_train": True, "dataset": "sums", "dataset_dir": ".", "template": "default",
    "disable_gradient_checkpointing": True,
}  # fmt: skip
LORA = {"lora_dropout": 0.1, "gradient_accumulation_steps": 2, "use_cpu": True}
ZERO_3 = {
    "train_micro_batch_size_per_gpu": "auto",
    "zero_optimization": {
        "stage": 3,
        "reduce_bucket_size": "auto",
        "stage3_gather_16bit_weights_on_model_save": True,
    },
}
JOBS = {
    "llamafactory-lora": FACTORY | LORA | {"finetuning_type": "lora", "lora_target": "c_attn"},
    "llamafactory-zero3": FACTORY | {"finetuning_type": "full", "deepspeed": "zero3.json"},
    "trl-lora": LORA | {"dataset_name": "data", "use_peft": True},
}
COMMANDS = {"llamafactory": "llamafactory-cli train job.yaml", "trl": "trl sft --config job.yaml"}

#: Without a GPU, Accelerate picks no backend for DeepSpeed. This is the job's own `sitecustomize`.
DEEPSPEED_ON_CPU = """
import os, sys
if "LOCAL_RANK" in os.environ and sys.argv[0].endswith("launcher.py"):
    import accelerate, deepspeed
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    backend = "gloo", accelerate.DistributedType.MULTI_CPU
    accelerate.PartialState._prepare_backend = lambda *args, **kwargs: backend
    deepspeed.init_distributed("gloo")
"""


def write_job(folder: Path, name: str) -> dict[str, str]:
    """Writes the configuration and the data, and returns the job's environment."""
    files = ["config.json", "tokenizer*.json", "vocab.json", "merges.txt", "model.safetensors"]
    model = snapshot_download("distilbert/distilgpt2", allow_patterns=files)
    columns = {"prompt": "prompt", "response": "completion"}
    (folder / "data").mkdir()
    for file, content in {
        "job.yaml": COMMON | JOBS[name] | {"model_name_or_path": model},
        "data/train.json": [{"prompt": f"{n} + 7 =", "completion": f" {n + 7}"} for n in range(18)],
        "dataset_info.json": {"sums": {"file_name": "data/train.json", "columns": columns}},
        "zero3.json": ZERO_3,
    }.items():
        (folder / file).write_text(json.dumps(content))
    variables = os.environ | {
        "PATH": f"{TOOLS / name.partition('-')[0]}/bin:{os.environ['PATH']}",
        "HF_HOME": str(folder / "cache"), "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1",
        "GRADIO_ANALYTICS_ENABLED": "False", "PYTHONUNBUFFERED": "1", "GLOO_SOCKET_IFNAME": "lo",
        "CUDA_VISIBLE_DEVICES": "",
    }  # fmt: skip
    if "deepspeed" in JOBS[name]:
        (folder / "sitecustomize.py").write_text(DEEPSPEED_ON_CPU)
        variables |= {"PYTHONPATH": str(folder), "FORCE_TORCHRUN": "1", "NPROC_PER_NODE": "2"}
        variables["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"] = "600"  # Steps on CPUs are slow.
    return variables


def start(command: str, folder: Path, env: dict[str, str], stop: int = 0, after: int = 0) -> int:
    """Sends the signal `stop` after some steps. Returns the step that the job has resumed from."""
    log, file = "", folder / f"signal-{stop}.log"
    with psutil.Popen(
        command.split(), cwd=folder, env=env, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    ) as process:  # fmt: skip
        for line in process.stdout:
            file.write_text(log := log + line)
            if "{'loss':" in line and log.count("{'loss':") == after:
                others = process.children(recursive=True) if stop == signal.SIGKILL else []
                for one in (process, *others):
                    with contextlib.suppress(psutil.NoSuchProcess):
                        one.send_signal(stop)
    assert process.wait() == {0: 0, signal.SIGTERM: 143, signal.SIGKILL: -9}[stop], log[-6000:]
    resumed = re.search(r"attached to \w+: resuming from step (\d+)", log)
    return int(resumed[1]) if resumed else 0


def weights(folder: Path) -> list[str]:
    files = sorted(folder.glob("out/*.safetensors"))
    return [hashlib.sha256(file.read_bytes()).hexdigest()[:12] for file in files]


@pytest.mark.parametrize("name", JOBS)
def test_interrupted_tool_ends_with_undisturbed_weights(
    name: str, tmp_path: Path, ram: Path
) -> None:
    env, command = write_job(tmp_path, name), COMMANDS[name.partition("-")[0]]
    start(command, tmp_path, env)
    (expected,) = weights(tmp_path)
    shutil.rmtree(tmp_path / "out")

    (tmp_path / "bucket").mkdir()
    command = f"tierkeep run file://{tmp_path}/bucket/sft -- {command}"
    start(command, tmp_path, env, signal.SIGTERM, after=1)
    assert not weights(tmp_path), "a half-trained model looks like the final one"
    for folder in (tmp_path / "out", tmp_path / "cache", *ram.glob("*/")):
        shutil.rmtree(folder)
    # "auto" would not save within seconds.
    after_wipe = start(command, tmp_path, env | {"TIERKEEP_EVERY": "2"}, signal.SIGKILL, after=3)
    after_kill = start(command, tmp_path, env)
    (found,) = weights(tmp_path)
    print(
        f"\n{name}: resumed from step {after_wipe} after SIGTERM and a wipe, from {after_kill} of "
        f"{STEPS} after SIGKILL; weights {found}, undisturbed {expected}"
    )
    assert 0 < after_wipe < after_kill < STEPS and found == expected
    shutil.rmtree(tmp_path / "bucket")
    shutil.rmtree(tmp_path / "out")
