"""Python scripts in processes of their own.

Importing a framework takes seconds, so a script that imports one is forked from a server that has
done so (`fork_server`). It is a real process with the test's environment, and it imports tierkeep
itself. Unlike a new interpreter, it finds all that `SERVERS` lists imported, shares its hash seed
with its siblings, and does not destroy its objects at exit: a file that it leaves open is not
flushed.

A script gets a new interpreter if it imports no framework, if it looks at `sys.modules`, or with
`fresh=True`. JAX reads its `JAX_` variables on import, so a script sets those with `jax.config`.
"""

from __future__ import annotations

import ast
import contextlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, TypeAlias

import fork_server
import ports

if TYPE_CHECKING:  # `make test-packages` imports this module on Python 3.10.
    from typing import Self

HERE = Path(__file__).parent

#: The servers, by the module that a script imports, with what each imports. The first match counts.
#: JAX's devices do not survive a fork, but no import creates them.
SERVERS = {
    "transformers": ["transformers.trainer"],
    "accelerate": ["accelerate"],
    "lightning": ["lightning.pytorch"],
    "deepspeed": ["deepspeed"],
    "torch.distributed.checkpoint": ["torch.distributed.checkpoint"],
    "torch": ["torch", "torch._dynamo", "old_torch"],  # The first optimizer imports the second.
    "orbax": ["orbax.checkpoint"],
    "jax": ["jax"],
}
#: The server that another one is forked from.
_PARENTS = dict.fromkeys(SERVERS, "torch") | {"torch": None, "orbax": "jax", "jax": None}

#: Prefixes of the variables that are read at start or on import: other values need another server.
_READ_BY_TORCH = ("PYTHON", "LD_", "OMP_", "MKL_", "TORCH_")
_READ_BY_TRAINERS = (*_READ_BY_TORCH, "HF_", "TRANSFORMERS_", "DS_ACCELERATOR")
_READ_BY_JAX = ("PYTHON", "LD_", "JAX_")
_READ_BY = {"torch": _READ_BY_TORCH, "jax": _READ_BY_JAX, "orbax": _READ_BY_JAX}

_ENVIRONMENT = dict(os.environ)  # Before a test has changed it.
_servers: dict[tuple[object, ...], tuple[socket.socket, Process | subprocess.Popen[bytes]]] = {}
_servers_lock = threading.RLock()
#: The servers outlive the test that has started them.
SERVER_PIDS: set[int] = set()


class Forked:
    """A child of a fork server, with the interface of a `subprocess.Popen` with text pipes."""

    def __init__(
        self, server: socket.socket, request: fork_server.Request, streams: Sequence[int | None]
    ) -> None:
        """`streams`: descriptors for its input, output and errors; None for a new pipe."""
        self.args = [request.get("file") or "-c", *request.get("arguments", ())]
        self.returncode: int | None = None
        self._readers: list[threading.Thread] = []
        self._output = ["", ""]
        ours: list[IO[Any] | None] = []
        theirs: list[int] = []
        for given, mode in zip([*streams, None], ("w", "r", "r", "rb"), strict=True):
            if given is None:
                read, write = os.pipe()
                own, other = (write, read) if mode == "w" else (read, write)
                ours.append(os.fdopen(own, mode, buffering=0 if mode == "rb" else -1))
                theirs.append(other)
            else:
                ours.append(None)
                theirs.append(os.dup(given))
        self.stdin, self.stdout, self.stderr, self._status = ours
        try:
            socket.send_fds(server, [json.dumps(request).encode()], theirs)
        finally:
            for descriptor in theirs:
                os.close(descriptor)
        self.pid = self._next_number()

    def _next_number(self) -> int:
        assert self._status is not None
        number = self._status.read(4)
        assert number, "the fork server has ended"
        return int.from_bytes(number, "little", signed=True)

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            assert self._status is not None
            status = select.poll()
            status.register(self._status, select.POLLIN)
            if not status.poll(None if timeout is None else 1000 * timeout):
                raise subprocess.TimeoutExpired(self.args, timeout or 0)
            self.returncode = self._next_number()
            self._status.close()
        return self.returncode

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _read(self, index: int, stream: IO[str] | None) -> None:
        if stream is not None and not stream.closed:
            with stream:
                self._output[index] = stream.read()

    def communicate(
        self, input: str | None = None, timeout: float | None = None
    ) -> tuple[str, str]:
        end = None if timeout is None else time.monotonic() + timeout
        if not self._readers:
            for job in enumerate((self.stdout, self.stderr)):
                self._readers.append(threading.Thread(target=self._read, args=job, daemon=True))
                self._readers[-1].start()
        if self.stdin is not None and not self.stdin.closed:
            with contextlib.suppress(BrokenPipeError), self.stdin:
                self.stdin.write(input or "")
        self.wait(timeout)
        for reader in self._readers:
            reader.join(None if end is None else max(0, end - time.monotonic()))
            if reader.is_alive():
                raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return self._output[0], self._output[1]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.communicate()


Process: TypeAlias = "Forked | subprocess.Popen[str]"


