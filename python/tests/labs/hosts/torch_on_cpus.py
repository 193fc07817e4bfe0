"""Lets torch's own tests of distributed checkpoints run on CPUs, with HOSTS_RANKS ranks."""

import functools
import multiprocessing
import os
import re
from pathlib import Path

import torch
import torch._dynamo  # Else each rank imports it, which takes seconds.
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP
from torch.testing._internal import common_distributed
from torch.testing._internal.distributed._tensor import common_dtensor

RANKS = int(os.environ["HOSTS_RANKS"])

#: The ranks are forked from a process that has imported these modules.
PRELOADED = [__name__]
multiprocessing.set_forkserver_preload(PRELOADED)

#: What a test file says of devices, and what that means here.
ON_CPUS = {
    r"\.cuda\((?:[^()]|\(\))*\)": '.to("cpu")',
    r'return f?"cpu:[^"]*"': 'return "gloo"',
    r'"cuda"': '"cpu"',
    r"device=(?:self\.rank|dist\.get_rank\(\))": 'device="cpu"',
    r"torch\.compile\((\w+)": r'torch.compile(\1, backend="eager"',
    r"torch\.cuda\.device_count\(\)": "torch_on_cpus.RANKS",
}
FIRST_LINE = "import torch_on_cpus\n"


def pytest_configure(config):
    for file in {Path(test.partition("::")[0]) for test in config.args}:
        if not (text := file.read_text()).startswith(FIRST_LINE):
            for pattern, here in ON_CPUS.items():
                text = re.sub(pattern, here, text)
            file.write_text(f"{FIRST_LINE}{text}\ntorch_on_cpus.set_ranks(globals())\n")


def set_ranks(names):
    for value in list(names.values()):
        is_own = isinstance(value, type) and value.__module__ == names["__name__"]
        if is_own and issubclass(value, common_distributed.MultiProcessTestCase):
            value.world_size = property(lambda self: RANKS)


def start_ranks(test):
    test._start_processes(multiprocessing.get_context("forkserver").Process)


common_distributed.MultiProcessTestCase._spawn_processes = start_ranks
for module in (common_distributed, common_dtensor):
    module.skip_if_lt_x_gpu = lambda count, **_: lambda test: test
common_dtensor.NUM_DEVICES = RANKS
vars(torch.accelerator).update(
    current_accelerator=lambda check_available=False: None,
    current_device_index=lambda: torch.device("cpu"),
    device_count=lambda: RANKS,
)
FSDP.__init__ = functools.partialmethod(FSDP.__init__, device_id=torch.device("cpu"))
