"""Runs the host's commands in a guest. Both directions are lines of JSON on a virtual serial port.

Python code runs in a fork of this process, because imports take many seconds under emulation.
"""

import atexit
import ctypes
import glob
import importlib
import json
import os
import sys
import threading

PR_SET_DUMPABLE = 4
port = os.open(glob.glob("/dev/vport*")[0], os.O_RDWR)
output, sending = os.fdopen(port, "w", buffering=1, closefd=False), threading.Lock()
sys.path += ["/lab", "/usr/lib/python3/dist-packages"]
os.environ.clear()
os.environ.update(
    PATH="/lab/bin:/usr/sbin:/usr/bin",
    PYTHONPATH="/lab",
    PYTHONUNBUFFERED="1",
    OMP_NUM_THREADS="1",
    HOME="/home/user",
    LANG="C.UTF-8",
)
os.chdir("/tmp")


def send(number: int, line_or_code: str | int) -> None:
    with sending:
        output.write(json.dumps([number, line_or_code]) + "\n")


def child(pipe: int, command: str, is_python: bool, uid: int, cgroup: str | None) -> None:
    os.setsid()
    for old, new in ((os.open(os.devnull, os.O_RDONLY), 0), (pipe, 1), (pipe, 2)):
        os.dup2(old, new)
    os.closerange(3, 1024)
    if cgroup:
        with open(f"/sys/fs/cgroup/{cgroup}/cgroup.procs", "w") as file:
            file.write("0")
    os.setgroups([])
    os.setgid(uid)
    os.setuid(uid)
    if not is_python:
        os.execvp("sh", ["sh", "-c", command])
    ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 1, 0, 0, 0)  # As after an exec.
    sys.stdout = os.fdopen(1, "w", buffering=1)
    code = 0
    try:
        exec(command, {"__name__": "__main__"})
    except SystemExit as end:
        code = end.code or 0
    except BaseException as error:
        print(f"{type(error).__name__}: {error}")
        code = 1
    atexit._run_exitfuncs()
    os._exit(code)


def follow(number: int, pid: int, pipe: int) -> None:
    for line in os.fdopen(pipe, errors="replace"):
        send(number, line.rstrip("\n"))
    send(number, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))


send(0, 0)
for request in os.fdopen(port, closefd=False):
    number, command, is_python, *who = json.loads(request)
    if is_python:
        for module in ("argparse", "numpy", "tierkeep"):
            importlib.import_module(module)
    ours, theirs = os.pipe()
    if (pid := os.fork()) == 0:
        child(theirs, command, is_python, *who)
    os.close(theirs)
    threading.Thread(target=follow, args=(number, pid, ours)).start()