def _server(name: str, environment: Mapping[str, str]) -> socket.socket:
    """The socket of a server, which is started if this process has none yet."""
    prefixes, parent = _READ_BY.get(name, _READ_BY_TRAINERS), _PARENTS[name]
    read = {key: value for key, value in environment.items() if key.startswith(prefixes)}
    key = (name, *sorted(read.items()))
    with _servers_lock:
        if key in _servers:
            return _servers[key][0]
        own = {k: v for k, v in _ENVIRONMENT.items() if not k.startswith(prefixes)} | read
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        read_end, write_end = os.pipe()
        process: Process | subprocess.Popen[bytes]
        with theirs, open(write_end, "w") as log:
            if parent is None:
                command = [sys.executable, fork_server.__file__, *SERVERS[name]]
                process = subprocess.Popen(command, stdin=theirs, stdout=log, stderr=log, env=own)
            else:
                request = {"preload": SERVERS[name], "environment": own}
                streams = (theirs.fileno(), write_end, write_end)
                process = Forked(_server(parent, environment), request, streams)
        SERVER_PIDS.add(process.pid)
        _wait_until_ready(name, read_end)
        _servers[key] = (ours, process)
        return ours


def stop_servers() -> None:
    """Waits for them, so that their children's CPU time counts as this process's."""
    while _servers:
        _, (ours, process) = _servers.popitem()  # Each was added after its parent.
        ours.shutdown(socket.SHUT_WR)
        process.wait()
        ours.close()


def _wait_until_ready(name: str, read_end: int) -> None:
    with open(read_end) as output:
        lines = []
        while (line := output.readline()) != fork_server.READY:
            assert line, f"the fork server for {name} did not start:\n{''.join(lines)}"
            lines.append(line)


class OwnServer:
    """A server of any interpreter. `module` may import JAX, but must not use a device."""

    def __init__(self, interpreter: str | Path, module: str, **variables: str) -> None:
        self._command = [interpreter, fork_server.__file__, module]
        self.variables = variables
        self._socket: socket.socket | None = None
        self._lock = threading.Lock()

    def _start(self) -> socket.socket:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        read_end, write_end = os.pipe()
        own = _ENVIRONMENT | self.variables
        with theirs, open(write_end, "w") as log:
            self._process = subprocess.Popen(
                self._command, stdin=theirs, stdout=log, stderr=log, env=own
            )
        SERVER_PIDS.add(self._process.pid)
        _wait_until_ready(str(self._command[-1]), read_end)
        return ours

    def python(
        self, source: str, *arguments: object, node: int | None = None, log: int | None = None,
        **variables: str,
    ) -> Forked:  # fmt: skip
        """`node`: a pid, as for `python_on_node`. `log`: a descriptor for output and errors."""
        with self._lock:
            self._socket = self._socket or self._start()
        request = _request(source, arguments, HERE, self.variables | variables) | {"node": node}
        return Forked(self._socket, request, (None, log, log))


def _server_name(source: str) -> str | None:
    if "sys.modules" in source:
        return None
    imported = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            imported += [f"{alias.name}." for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            imported.append(f"{node.module}.")
    matches = (name for name in SERVERS if any(one.startswith(f"{name}.") for one in imported))
    return next(matches, None)


def _request(
    script: str | Path, arguments: Sequence[object], cwd: Path, variables: Mapping[str, str]
) -> fork_server.Request:
    return {
        "source": script.read_text() if isinstance(script, Path) else textwrap.dedent(script),
        "file": str(script.absolute()) if isinstance(script, Path) else None,
        "arguments": [str(argument) for argument in arguments],
        "cwd": str(cwd),
        "environment": {"JAX_PLATFORMS": "cpu", **os.environ, **variables},
        "node": None,
    }


def python(
    script: str | Path, *arguments: object, cwd: Path = HERE, fresh: bool = False, **variables: str
) -> Process:
    """Starts source code or a file, with pipes, and with more environment `variables`."""
    request = _request(script, arguments, cwd, variables)
    environment, name = request["environment"], _server_name(request["source"])
    if name is not None and not fresh:
        return Forked(_server(name, environment), request, (None, None, None))
    what = [request["file"]] if request["file"] else ["-c", request["source"]]
    pipe = subprocess.PIPE
    return subprocess.Popen(
        [sys.executable, *what, *request["arguments"]],
        stdin=pipe, stdout=pipe, stderr=pipe, text=True, env=environment, cwd=cwd,
    )  # fmt: skip


def python_on_node(pid: int, script: Path, **variables: str) -> Forked:
    """Starts a file in the network and mount namespaces of `pid`, in a process group of its own.
    Its errors go where this process's do.
    """
    request = _request(script, (), Path("/"), variables) | {"node": pid}
    return Forked(_server("torch", request["environment"]), request, (None, None, 2))


def start(world: int, script: str, *arguments: object) -> list[Process]:
    """One process a rank, with torchrun's environment."""
    port = ports.reserve()
    return [
        python(
            script, *arguments,
            RANK=str(rank), WORLD_SIZE=str(world), MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port),
            GLOO_SOCKET_IFNAME="lo",
        )
        for rank in range(world)
    ]  # fmt: skip


class Ranks:
    """The processes of one start, as one process. Its output is that of the first rank."""

    def __init__(self, ranks: list[Process]) -> None:
        self._ranks = ranks

    def communicate(self, timeout: float) -> tuple[str, str]:
        results = [ended(rank, timeout) for rank in self._ranks]
        return results[0][1], "".join(log for _, _, log in results)

    def kill(self) -> None:
        for rank in self._ranks:
            rank.kill()

    def wait(self) -> int:
        return max((rank.wait() for rank in self._ranks), key=abs)


def ended(process: Process, seconds: float = 120) -> tuple[int, str, str]:
    """Its exit code, output and errors. It is killed if it has not ended in time."""
    try:
        out, err = process.communicate(timeout=seconds)
    finally:
        process.kill()
    return process.wait(), out, err


def completed(process: Process, seconds: float = 120) -> subprocess.CompletedProcess[str]:
    """`ended`, in the form that `subprocess.run` returns."""
    return subprocess.CompletedProcess(process.args, *ended(process, seconds))
