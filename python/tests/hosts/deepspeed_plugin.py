"""Attaches tierkeep to each engine of DeepSpeed's own tests that saves or loads a checkpoint."""

import functools
import os

import deepspeed_on_cpus
import pytest
import torch
from deepspeed import DeepSpeedEngine, zero

import tierkeep.deepspeed

deepspeed_on_cpus.PRELOADED.append(__name__)


def skip_if_trained_into_nan(engine):
    """ZeRO 3 of 0.19 does that now and then on CPUs, before tierkeep is attached. No NaN equals
    another, so the test would fail whatever is restored.
    """
    if engine.zero_optimization_stage() == 3 and engine.global_steps > 0:
        with zero.GatheredParameters(list(engine.module.parameters())):
            nans = sum(param.isnan().sum() for param in engine.module.parameters())
        torch.distributed.all_reduce(nans)  # All ranks skip, or none.
        if nans:
            pytest.skip("DeepSpeed has trained into NaN before the first save")


def attaching(method):
    @functools.wraps(method)
    def attached(engine, folder, *arguments, **options):
        run = f"{os.fspath(folder).rstrip('/')}/run"
        if getattr(engine.checkpoint_engine, "_run", None) != run:
            skip_if_trained_into_nan(engine)
            tierkeep.deepspeed.attach(engine, run, level="disk")
        return method(engine, folder, *arguments, **options)

    return attached


DeepSpeedEngine.save_checkpoint = attaching(DeepSpeedEngine.save_checkpoint)
DeepSpeedEngine.load_checkpoint = attaching(DeepSpeedEngine.load_checkpoint)


def pytest_collection_modifyitems(items):
    """Skips the tests that expect DeepSpeed to refuse fewer ranks, where tierkeep loads the state.
    They cannot run as left-out tests, because DeepSpeed's pool of ranks hangs after such a failure.
    """
    for item in items:
        if item.originalname == "test_elastic_checkpoint_change_dp":
            given = item.callspec.params
            if given["load_optim"] and not given["elastic_save"]:
                item.add_marker(pytest.mark.skip("tierkeep loads what DeepSpeed refuses here"))
