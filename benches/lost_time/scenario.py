"""The job and its failures, which are the same for every tool."""

from __future__ import annotations

import random
from dataclasses import dataclass


@dataclass(frozen=True)
class Failure:
    #: From the end of the previous restore.
    after_s: float
    #: The ranks whose nodes are lost. Empty if only the training processes crash.
    lost_ranks: tuple[int, ...]


@dataclass(frozen=True)
class Scenario:
    nodes: int
    rank_mb: int
    storage_mb_s: int
    step_s: float
    crashes: int
    lost_nodes: int
    lost_clusters: int
    between_s: float
    restart_s: float
    seed: int
    shm_mb: int
    block_udp: bool

    @property
    def write_s(self) -> float:
        """How long the storage takes for one checkpoint."""
        return self.nodes * self.rank_mb / self.storage_mb_s

    def failures(self) -> list[Failure]:
        """The gaps are exponential, and scaled so that their mean is exactly `between_s`."""
        rng = random.Random(self.seed)
        first = rng.randrange(self.nodes)
        ranks: list[tuple[int, ...]] = [((first + n) % self.nodes,) for n in range(self.lost_nodes)]
        ranks += [()] * self.crashes + [tuple(range(self.nodes))] * self.lost_clusters
        rng.shuffle(ranks)
        gaps = [rng.expovariate(1) for _ in ranks]
        scale = self.between_s * len(gaps) / sum(gaps)
        return [Failure(gap * scale, rank) for gap, rank in zip(gaps, ranks, strict=True)]

    def __str__(self) -> str:
        return (
            f"{self.nodes} nodes with {self.rank_mb} MB each, storage of {self.storage_mb_s} MB/s, "
            f"{self.between_s * len(self.failures()):g} s of training. "
            f"Crashes: {self.crashes}. Lost nodes: {self.lost_nodes}."
            + f" Lost clusters: {self.lost_clusters}."
            * bool(self.lost_clusters)
        )


@dataclass(frozen=True)
class Setting:
    """A tool and its intervals in steps. tierkeep gets none."""

    tool: str
    every: int = 0
    #: Only for DLRover, whose `every` is the interval of saves to memory.
    storage_every: int = 0

    def __str__(self) -> str:
        every = f", every {self.every}" if self.every else ""
        storage = f", storage {self.storage_every}" if self.storage_every else ""
        return self.tool + every + storage
