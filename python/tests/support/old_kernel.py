"""Runs a command with a filter of system calls that makes the kernel look older."""

from __future__ import annotations

import ctypes
import errno
import os
import sys

_LIBRARY = "libseccomp.so.2"
_ALLOW = 0x7FFF0000
_ERRNO = 0x00050000
_EQUAL = 4
_SO_PEERPIDFD = 77
_SO_PEERGROUPS = 59
_OPTIONAL = (
    "fallocate", "pidfd_open", "pidfd_send_signal", "cachestat", "mincore", "mbind", "statx",
    "get_mempolicy", "sched_setaffinity", "setfsuid", "sync_file_range", "fadvise64",
)  # fmt: skip
#: MADV_HUGEPAGE, MADV_POPULATE_READ, MADV_POPULATE_WRITE and MADV_COLLAPSE.
_OPTIONAL_ADVICE = (14, 22, 23, 25)


class _Argument(ctypes.Structure):
    _fields_ = (
        ("index", ctypes.c_uint),
        ("compare", ctypes.c_int),
        ("a", ctypes.c_uint64),
        ("b", ctypes.c_uint64),
    )


class Filter:
    """Allows what is not refused."""

    def __init__(self) -> None:
        self._library = ctypes.CDLL(_LIBRARY)
        self._library.seccomp_init.restype = ctypes.c_void_p
        self._context = ctypes.c_void_p(self._library.seccomp_init(_ALLOW))
        assert self._context, _LIBRARY

    def refuse(self, name: str, why: int, *arguments: _Argument) -> None:
        number = self._library.seccomp_syscall_resolve_name(name.encode())
        if number == -1:  # Too new for the library as well.
            return
        add = self._library.seccomp_rule_add_array
        given = (_Argument * len(arguments))(*arguments)
        done = add(self._context, ctypes.c_uint32(_ERRNO | why), number, len(arguments), given)
        # Calls that this architecture has not are no fault.
        assert done in (0, -errno.EDOM, -errno.EOPNOTSUPP), (name, done)

    def load(self) -> None:
        """In force from here on, also for what is executed."""
        done = self._library.seccomp_load(self._context)
        if done != 0:
            raise OSError(-done, "seccomp_load")


def before_6_5() -> Filter:
    """As on Linux before 6.5, which gives nobody a pidfd of the process at a socket's other end."""
    made = Filter()
    made.refuse("getsockopt", errno.ENOPROTOOPT, _Argument(2, _EQUAL, _SO_PEERPIDFD, 0))
    return made


def minimal(why: int) -> Filter:
    """Also refuses, with the error `why`, the calls that old kernels and sandboxes may lack."""
    made = before_6_5()
    made.refuse("getsockopt", errno.ENOPROTOOPT, _Argument(2, _EQUAL, _SO_PEERGROUPS, 0))
    made.refuse("renameat2", errno.ENOSYS)
    for name in _OPTIONAL:
        made.refuse(name, why)
    for advice in _OPTIONAL_ADVICE:
        made.refuse("madvise", why, _Argument(2, _EQUAL, advice, 0))
    return made


if __name__ == "__main__":
    # python old_kernel.py [--minimal=ERRNO] COMMAND
    if sys.argv[1].startswith("--minimal="):
        minimal(getattr(errno, sys.argv.pop(1).partition("=")[2])).load()
    else:
        before_6_5().load()
    os.execvp(sys.argv[1], sys.argv[1:])
