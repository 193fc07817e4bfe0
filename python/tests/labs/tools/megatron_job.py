"""A tiny GPT under the trainer of Megatron-LM. All paths are relative to the working directory.

    python -m megatron_job data
    torchrun -m megatron_job [FLAGS]
    python -m megatron_job weights

The job has dropout, so a wrong state of a random number generator changes the loss.
"""

import sys

import megatron_on_cpus
import pretraining_job as job
import torch
from megatron.core import mpu
from megatron.training import get_args, get_train_state

LENGTH = 16
FLAGS = f"""
    --num-layers 2 --hidden-size 256 --num-attention-heads 2 --vocab-size {job.VOCABULARY}
    --seq-length {LENGTH} --max-position-embeddings {LENGTH} --micro-batch-size 2 --lr 1e-3
    --train-iters {job.LAST_STEP} --lr-decay-iters 100 --log-interval 10 --bf16
    --save-interval {job.NATIVE_EVERY} --save out --load out --use-distributed-optimizer
""".split()


class Tokens(torch.utils.data.Dataset):
    def __len__(self):
        return 100_000

    def __getitem__(self, row):
        generator = torch.Generator().manual_seed(row)
        return torch.randint(job.VOCABULARY, (LENGTH + 1,), generator=generator)


def data(*_, **__):
    return Tokens(), None, None


def forward(batches, model, *_, **__):
    step = get_train_state().iteration + 1
    is_first = mpu.get_data_parallel_rank() == mpu.get_tensor_model_parallel_rank() == 0

    def loss_of(losses):
        loss = losses.float().mean()
        if is_first:
            job.log_loss(step, loss.item())
        return loss, {"lm loss": loss.detach()}

    if torch.distributed.get_rank() == 0:
        job.hold(step - 1)
    tokens = next(batches)
    positions = torch.arange(LENGTH).expand(get_args().micro_batch_size, LENGTH)
    mask = torch.ones(1, 1, LENGTH, LENGTH).triu(1).bool()
    return model(tokens[:, :-1], positions, mask, labels=tokens[:, 1:].contiguous()), loss_of


def weights():
    """Those of the last step, as torch reads Megatron's files."""
    from torch.distributed import checkpoint as dcp

    path = f"out/iter_{job.LAST_STEP:07d}"
    state = {}
    for name, entry in dcp.FileSystemReader(path).read_metadata().state_dict_metadata.items():
        if hasattr(entry, "size") and not name.startswith("optimizer"):
            state[name] = torch.empty(entry.size)
    dcp.load(state, checkpoint_id=path)
    job.write_hashes({name: tensor.numpy() for name, tensor in state.items()})


def main(flags):
    """A flag such as `--without=--bf16` takes one of `FLAGS` out, together with its value."""
    kept = list(FLAGS)
    for flag in [flag for flag in flags if flag.startswith("--without=")]:
        flags.remove(flag)
        at = kept.index(flag.removeprefix("--without="))
        has_value = at + 1 < len(kept) and not kept[at + 1].startswith("--")
        del kept[at : at + 1 + has_value]
    megatron_on_cpus.pretrain([*kept, *flags], data, forward)


if __name__ == "__main__":
    if sys.argv[1:] == ["weights"]:
        weights()
    elif sys.argv[1:] != ["data"]:  # The rows are computed.
        main(sys.argv[1:])
