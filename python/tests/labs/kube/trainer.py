"""One rank of a job that saves every step, and prints its events as JSON lines.

Each step has a sum over all ranks, so the state (`lab_job.State`) depends on all of them.
Variables: RANK, WORLD_SIZE, MASTER (rank 0's host), DEST, NUMBERS (the size of the state), and
optionally STEPS, LEVELS (the tiers that each save waits for) and OPTIONS (for the Checkpointer).
"""

from __future__ import annotations

import json
import os
import signal
import time
from multiprocessing.connection import Client, Connection, Listener

from lab_job import State, send_report

import tierkeep

PORT = 29500


class Meeting:
    """Sums over all ranks, by way of rank 0."""

    def __init__(self, rank: int, world: int, master: str) -> None:
        self._others: list[Connection] = []
        if rank == 0:
            with Listener(("0.0.0.0", PORT), backlog=world) as listener:
                self._others = [listener.accept() for _ in range(world - 1)]
        self._first = None if rank == 0 else self._connected(master)

    @staticmethod
    def _connected(master: str) -> Connection:
        end = time.monotonic() + 300
        while True:
            try:
                return Client((master, PORT))
            except OSError:
                if time.monotonic() > end:
                    raise
                time.sleep(0.2)

    def sum(self, own: int) -> int:
        try:
            return self._sum(own)
        except (EOFError, ConnectionError):  # As in a collective: it hangs until it is killed.
            signal.pause()
            raise

    def _sum(self, own: int) -> int:
        if self._first is not None:
            self._first.send(own)
            return int(self._first.recv())
        total = own + sum(int(other.recv()) for other in self._others)
        for other in self._others:
            other.send(total)
        return total


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(143))  # Process 1 would ignore it.
    rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    state = State(rank, int(os.environ["NUMBERS"]))
    tensors = {"weights": state.weights, "momentum": state.momentum}
    meeting = Meeting(rank, world, os.environ["MASTER"])
    ckpt = tierkeep.Checkpointer(os.environ["DEST"], **json.loads(os.environ.get("OPTIONS", "{}")))
    found = ckpt.restore(tensors)
    step = found.step if found else 0
    send_report(event="resumed", rank=rank, step=step, crc=state.crc(), tier=found and found.tier)
    while step < float(os.environ.get("STEPS", "inf")):
        total = meeting.sum(state.own())
        step += 1
        state.train(step, total)
        save = ckpt.save(step, tensors)
        for level in os.environ.get("LEVELS", "peer disk").split():
            save.wait(level, 240)
        send_report(event="saved", rank=rank, step=step)
        time.sleep(0.3)
    ckpt.close()
    send_report(event="done", rank=rank, step=step, crc=state.crc())


if __name__ == "__main__":
    main()
