"""Tiny models, and the command `tierkeep export`."""

import signal
import subprocess

import torch
import transformers
from agents import COMMAND

import tierkeep
from tierkeep._cli.export import _tasks

TOKENS = torch.tensor([[1, 2, 3]])
SMALL = {
    "vocab_size": 32,
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
}


def llama(**settings):
    torch.manual_seed(0)
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**SMALL, **settings)).eval()


def mixtral(**settings):
    torch.manual_seed(0)
    config = transformers.MixtralConfig(**SMALL, num_local_experts=11, **settings)
    return transformers.MixtralForCausalLM(config).eval()


def save(run, state, step=1):
    with tierkeep.Checkpointer(run) as ckpt:
        ckpt.restore(state)
        ckpt.save(step, state)


def export(run, to, *options):
    command = [COMMAND, "export", run, "--to", to, *options]
    return subprocess.run(command, capture_output=True, text=True)


def export_here(run, to, *options):
    """Runs the command in this process, which has imported the libraries. Returns its exit code."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    verbosity = transformers.logging.get_verbosity()
    try:
        return _tasks.export(["export", *map(str, (run, "--to", to, *options))])
    finally:
        transformers.logging.set_verbosity(verbosity)
        for number, handler in handlers.items():
            signal.signal(number, handler)


def exported(run, *options, name="exported"):
    assert export_here(run, f"{run.parent / name}/", *options) == 0
    return run.parent / name


def assert_equal(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=0)


def assert_same_logits(opened, trained):
    torch.testing.assert_close(opened.eval()(TOKENS).logits, trained.eval()(TOKENS).logits)
