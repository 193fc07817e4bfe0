"""Ports for servers that a test starts in other processes.

A port that was free a moment ago is not free when a rank has imported torch: the kernel may have
given it to a test that runs beside this one.
"""

from __future__ import annotations

import collections
import socket

_reserved: collections.deque[socket.socket] = collections.deque()


def reserve() -> int:
    """A TCP port that the kernel gives to nobody until 64 more were reserved.

    A server that names the port and sets SO_REUSEADDR can still listen there, because this socket
    does not.
    """
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    _hold(holder)
    return int(holder.getsockname()[1])


def reserve_exactly(port: int) -> bool:
    """Like `reserve`, for one port. False if it is in use, or reserved by any process."""
    holder = socket.socket()
    try:
        holder.bind(("127.0.0.1", port))  # Without SO_REUSEADDR, this fails beside another holder.
    except OSError:
        holder.close()
        return False
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    _hold(holder)
    return True


def _hold(holder: socket.socket) -> None:
    _reserved.append(holder)
    if len(_reserved) > 64:
        _reserved.popleft().close()
