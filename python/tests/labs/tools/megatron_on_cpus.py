"""Stand-ins that let the trainer of Megatron-LM run on CPUs. None of them touches a checkpoint.

Megatron assumes CUDA, and the fused Adam of Transformer Engine. Its own Adam of last resort is
torch's, which needs two repairs here.
"""

import collections
import functools
import sys
import types
from unittest import mock

import torch

# Megatron compiles some functions when it is imported.
torch.compile = lambda function=None, **_: function or (lambda it: it)
vars(torch.jit).setdefault("script", lambda function: function)

from megatron.core import safe_globals  # noqa: E402
from megatron.core.optimizer.distrib_optimizer import DistributedOptimizer  # noqa: E402
from megatron.core.tensor_parallel import random  # noqa: E402
from megatron.training import (  # noqa: E402
    argument_utils,
    arguments,
    global_vars,
    initialize,
    training,
)

#: What Megatron needs to run without its fused kernels, its data sets and an evaluation.
FLAGS = """
    --tokenizer-type NullTokenizer --transformer-impl local --distributed-backend gloo
    --use-cpu-initialization --no-masked-softmax-fusion --no-bias-gelu-fusion
    --no-bias-dropout-fusion --no-gradient-accumulation-fusion --no-persist-layer-norm
    --no-bias-swiglu-fusion --no-rope-fusion --eval-iters 0 --eval-interval 1000000 --num-workers 0
""".split()  # noqa: SIM905

_CREATORS = ("tensor", "as_tensor", "zeros", "ones", "empty", "full", "arange", "rand", "randn")
_IDLE = (
    "synchronize", "set_device", "empty_cache", "memory_allocated", "max_memory_allocated",
    "memory_reserved", "max_memory_reserved", "device_memory_used", "manual_seed",
    "reset_peak_memory_stats", "is_current_stream_capturing",
)  # fmt: skip


def _on_cpu(function):
    def device(value):
        is_cuda = isinstance(value, str | torch.device) and str(value).startswith("cuda")
        return "cpu" if is_cuda else value

    def call(*args, **kwargs):
        kwargs.pop("pin_memory", None)
        return function(*map(device, args), **{name: device(it) for name, it in kwargs.items()})

    return call


def _replace_devices():
    for name in (*_CREATORS, "empty_like", "zeros_like"):
        setattr(torch, name, _on_cpu(getattr(torch, name)))
    torch.Tensor.to = _on_cpu(torch.Tensor.to)
    torch.Tensor.cuda = torch.nn.Module.cuda = lambda self, *_, **__: self
    torch.Tensor.record_stream = lambda *_: None
    type_of = torch.Tensor.type

    def type_on_cuda(tensor, *args, **kwargs):
        result = type_of(tensor, *args, **kwargs)
        return result.replace("torch.", "torch.cuda.") if isinstance(result, str) else result

    torch.Tensor.type = type_on_cuda
    # Megatron asserts this, and everybody else must learn the truth.
    torch.Tensor.is_cuda = property(
        lambda _: sys._getframe(1).f_globals["__name__"].startswith("megatron.")
    )
    cuda = torch.cuda
    for name in _IDLE:
        setattr(cuda, name, lambda *_, **__: 0)
    for name in ("Stream", "Event", "current_stream", "default_stream", "stream", "nvtx"):
        setattr(cuda, name, mock.MagicMock())
    cuda.current_device = lambda: "cpu"
    cuda.get_device_capability = lambda *_: (8, 0)
    cuda.get_device_properties = lambda *_: types.SimpleNamespace(
        major=8, minor=0, name="cpu", total_memory=1 << 30
    )
    cuda.memory_stats = lambda *_: collections.defaultdict(int)
    cuda.get_rng_state = random._get_cuda_rng_state = lambda *_, **__: torch.get_rng_state()
    cuda.set_rng_state = lambda state, *_, **__: torch.set_rng_state(state)
    random._set_cuda_rng_state = cuda.set_rng_state


def _repair_adam():
    describe = DistributedOptimizer.state_dict

    def describe_with_moments(optimizer):
        """Only the fused Adam may be without moments before a load."""
        adam = optimizer.optimizer
        for group in adam.param_groups:
            for weight in group["params"]:
                if weight not in adam.state:
                    moments = {key: torch.zeros_like(weight) for key in ("exp_avg", "exp_avg_sq")}
                    adam.state[weight] = {"step": torch.tensor(0.0), **moments}
        return describe(optimizer)

    def separate_counts(adam, *_):
        """After a load, all weights share one count, which torch's Adam would raise for each."""
        for state in adam.state.values():
            if "step" in state:
                state["step"] = state["step"].clone()

    DistributedOptimizer.state_dict = describe_with_moments
    sys.modules["torch.optim.optimizer"].register_optimizer_step_pre_hook(separate_counts)


def _repair_unpickling():
    """Megatron 0.21 cannot unpickle a tensor from its own ranks under torch 2.16."""

    def load(data):
        return torch.load(io.BytesIO(data), weights_only=False)  # noqa: F821

    safe_globals.safe_load_from_bytes.__code__ = load.__code__


def _start_on_cpus(start, **options):
    torch.distributed.init_process_group("gloo")
    torch.cuda.device_count = lambda: 1
    return start(allow_no_cuda=True, **options)


def pretrain(flags, data, forward):
    """Trains a GPT, as `pretrain_gpt.py` does."""
    from megatron.core.enums import ModelType

    _replace_devices()
    _repair_adam()
    _repair_unpickling()
    initialize._compile_dependencies = lambda: None
    training.set_jit_fusion_options = training.warmup_training_kernels = lambda *_, **__: None
    training.initialize_megatron = functools.partial(_start_on_cpus, training.initialize_megatron)
    sys.argv[1:] = [*FLAGS, *flags]
    parsed = arguments.parse_and_validate_args()
    model = argument_utils.gpt_config_from_args(parsed)
    config = argument_utils.pretrain_cfg_container_from_args(parsed, model)
    global_vars.set_run_config(config)
    data.is_distributed = True
    training.pretrain(config, data, ModelType.encoder_or_decoder, forward)
