"""What goes wrong on a gameday. Each fault strikes, lasts, and ends; it returns what it did.

A fault that kills the job starts it again, as a scheduler would, and names the nearest level that
must have survived.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import signal
from collections.abc import Callable, Iterator
from random import Random

from lab import Node

from gameday.day import NODES, Day

Fault = Callable[[Day, Random], str]


def _lasts(day: Day, dice: Random) -> int:
    seconds = dice.randint(4, 12)
    day.listen(seconds)
    return seconds


def _bring_back(day: Day, nodes: list[Node], how: Callable[[Node], None], survives: str) -> None:
    with day.checking_status(survives):
        for node in nodes:
            node.lose()
        day.kill()
        for node in nodes:
            how(node)
            node.start_agent()
        day.begin(survives)


# -- processes and nodes ---------------------------------------------------------------------


def trainer_killed(day: Day, dice: Random) -> str:
    rank = dice.randrange(NODES)
    with day.checking_status("ram"):
        os.kill(day.pids[rank], signal.SIGKILL)
        day.kill()
        day.begin("ram")
    return f"rank {rank}"


def agent_killed(day: Day, dice: Random) -> str:
    node, seconds = dice.choice(day.nodes), dice.randint(0, 4)
    node.kill()
    day.listen(seconds)
    node.start_agent()
    return f"{node.name}, for {seconds} s"


def agents_rolled(day: Day, dice: Random) -> str:
    """Each agent in turn ends and comes back, as in a rolling upgrade."""
    order = dice.sample(day.nodes, NODES)
    for node in order:
        node.kill(signal.SIGTERM)
        node.start_agent()
        day.lab.gathered(day.nodes, 60)
        day.listen(1)
    return ", ".join(node.name for node in order)


def node_lost(day: Day, dice: Random) -> str:
    node = dice.choice(day.nodes)
    _bring_back(day, [node], Node.replace, "peer")
    return node.name


def cluster_rebooted(day: Day, dice: Random) -> str:
    _bring_back(day, day.nodes, Node.reboot, "disk")
    return "all memory is gone"


def cluster_lost(day: Day, dice: Random) -> str:
    _bring_back(day, day.nodes, Node.replace, "object")
    return "all memory and disks are gone"


# -- links, disks, clocks --------------------------------------------------------------------


def link_cut(day: Day, dice: Random) -> str:
    node = dice.choice(day.nodes)
    node.cut()
    seconds = _lasts(day, dice)
    node.reconnect()
    return f"{node.name}, for {seconds} s"


def link_slow(day: Day, dice: Random) -> str:
    node, mbit = dice.choice(day.nodes), dice.choice([20, 50, 100])
    link, shape = ("dev", "eth0", "root"), ("burst", "128kb", "latency", "200ms")
    node.run("tc", "qdisc", "add", *link, "tbf", "rate", f"{mbit}mbit", *shape)
    seconds = _lasts(day, dice)
    node.run("tc", "qdisc", "del", *link)
    return f"{node.name} at {mbit} Mbit/s, for {seconds} s"


def disk_full(day: Day, dice: Random) -> str:
    node = dice.choice(day.nodes)
    filler = day.inside(node, "disk/filler")
    with filler.open("wb") as file:
        for size in (1 << 24, 1 << 20, 1 << 15, 1 << 10):
            try:
                while True:
                    os.posix_fallocate(file.fileno(), filler.stat().st_size, size)
            except OSError as error:
                assert error.errno == errno.ENOSPC, error
    seconds = _lasts(day, dice)
    filler.unlink()
    return f"{node.name}, for {seconds} s"


def bits_flipped(day: Day, dice: Random) -> str:
    """One bit flips in each payload of one node, in memory and on disk. Then the job is killed."""
    node, place, count = dice.choice(day.nodes), dice.random(), 0
    for folder in ("ram", "disk"):
        for root, _, names in os.walk(day.inside(node, folder)):
            for name in (name for name in names if name.endswith(".safetensors")):
                with contextlib.suppress(FileNotFoundError):  # The job has just deleted it.
                    count += _flip(os.path.join(root, name), place)
    assert count, f"{node.name} has no payload"
    day.kill()
    try:
        day.begin("peer")
    except AssertionError:
        # The newest step may have had no other copy yet. Then one start fails, and the next one
        # skips that step.
        if not any(report["why"].startswith("CorruptError") for report in day.failed):
            raise
        day.kill()
        day.begin("peer")
        return f"{count} files of {node.name}; one start failed"
    return f"{count} files of {node.name}"


def _flip(path: str, place: float) -> bool:
    with open(path, "r+b", buffering=0) as file:
        at = int(place * os.fstat(file.fileno()).st_size)
        byte = os.pread(file.fileno(), 1, at)
        return bool(byte and os.pwrite(file.fileno(), bytes([byte[0] ^ 16]), at))


def clock_jumped(day: Day, dice: Random) -> str:
    node, hours = dice.choice(day.nodes), dice.choice([-24, -1, 1, 24 * 400])
    day.set_clock(node, hours * 3600)
    seconds = _lasts(day, dice)
    day.set_clock(node, 0)
    return f"the agent of {node.name} by {hours:+} h, for {seconds} s"


# -- the bucket ------------------------------------------------------------------------------


def _bucket(day: Day, dice: Random, mode: str) -> str:
    day.set_bucket(mode)
    seconds = _lasts(day, dice)
    day.set_bucket("well")
    return f"for {seconds} s"


def bucket_slow(day: Day, dice: Random) -> str:
    return _bucket(day, dice, "slow")


def bucket_busy(day: Day, dice: Random) -> str:
    return _bucket(day, dice, "busy")


def bucket_down(day: Day, dice: Random) -> str:
    return _bucket(day, dice, "down")


# -- people ----------------------------------------------------------------------------------


def run_renamed(day: Day, dice: Random) -> str:
    """Somebody stops the job, and renames its run in the bucket and on the disks."""
    day.stop()
    old, day.run = day.run, f"gpt-{dice.randrange(1 << 16):04x}"
    day.rename_in_bucket(f"ckpt/{old}/", f"ckpt/{day.run}/")
    for node in day.nodes:
        day.inside(node, f"disk/{old}").rename(day.inside(node, f"disk/{day.run}"))
    day.begin("object")
    return f"{old} to {day.run}"


def cell_run_twice(day: Day, dice: Random) -> str:
    """The ranks make a new model and a new Checkpointer, and never close the old one."""
    day.resumed = {}
    os.kill(day.pids[0], signal.SIGUSR1)
    day.check_resume("ram")
    return "on all ranks"


def directory_removed(day: Day, dice: Random) -> str:
    """Somebody cleans up a node's disk while the job runs."""
    node = dice.choice(day.nodes)
    shutil.rmtree(day.inside(node, f"disk/{day.run}"), ignore_errors=True)
    return f"the run's, on {node.name}"


FAULTS: tuple[Fault, ...] = (
    trainer_killed, agent_killed, agents_rolled, node_lost, cluster_rebooted, cluster_lost,
    link_cut, link_slow, disk_full, bits_flipped, clock_jumped,
    bucket_slow, bucket_busy, bucket_down, run_renamed, cell_run_twice, directory_removed,
)  # fmt: skip


def schedule(seed: int, faults: list[Fault]) -> Iterator[tuple[Fault, Random]]:
    """All faults in a random order, again and again, each with dice of its own."""
    dice = Random(seed)
    while True:
        for fault in dice.sample(faults, len(faults)):
            yield fault, Random(dice.getrandbits(64))
