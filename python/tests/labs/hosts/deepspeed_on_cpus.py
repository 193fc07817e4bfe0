"""Lets DeepSpeed's own tests run on CPUs, without a compiler."""

import multiprocessing
import os

os.environ.update(DS_ACCELERATOR="cpu", LOCAL_SIZE="4", DS_UNITTEST_TIMEOUT="180")
os.environ.update(TORCHDYNAMO_DISABLE="1")

#: The ranks are forked from a process that has imported these modules.
PRELOADED = [__name__]
multiprocessing.set_forkserver_preload(PRELOADED)

import deepspeed  # noqa: E402
import torch._dynamo  # noqa: E402, F401

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
configure = deepspeed.DeepSpeedEngine._configure_basic_optimizer


def with_torchs_adam(engine, parameters):
    if engine.optimizer_name() in ("adam", "adamw"):
        engine._config.optimizer_params = {**(engine.optimizer_params() or {}), "torch_adam": True}
    return configure(engine, parameters)


deepspeed.DeepSpeedEngine._configure_basic_optimizer = with_torchs_adam
deepspeed.DeepSpeedEngine.sparse_tensor_module_names = set()  # The tests of 0.19 compare it.

gather = deepspeed.comm.all_gather_into_tensor


def gather_at_once(*arguments, **options):
    """ZeRO 3 of 0.19 starts one gather for each parameter, and waits only for the last. That is
    enough with NCCL. With gloo, it then trains on memory that was never written.
    """
    work = gather(*arguments, **options)
    if work is not None:
        work.wait()
    return work


if deepspeed.__version__.startswith("0.19."):
    deepspeed.comm.all_gather_into_tensor = gather_at_once
