"""Attaches tierkeep to each engine of DeepSpeed's own tests that saves or loads a checkpoint."""

import functools
import os

import deepspeed_on_cpus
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
