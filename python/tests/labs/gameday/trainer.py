"""The training of a gameday: a small GPT with AdamW and dropout, data parallel over gloo.

Each rank draws its own rows and dropout masks, so a restore that loses any part of any rank's state
changes the final weights. A pause in each step stands for the time that a GPU would compute.
"""

from __future__ import annotations

import hashlib
import logging
import signal
import sys
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
import torch._dynamo  # Else each rank imports it when it makes its optimizer.
import torch.distributed as dist
from lab_job import join, send_report, serve
from torch import nn

import tierkeep

WORDS, WIDTH, LAYERS, PLACES, BATCH = 256, 128, 2, 16, 2

Options = dict[str, Any]


class Gpt(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(WORDS, WIDTH)
        self.places = nn.Parameter(torch.zeros(PLACES, WIDTH))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, batch_first=True, norm_first=True)
            for _ in range(LAYERS)
        )
        self.head = nn.Linear(WIDTH, WORDS)

    def forward(self, words: torch.Tensor) -> Any:
        hidden = self.words(words) + self.places
        mask = nn.Transformer.generate_square_subsequent_mask(PLACES)
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=True)
        return self.head(hidden)


class Training:
    """One rank's state, as it is before the first step."""

    def __init__(self, rank: int) -> None:
        torch.manual_seed(0)
        self.model = Gpt()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-3, fused=True)
        torch.manual_seed(1 + rank)
        self.state = {"model": self.model, "optim": self.optimizer, "rng": tierkeep.Rng()}

    def step(self, flag: bool = False) -> bool:
        """Learns to continue rows of numbers. Returns whether any rank has raised `flag`."""
        first, stride = torch.randint(WORDS, (BATCH, 1)), torch.randint(1, 5, (BATCH, 1))
        rows = (first + stride * torch.arange(PLACES + 1)) % WORDS
        guesses = self.model(rows[:, :-1]).flatten(0, 1)
        self.optimizer.zero_grad()
        nn.functional.cross_entropy(guesses, rows[:, 1:].flatten()).backward()
        grads = [parameter.grad for parameter in self.model.parameters()]
        flat = torch.cat([*(grad.flatten() for grad in grads), torch.tensor([float(flag)])])
        dist.all_reduce(flat)
        for grad, part in zip(grads, flat[:-1].split([g.numel() for g in grads]), strict=True):
            grad.copy_(part.view_as(grad))
        self.optimizer.step()
        return bool(flat[-1])

    def digest(self) -> str:
        """The SHA-256 of weights, moments and random numbers."""
        moments = [t for one in self.optimizer.state.values() for _, t in sorted(one.items())]
        digest = hashlib.sha256()
        for tensor in [*self.model.parameters(), *moments, torch.get_rng_state()]:
            digest.update(tensor.detach().numpy().tobytes())
        return digest.hexdigest()


class Forward(logging.Handler):
    """Sends what tierkeep logs to the launcher."""

    def emit(self, record: logging.LogRecord) -> None:
        send_report(
            event="log", rank=dist.get_rank(), level=record.levelname, text=record.getMessage()
        )


def train(options: Options) -> None:
    """Trains until SIGTERM. After SIGUSR1 it runs `cell` again, as a person in a notebook would."""
    asked: list[int] = []
    signal.signal(signal.SIGUSR1, lambda number, _: asked.append(number))
    logging.getLogger("tierkeep").addHandler(Forward(logging.WARNING))
    while cell(options, asked):
        asked.clear()


def cell(options: Options, asked: list[int]) -> bool:
    """Resumes and trains. Returns true if it was interrupted: its Checkpointer then stays open."""
    rank, training = options["rank"], Training(options["rank"])
    ckpt = tierkeep.Checkpointer(
        options["destination"],
        agent=options["agent"],
        stop_signals=["SIGTERM"],
        **options["settings"],
    )
    ckpt.on_event(lambda event: event.kind == "fetched" and report_fetched(rank, str(event.text)))
    found = ckpt.restore(training.state)
    step, tier = (found.step, found.tier) if found else (0, None)
    ckpt.stop_requested()  # Installs the handler before anybody sends the signal.
    send_report(event="resumed", rank=rank, step=step, tier=tier, digest=training.digest())
    saves: list[tierkeep.Save] = []
    begun = time.monotonic()
    while not ckpt.stop_requested():
        time.sleep(options["pause_s"])
        if training.step(bool(asked)):
            return True
        step += 1
        seconds = time.monotonic() - begun
        if save := ckpt.step(step, training.state):
            saves.append(save)
        else:  # The call has at most waited for other ranks, which counts as training.
            seconds = time.monotonic() - begun
        begun = time.monotonic()
        saves = [save for save in saves if not report(save, rank)]
        if rank == 0:
            send_report(event="step", step=step, at=begun, seconds=seconds)
    ckpt.close()
    send_report(event="end", rank=rank, step=step, digest=training.digest())
    return False


def report_fetched(rank: int, text: str) -> None:
    """The agent has brought the shard into RAM, which is then the tier that `restore` names."""
    send_report(event="fetched", rank=rank, tier="object" if "from the bucket" in text else "peer")


def report(save: tierkeep.Save, rank: int) -> bool:
    """Says which tiers have acknowledged the save. Returns true if no more will."""
    progress = save.progress()
    levels = [level for level in ("ram", "peer", "disk", "object") if getattr(progress, level)]
    send_report(event="levels", rank=rank, step=save.step, levels=levels)
    return progress.done


def train_undisturbed(options: Options) -> None:
    """Trains without tierkeep and without pauses, and says the digests of some steps."""
    training, wanted = Training(options["rank"]), set(options["digests_of"])
    digests = {}
    for step in range(max(wanted) + 1):
        if step in wanted:
            digests[step] = training.digest()
        training.step()
    send_report(event="end", rank=options["rank"], digests=digests)
    dist.barrier()


def rank_of(options: Options) -> None:
    join(options)
    (train_undisturbed if "digests_of" in options else train)(options)


if __name__ == "__main__":
    serve(rank_of)
