"""A run with an installed agent, and one in a bucket of SeaweedFS on the same cores."""

from __future__ import annotations

import itertools
import os
import signal
import sys
from pathlib import Path
from typing import Any

import torch
from direct import RAM_ONLY, saver
from harness import THREADS, in_turns
from safetensors.torch import load_file, save_file
from workloads import State, bytes_of, copy_into

import tierkeep
from wide_cases.base import Input, Row, megabytes

sys.path.append(str(Path(__file__).resolve().parents[3] / "python/tests/support"))

import servers
from agents import Agent


def _state(given: Input) -> State:
    torch.set_num_threads(THREADS)
    elements = given.count(10_000, 2_000_000)
    return {f"w{n}": torch.randn(round(elements * given.dice.uniform(0.5, 1.5))) for n in range(32)}


def agent(given: Input) -> list[Row]:
    state = _state(given)
    other = {name: tensor.clone() for name, tensor in state.items()}
    (ram := Path(os.environ["TIERKEEP_RAM_DIR"])).mkdir()
    process = Agent(ram)
    try:
        ckpt = given.open(agent=str(process.socket))
        works = {"save": saver(ckpt, state), "copy": lambda: copy_into(other, state)}
        got = in_turns(works, given.rounds)
        ckpt.save(RAM_ONLY["disk_every"], state).wait("disk")
        got |= in_turns({"restore": lambda: ckpt.restore(state)}, given.rounds)
    finally:
        process.stop(signal.SIGKILL)
    what = f"with an agent, {megabytes(bytes_of(state))}"
    return [
        (f"stall {what}", got["save"], "a copy", got["copy"]),
        (f"restore {what}", got["restore"], "a copy", got["copy"]),
    ]


def bucket(given: Input) -> list[Row]:
    """The baseline moves one safetensors file with boto3."""
    import boto3

    state, file, numbers = _state(given), given.folder / "file", itertools.count()
    with servers.s3(given.folder / "server") as options:
        client: Any = boto3.client(
            "s3",
            options["aws_region"],
            endpoint_url=options["aws_endpoint"],
            aws_access_key_id=servers.KEY,
            aws_secret_access_key=servers.SECRET,
        )
        url = f"s3://{servers.BUCKET}/run-"

        def save() -> None:
            with tierkeep.Checkpointer(f"{url}{next(numbers)}", storage_options=options) as ckpt:
                ckpt.save(1, state)

        def upload() -> None:
            save_file(state, file)
            client.upload_file(str(file), servers.BUCKET, "file")

        def download() -> object:
            client.download_file(servers.BUCKET, "file", str(file))
            return [one.clone() for one in load_file(file).values()]

        def load() -> object:
            return tierkeep.load(f"{url}0", storage_options=options)

        got = in_turns({"save": save, "upload": upload}, given.rounds)
        got |= in_turns({"load": load, "download": download}, given.rounds)
    what = f"a bucket, {megabytes(bytes_of(state))}"
    return [
        (f"open, save and close, {what}", got["save"], "boto3", got["upload"]),
        (f"`tierkeep.load`, {what}", got["load"], "boto3", got["download"]),
    ]
