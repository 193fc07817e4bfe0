"""What the fork server imports, so that no start pays for it."""

# ruff: noqa: F401
import deepspeed
import flax.nnx
import lightning.pytorch
import optax
import orbax.checkpoint
import torch._dynamo
import torch.distributed.checkpoint
import torchdata.stateful_dataloader
from transformers import BertModel, GPT2LMHeadModel, Trainer
