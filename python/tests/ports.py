"""Ports for servers that a test starts in other processes.

A port that was free a moment ago is not free when a rank has imported torch: the kernel may have
given it to a test that runs beside this one.
"""

from __future__ import annotations

import collections
import socket

_reserved: collections.deque[socket.socket] = collections.deque()


def reserve() -> int:
    """A TCP port that the kernel gives to nobody until 32 more were reserved.

    A server that names the port and sets SO_REUSEADDR can still listen there, because this socket
    does not.
    """
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    _reserved.append(holder)
    if len(_reserved) > 32:
        _reserved.popleft().close()
    return int(holder.getsockname()[1])
