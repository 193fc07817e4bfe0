"""The training scripts of the part `jobs`: `python job.py NAME RUN KILL_AT`.

If RUN is empty, the script does not use tierkeep. It kills its process group after step KILL_AT.
Each script imports only its own framework, because imports take most of its time.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import signal
import sys
from collections.abc import Callable, Iterable
from typing import Any

import numpy
from worker import IS_SIMULATED, emit, require_jax_gpu

STEPS = 40
NAME, RUN, KILL_AT = sys.argv[1], sys.argv[2], int(sys.argv[3])
DEVICE, RANK = os.getenv("GPU_REPORT_DEVICE", "cuda"), int(os.getenv("RANK", "0"))
IS_REAL = not IS_SIMULATED
_trained: list[int] = []


def stepped(step: int) -> None:
    if not _trained:
        emit(first_step=step)
    _trained.append(step)
    if step == KILL_AT and RANK == 0:
        os.killpg(0, signal.SIGKILL)


def checkpointer() -> Any:
    if not RUN:
        return None
    import tierkeep

    return tierkeep.Checkpointer(RUN)


def weights(model: Any) -> list[Any]:
    values = model.state_dict().values()
    unsharded = (one.full_tensor() if hasattr(one, "full_tensor") else one for one in values)
    return [one.float().cpu().numpy() for one in unsharded]


def flax() -> list[Any]:
    require_jax_gpu()
    import jax
    import optax
    from flax import nnx

    rngs = nnx.Rngs(0)
    first, last = nnx.Linear(512, 2048, rngs=rngs), nnx.Linear(2048, 1, rngs=rngs)
    model = nnx.Sequential(first, nnx.Dropout(0.1, rngs=rngs), last)
    optimizer = nnx.Optimizer(model, optax.adamw(1e-3), wrt=nnx.Param)

    @nnx.jit
    def train(model: Any, optimizer: Any, step: int) -> None:
        x = jax.random.normal(jax.random.key(step), (64, 512))
        optimizer.update(model, nnx.grad(lambda net: ((net(x) - x[:, :1]) ** 2).mean())(model))

    ckpt, state = checkpointer(), {"model": model, "optimizer": optimizer}
    for step in ckpt.loop(state, STEPS) if ckpt else range(1, STEPS + 1):
        train(model, optimizer, step)
        stepped(step)
    if ckpt:
        ckpt.close()
    return list(map(numpy.asarray, jax.tree.leaves(nnx.state(model, nnx.Param))))


def trainer() -> list[Any]:
    import torch
    import transformers

    width = 512 if IS_REAL else 16
    config = transformers.LlamaConfig(
        hidden_size=width,
        intermediate_size=2 * width,
        num_hidden_layers=4 if IS_REAL else 1,
        num_attention_heads=4,
        vocab_size=1000,
        attention_dropout=0.1,
        attn_implementation="eager",
    )
    model = transformers.LlamaForCausalLM(config)
    if NAME == "lora":
        import peft

        lora = peft.LoraConfig(r=8, lora_dropout=0.1, task_type="CAUSAL_LM")
        model = peft.get_peft_model(model.bfloat16(), lora)

    class Kill(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            stepped(state.global_step)

    rows = [{"input_ids": row, "labels": row} for row in torch.randint(0, 1000, (200, 32))]
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=STEPS,
        bf16=IS_REAL,
        use_cpu=not IS_REAL,
        save_strategy="no",
        gradient_accumulation_steps=2,
        disable_tqdm=True,
        report_to=[],
    )
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Kill()]).train()
    return weights(model)


def model_and_loader() -> tuple[Any, Any]:
    """A model with buffers, dropout and a tensor that is not contiguous."""
    import torch
    from torch import nn
    from torch.utils.data import DataLoader, TensorDataset

    width, depth = (1024, 8) if IS_REAL else (8, 1)
    layers = [nn.Conv2d(3, 16, 3), nn.BatchNorm2d(16), nn.Flatten(), nn.Linear(16 * 36, width)]
    layers += [nn.Dropout(0.1), nn.GELU(), *(nn.Linear(width, width) for _ in range(depth))]
    model = nn.Sequential(*layers, nn.Linear(width, 10))
    if "fsdp" not in NAME:
        model.to(memory_format=torch.channels_last)
    torch.manual_seed(1 + RANK)
    data = TensorDataset(torch.randn(512, 3, 8, 8), torch.randint(0, 10, (512,)))
    workers = 2 if NAME == "amp" else 0
    loader = DataLoader(data, 32, shuffle=True, num_workers=workers, pin_memory=IS_REAL)
    return model.to(DEVICE), loader


def lightning() -> list[Any]:
    import lightning
    import torch

    model, loader = model_and_loader()

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = model

        def training_step(self, batch: Any, _: int) -> Any:
            return torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

        def on_train_batch_end(self, *_: Any) -> None:
            stepped(self.global_step)

    lightning.Trainer(
        max_steps=STEPS,
        accelerator=DEVICE,
        devices=1,
        precision="16-mixed" if IS_REAL else 32,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(Module(), loader)
    return weights(model)


def captured(train: Callable[[Any, Any], None], batch: Iterable[Any]) -> Callable[[Any, Any], None]:
    """Captures the entire step in one CUDA graph, which keeps the addresses of all its tensors."""
    import torch

    inputs, labels = (one.cuda() for one in batch)
    side, graph = torch.cuda.Stream(), torch.cuda.CUDAGraph()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        for _ in range(3):
            train(inputs, labels)
    torch.cuda.synchronize()
    with torch.cuda.graph(graph):
        train(inputs, labels)

    def replay(x: Any, y: Any) -> None:
        inputs.copy_(x)
        labels.copy_(y)
        graph.replay()

    return replay


def own_loop() -> list[Any]:
    import torch
    import torch.distributed as dist

    if "RANK" in os.environ:  # Two ranks can share a GPU through gloo, but not through NCCL.
        torch.cuda.set_device(RANK if "nccl" in NAME else 0)
        # The simulated NCCL rejects the tensors that DDP allocates in C++.
        uses_gloo = NAME == "ddp" or (NAME == "nccl_ddp" and IS_SIMULATED)
        dist.init_process_group("gloo" if uses_gloo else "nccl")
    model, loader = model_and_loader()
    if "ddp" in NAME:
        model = torch.nn.parallel.DistributedDataParallel(model)
    if "fsdp" in NAME:
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=dist.init_device_mesh(DEVICE, (dist.get_world_size(),)))
    options: dict[str, Any] = {"fused": True} if NAME in ("amp", "manual") and IS_REAL else {}
    if NAME == "graph":
        options = {"lr": torch.tensor(1e-3, device=DEVICE), "capturable": IS_REAL}
    optimizer = torch.optim.AdamW(model.parameters(), **options)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    scaler = torch.amp.GradScaler(DEVICE, growth_interval=5, enabled=NAME == "amp")
    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
    is_compiled = NAME == "compiled" and IS_REAL
    forward = torch.compile(model, mode="reduce-overhead") if is_compiled else model

    def eager(x: Any, y: Any) -> None:
        optimizer.zero_grad()
        with torch.autocast(DEVICE if IS_REAL else "cpu", torch.float16, NAME == "amp"):
            loss = torch.nn.functional.cross_entropy(forward(x), y)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()

    train = captured(eager, loader.dataset[:32]) if NAME == "graph" and IS_REAL else eager
    ckpt = checkpointer()
    steps: Iterable[Any]
    if NAME == "manual":
        found = None
        if ckpt:
            from tierkeep import Rng

            found = ckpt.restore(state := state | {"rng": Rng()})
        numbers = range(found.step + 1 if found else 1, STEPS + 1)
        steps = ((step, loader.dataset[step * 8 : step * 8 + 32]) for step in numbers)
    elif ckpt:
        steps = ckpt.loop(state, STEPS, data=loader)
    else:
        batches = itertools.chain.from_iterable(itertools.repeat(loader))
        steps = zip(range(1, STEPS + 1), batches, strict=False)
    for step, (x, y) in steps:
        if ckpt and NAME == "graph":
            ckpt.fence()  # A replay does not call the optimizer's hooks.
        train(x.to(DEVICE, non_blocking=True), y.to(DEVICE, non_blocking=True))
        scheduler.step()
        stepped(step)
        if ckpt and NAME == "manual":
            ckpt.step(step, state)
    if ckpt:
        ckpt.close()
    result = weights(model)
    if dist.is_initialized():
        dist.destroy_process_group()
    return result


def main() -> None:
    if NAME != "flax":
        import torch

        torch.use_deterministic_algorithms(True, warn_only=True)
        torch.manual_seed(0)
    scripts = {"flax": flax, "trainer": trainer, "lora": trainer, "lightning": lightning}
    values = numpy.concatenate([one.ravel() for one in scripts.get(NAME, own_loop)()])
    assert numpy.isfinite(values).all(), "the weights are not finite"
    sample = values[:: max(1, len(values) // 512)]
    emit(digest=hashlib.sha256(values.tobytes()).hexdigest(), sample=sample.tolist())


if __name__ == "__main__":
    main()
