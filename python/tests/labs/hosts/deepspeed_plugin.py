"""Attaches tierkeep to each engine of DeepSpeed's own tests that saves or loads a checkpoint."""

import functools
import os

import deepspeed_on_cpus
import pytest
from deepspeed import DeepSpeedEngine

import tierkeep.deepspeed

deepspeed_on_cpus.PRELOADED.append(__name__)


def attaching(method):
    @functools.wraps(method)
    def attached(engine, folder, *arguments, **options):
        run = f"{os.fspath(folder).rstrip('/')}/run"
        if getattr(engine.checkpoint_engine, "_run", None) != run:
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
