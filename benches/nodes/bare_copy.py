"""A transfer between nodes that consists of the kernel's copies alone, and checks nothing.

`between.bare_copy` starts both ends. The sender calls `sendfile` on a file in tmpfs. The receiver
has two ways. `replica` receives into the map of a slot that has its pages. `restore` writes a new
slot, as on a node that replaces a lost one, and then reads that slot into a tensor.
"""

from __future__ import annotations

import json
import mmap
import os
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

STREAMS = 4
PORT = 5202
#: Fits into a second-level cache.
BUFFER_BYTES = 256 << 10


def on_each_part(size: int, work: Callable[[int, int], object]) -> None:
    ends = [size * stream // STREAMS for stream in range(STREAMS + 1)]
    with ThreadPoolExecutor(STREAMS) as pool:
        list(pool.map(work, ends, ends[1:]))


def warm(size: int, file: int = -1) -> memoryview:
    """Memory that has its pages."""
    flags = mmap.MAP_PRIVATE if file < 0 else mmap.MAP_SHARED
    memory, ones = memoryview(mmap.mmap(file, size, flags)), b"\1" * BUFFER_BYTES
    for at in range(0, size, BUFFER_BYTES):
        memory[at : at + BUFFER_BYTES] = ones[: size - at]
    return memory


def send(file: int, size: int) -> Callable[[], None]:
    server = socket.create_server(("", PORT))
    warm(size, file)

    def serve(*_: int) -> None:
        with server.accept()[0] as connection:
            at, end = map(int, connection.makefile().readline().split())
            while at < end:
                at += os.sendfile(connection.fileno(), file, at, end - at)

    return lambda: on_each_part(size, serve)


def receive(file: int, size: int, address: str, way: str) -> Callable[[], None]:
    memory = warm(size, file if way == "replica" else -1)

    def fetch(at: int, end: int) -> None:
        buffer = memoryview(mmap.mmap(-1, BUFFER_BYTES))
        with socket.create_connection((address, PORT)) as connection:
            connection.sendall(f"{at} {end}\n".encode())
            while at < end:
                count = connection.recv_into(memory[at:end] if way == "replica" else buffer)
                if count == 0:
                    raise ConnectionError("the sender has ended early")
                at += count if way == "replica" else os.pwrite(file, buffer[:count], at)

    def work() -> None:
        on_each_part(size, fetch)
        if way == "restore":
            on_each_part(size, lambda at, end: os.preadv(file, [memory[at:end]], at))

    return work


def main() -> None:
    folder, size, *receiver = sys.argv[1:]
    with tempfile.TemporaryFile(dir=folder) as file:
        file.truncate(int(size))
        slot = file.fileno(), int(size)
        work = receive(*slot, *receiver) if receiver else send(*slot)
        print("ready", flush=True)
        begun, cpu = time.perf_counter(), time.process_time()
        work()
        spent = {"seconds": time.perf_counter() - begun, "cpu": time.process_time() - cpu}
    print(json.dumps(spent))


if __name__ == "__main__":
    main()
