"""A recipe for a tiny Llama on CPUs. All paths are relative to the working directory.

    python -m torchtitan_job data
    torchrun -m torchtitan.train --module torchtitan_job --config tiny
    python -m torchtitan_job weights

CPUs need three stand-ins: `use_cpu` for the device and its statistics, `CausalAttention` for the
attention kernels, and `sum_gradients` for a reduction that gloo lacks. Compilation is off.
"""

import json
import sys
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pretraining_job as job
import tokenizers
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.fsdp import FSDPModule
from torchtitan.components import data, optim
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.sources import IndexedJsonlSource
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.config.configs import CommConfig, DebugConfig, PrecisionConfig, TrainingConfig
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common.attention import InnerAttention
from torchtitan.models.llama3 import build_model_config
from torchtitan.observability.metrics import BaseLogger, MetricsProcessor
from torchtitan.trainer import Trainer


def use_cpu():
    """Without an accelerator, torchtitan assumes CUDA."""
    device = SimpleNamespace(
        current_device=lambda: 0,
        device_count=lambda: 1,
        empty_cache=lambda: None,
        get_device_name=lambda device: "CPU",
        get_device_properties=lambda device: SimpleNamespace(total_memory=1 << 30),
        memory_stats=lambda device: {},
        reset_peak_memory_stats=lambda: None,
        set_device=lambda device: None,
        synchronize=lambda: None,
    )
    for name, module in list(sys.modules.items()):
        if name.startswith("torchtitan.") and "device_type" in vars(module):
            module.device_type = "cpu"
            module.device_module = device


def sum_gradients():
    """With a divide factor, FSDP asks for a scaled sum unless it is forced to use a plain one."""
    set_factor = FSDPModule.set_gradient_divide_factor

    def set_factor_and_sum(module, factor):
        set_factor(module, factor)
        module.set_force_sum_reduction_for_comms(True)

    FSDPModule.set_gradient_divide_factor = set_factor_and_sum


class CausalAttention(InnerAttention):
    """Ignores the boundaries of documents."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config):
        super().__init__()

    def forward(self, q_THK, k_THK, v_THV, **_):
        heads = [tensor.transpose(0, 1) for tensor in (q_THK, k_THK, v_THV)]
        output = torch.nn.functional.scaled_dot_product_attention(*heads, is_causal=True)
        return output.transpose(0, 1)


class Losses(BaseLogger):
    """Records all digits of the loss. The trainer's own log has five."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseLogger.Config):
        pass

    def __init__(self, config, **_):
        pass

    def log(self, metrics, step):
        job.log_loss(step, metrics["loss_metrics/global_avg_loss"])
        # The trainer logs a step after it has saved that step, and before it saves the next.
        job.hold(step)


def tiny():
    use_cpu()
    sum_gradients()
    torch.compiler.set_stance("force_eager")
    model = build_model_config("debugmodel", seq_len=16, parallelism=ParallelismConfig())
    del model.layers[1:]
    model.layers[0].attention.inner_attention = CausalAttention.Config()
    documents = data.SingleDatasetConfig(
        source=IndexedJsonlSource.Config(patterns=("data.jsonl",)), processor=TextProcessor.Config()
    )
    adam = optim.AdamW.Config(pattern=".*", lr=1e-3)
    return Trainer.Config(
        model=model,
        loss=CrossEntropyLoss.Config(global_vocab_size=model.vocab_size),
        hf_assets_path="tokenizer",
        dump_folder="out",
        dataloader=data.GrainDataLoader.Config(
            dataset=data.ConcatThenSplitPackingConfig(dataset=documents)
        ),
        optim=optim.Optim.Config(
            optimizer=optim.OptimizersContainer.Config(optimizers=[adam]),
            lr_scheduler=optim.LRSchedulersContainer.Config(warmup_steps=2),
        ),
        training=TrainingConfig(
            num_tokens_per_microbatch_per_dp_rank=16,
            steps=job.LAST_STEP,
            disable_accelerator_graphs=True,
        ),
        precision=PrecisionConfig(param_dtype="float32"),
        activation_remat=None,
        checkpointer=CheckpointManager.Config(interval=job.NATIVE_EVERY),
        metrics=MetricsProcessor.Config(
            log_freq=1, loggers=[Losses.Config()], disable_color_printing=True
        ),
        comm=CommConfig(init_timeout_seconds=900, train_timeout_seconds=900),
        debug=DebugConfig(seed=1, enable_structured_logging=False),
    )


def write_data():
    lines = [json.dumps({"text": " ".join(map(str, tokens))}) for tokens in job.documents()]
    Path("data.jsonl").write_text("\n".join(lines))
    words = {str(token): token for token in range(job.VOCABULARY)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, unk_token="0"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    Path("tokenizer").mkdir()
    tokenizer.save("tokenizer/tokenizer.json")
    special = {"bos_token": "1", "eos_token": "2"}
    Path("tokenizer/tokenizer_config.json").write_text(json.dumps(special))


def read_weights():
    dcp_to_torch_save(f"out/checkpoint/exports/step-{job.LAST_STEP}", "weights.pt")
    job.write_hashes({name: value.numpy() for name, value in torch.load("weights.pt").items()})


if __name__ == "__main__":
    {"data": write_data, "weights": read_weights}[sys.argv[1]]()
