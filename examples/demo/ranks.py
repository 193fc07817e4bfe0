"""The two processes of the job: started together, listened to, and killed together."""

from __future__ import annotations

import multiprocessing.forkserver
import os
import runpy
import select
import signal
import socket
import sys
import threading
import time
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path

WORLD = 2
SILENCE_SECONDS_MAX = 120.0
TRAIN = Path(__file__).with_name("train.py")

# Importing PyTorch takes longer than the training, so each rank is forked from a process that has
# done only that. A rank inherits nothing from an earlier one.
FORKS = multiprocessing.get_context("forkserver")
FORKS.set_forkserver_preload(["torch", "torch._dynamo", "torch._inductor.config"])


class Failed(Exception):
    """The demo cannot go on. The message says what was seen, for a person."""


class Ranks:
    """One start of the job. What rank 0 prints comes through a pipe, so that nothing is late."""

    def __init__(self, arguments: list[str], ram: Path, logs: Path, agent: str) -> None:
        start_fork_server()
        logs.mkdir(parents=True, exist_ok=True)
        self.logs = [logs / f"rank-{rank}.log" for rank in range(WORLD)]
        self.unread = b""
        self.processes: list[BaseProcess] = []
        self.output, theirs = FORKS.Pipe(duplex=False)
        self.holder = reserve_port()
        port = self.holder.getsockname()[1]
        for rank in range(WORLD):
            environment = {
                "RANK": str(rank),
                "WORLD_SIZE": str(WORLD),
                "LOCAL_RANK": str(rank),
                "LOCAL_WORLD_SIZE": str(WORLD),
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(port),
                # Without this, gloo looks the host's name up, and not every host knows its own.
                "GLOO_SOCKET_IFNAME": "lo",
                "TIERKEEP_RAM_DIR": str(ram),
                "TIERKEEP_AGENT": agent,
            }
            self.logs[rank].touch()
            job = (arguments, environment, theirs, self.logs[rank])
            self.processes.append(FORKS.Process(target=run_rank, args=job, daemon=True))
            self.processes[rank].start()
        theirs.close()

    def line(self) -> list[str] | None:
        """The next thing that rank 0 says, as words; None when the job ended well."""
        deadline = time.monotonic() + SILENCE_SECONDS_MAX
        while b"\n" not in self.unread:
            self.check()
            if time.monotonic() > deadline:
                raise Failed(f"rank 0 said nothing for {SILENCE_SECONDS_MAX:.0f} s{self.tail(0)}")
            if select.select([self.output], [], [], 0.5)[0]:
                read = os.read(self.output.fileno(), 65536)
                if not read:
                    self.join(deadline)
                    return None
                self.unread += read
        line, self.unread = self.unread.split(b"\n", 1)
        return line.decode().split()

    def join(self, deadline: float) -> None:
        for rank, process in enumerate(self.processes):
            process.join(max(0.0, deadline - time.monotonic()))
            if process.is_alive():
                raise Failed(f"rank {rank} did not end{self.tail(rank)}")
        self.holder.close()
        self.check()

    def check(self) -> None:
        """Fails with the words of every rank that fell, not only of the one it took along."""
        if any(process.exitcode for process in self.processes):
            time.sleep(1.0)
            codes = {rank: process.exitcode for rank, process in enumerate(self.processes)}
            fallen = [
                f"rank {r} exited with {code}{self.tail(r)}" for r, code in codes.items() if code
            ]
            raise Failed("\n".join(fallen))

    def kill(self) -> None:
        """SIGKILL to every rank: no handler runs, nothing is flushed, nobody says goodbye."""
        for process in self.processes:
            if process.is_alive():
                process.kill()
        for process in self.processes:
            process.join()
        self.holder.close()

    def warnings(self, rank: int) -> list[str]:
        """What tierkeep warned of in this rank's log."""
        return self.logged("WARNING", rank)

    def errors(self) -> list[tuple[int, str]]:
        """Each rank that logged an error of tierkeep's, with the error."""
        return [(rank, line) for rank in range(WORLD) for line in self.logged("ERROR", rank)]

    def logged(self, level: str, rank: int) -> list[str]:
        lines = self.logs[rank].read_text(errors="replace").splitlines()
        ours = [line.split(": ", 1)[-1] for line in lines if line.startswith(f"{level} tierkeep")]
        return [line.removeprefix(f"rank {rank}: ") for line in ours]

    def tail(self, rank: int) -> str:
        lines = self.logs[rank].read_text(errors="replace").splitlines()[-15:]
        return f"; the end of {self.logs[rank]}:\n  " + "\n  ".join(lines)


def start_fork_server() -> None:
    """It and the ranks ignore Ctrl-C, because the demo ends them."""
    handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
    multiprocessing.forkserver.ensure_running()
    signal.signal(signal.SIGINT, handler)


def end_with_the_demo() -> None:
    demo = multiprocessing.parent_process()
    assert demo is not None
    demo.join()
    os._exit(1)


def run_rank(
    arguments: list[str], environment: dict[str, str], output: Connection, log: Path
) -> None:
    """Does what `python train.py ARGUMENTS >OUTPUT 2>LOG` does."""
    threading.Thread(target=end_with_the_demo, daemon=True).start()
    os.environ.update(environment)
    os.dup2(output.fileno(), 1)
    with log.open("wb") as errors:
        os.dup2(errors.fileno(), 2)
    sys.argv[1:] = arguments
    runpy.run_path(str(TRAIN), run_name="__main__")


def reserve_port() -> socket.socket:
    """While this socket lives, the kernel gives its port to nobody, but rank 0 may listen there."""
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return holder
