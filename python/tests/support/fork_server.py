"""Imports a framework once, and forks a process for each script. `processes` is its client.

Its standard input is a socket. Each message is a JSON request with four descriptors: the child's
input, output and errors, and a pipe to which the server writes the child's pid and later its exit
code. A request with `preload` makes the child a server too, with more modules imported. A server
ends, and kills its children, when its socket is closed.

A script ends as in any interpreter: threads are joined, `atexit` handlers run, and the exit code is
the same. Only the teardown of modules is left out, which would copy most of the server's memory.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import importlib
import json
import os
import select
import signal
import socket
import sys
import threading
import types
from typing import Any, NoReturn

Request = dict[str, Any]

READY = "the fork server is ready\n"


def preload(modules: list[str]) -> dict[str, str]:
    """Imports the modules. Returns the environment variables that they set."""
    before = set(os.environ)
    gc.disable()
    for module in modules:
        importlib.import_module(module)
    gc.freeze()  # Or a collection in a child copies every page that the imports have filled.
    gc.enable()
    assert "tierkeep" not in sys.modules, "each child must import tierkeep itself"
    sys.stderr.flush()
    print(f"\n{READY}", end="", flush=True)
    return {name: value for name, value in os.environ.items() if name not in before}


def serve() -> Request:
    """Returns only in a child, with the request that it was forked for."""
    client = socket.socket(fileno=os.dup(0))
    woken, wake = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(wake)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # After Ctrl-C, tests still wait for children.
    children: dict[int, int] = {}
    while True:
        if woken in select.select([client, woken], [], [])[0]:
            os.read(woken, 4096)
            _report_exits(children)
            continue
        message, descriptors, *_ = socket.recv_fds(client, 1 << 20, 4)
        if not message:
            for pid in children:
                os.kill(pid, signal.SIGKILL)
            os._exit(0)
        *streams, status = descriptors
        if (pid := os.fork()) == 0:
            break
        children[pid] = status
        _report(status, pid)
        for descriptor in streams:
            os.close(descriptor)

    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
    for descriptor in (client.detach(), woken, wake, *descriptors, *children.values()):
        os.close(descriptor)
    request: Request = json.loads(message)
    return request


def _report(status: int, number: int) -> None:
    with contextlib.suppress(BrokenPipeError):  # The test has dropped the process.
        os.write(status, number.to_bytes(4, "little", signed=True))


def _report_exits(children: dict[int, int]) -> None:
    for pid in list(children):
        ended, how = os.waitpid(pid, os.WNOHANG)
        if ended:
            _report(children[pid], os.waitstatus_to_exitcode(how))
            os.close(children.pop(pid))


def _enter_namespaces(pid: int) -> None:
    """As `nsenter --target PID --net --mount` does."""
    libc = ctypes.CDLL(None, use_errno=True)
    for kind in ("net", "uts", "mnt"):
        with open(f"/proc/{pid}/ns/{kind}") as namespace:
            if libc.setns(namespace.fileno(), 0) != 0:
                raise OSError(ctypes.get_errno(), f"cannot enter {namespace.name}")


def run(request: Request) -> NoReturn:
    """Runs a script as `python -c SOURCE` or `python FILE` does."""
    if request["node"] is not None:
        os.setpgid(0, 0)
        _enter_namespaces(request["node"])
        os.environ.pop("TIERKEEP_RAM_DIR", None)  # The node has its own /dev/shm.
    os.chdir(request["cwd"])
    # New interpreters have different seeds. With equal ones, a test could not tell whether a
    # generator was restored. `random` reseeds itself after a fork.
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    main, file = types.ModuleType("__main__"), request["file"]
    if file is not None:
        main.__file__ = file
    sys.argv = [file or "-c", *request["arguments"]]
    sys.path[0] = os.path.dirname(file or "")
    sys.modules["__main__"] = main
    code = _execute(request["source"], file or "<string>", main)
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):  # It is closed.
            stream.flush()
    if code is None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
    os._exit(code)


def _execute(source: str, name: str, main: types.ModuleType) -> int | None:
    """The exit code; None after Ctrl-C."""
    try:
        exec(compile(source, name, "exec", dont_inherit=True), vars(main))
    except SystemExit as ending:
        if ending.code is None or isinstance(ending.code, int):
            return ending.code or 0
        print(ending.code, file=sys.stderr)
        return 1
    except BaseException as error:
        sys.last_type, sys.last_value, sys.last_traceback = sys.exc_info()
        sys.last_exc = error
        sys.excepthook(*sys.exc_info())
        return None if isinstance(error, KeyboardInterrupt) else 1
    return 0


def main() -> None:
    request: Request = {"preload": sys.argv[1:]}
    set_by_imports: dict[str, str] = {}
    while "preload" in request:
        set_by_imports |= preload(request["preload"])
        request = serve()
        os.environ.clear()
        os.environ.update(set_by_imports | request["environment"])
    run(request)


if __name__ == "__main__":
    main()
