"""A fork server for Megatron-LM, in the environment that `make test-pretraining` installs."""

import functools

import processes
from repository import LABS, ROOT


@functools.cache
def megatron_server() -> processes.OwnServer:
    interpreter = ROOT / "build/tools/megatron/bin/python"
    assert interpreter.exists(), "Megatron-LM is not installed: run `make test-pretraining`"
    return processes.OwnServer(
        interpreter, "megatron_job", PYTHONPATH=f"{LABS}/tools:{processes.HERE}",
        OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo", PYTHONWARNINGS="ignore",
        PYTHONDONTWRITEBYTECODE="",
    )  # fmt: skip
