"""Chooses the address and the port of a job's own agent. Sends no packet."""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import os
import re
import socket
import struct
from pathlib import Path

from tierkeep._base._files import read
from tierkeep.errors import InvalidError, UnavailableError

_VARIABLES = ("TIERKEEP_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")
_SIOCGIFADDR = 0x8915


def _addresses() -> dict[str, str]:
    """One address for each interface that has any, IPv4 if possible."""
    found = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", os.fsencode(name)))
                found[name] = socket.inet_ntoa(answer[20:24])
    for line in (read(Path("/proc/net/if_inet6")) or "").splitlines():
        address = ipaddress.IPv6Address(int(line.split()[0], 16))
        if not address.is_link_local:
            found.setdefault(line.split()[-1], str(address))
    return found


def matching(text: str, names: list[str]) -> list[str]:
    """The interfaces that `text` names in NCCL's syntax: prefixes, `=` for whole names, and `^`
    for all others.
    """
    words, is_exact = text.lstrip("^=").split(","), text.lstrip("^").startswith("=")
    named = [word for word in words if word in names]
    named += [name for word in words for name in names if name.startswith(word) and not is_exact]
    return [name for name in names if name not in (*named, "lo")] if text[:1] == "^" else named


def named_address() -> str | None:
    """The address of the interface that a variable names."""
    addresses = _addresses()
    for variable in _VARIABLES:
        if text := os.environ.get(variable):
            if names := matching(text, list(addresses)):
                return addresses[names[0]]
            if variable.startswith("TIERKEEP"):
                raise InvalidError(
                    f"{variable} = {text!r}: {os.uname().nodename} has no such interface with an "
                    f"address, only {', '.join(addresses)}"
                )
    return None


def address_towards(host: str | None) -> str | None:
    """This node's address on the way to `host`."""
    with contextlib.suppress(OSError):
        routes = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM) if host else []
        for family, kind, _, _, target in sorted(routes, key=lambda route: route[0]):
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(target)
                return str(probe.getsockname()[0])
    return None


def is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback


def usual_address() -> str:
    """That of this host's name, or else of its first interface."""
    found = [address_towards(os.uname().nodename), *_addresses().values()]
    return next((it for it in found if it and not is_loopback(it)), "127.0.0.1")


def reserve_port(address: str) -> socket.socket:
    """A socket that keeps the kernel from giving its port away until the agent listens there."""
    text = os.environ.get("TIERKEEP_JOB_PORTS", "")
    given = re.fullmatch(r"(\d+)(?:-(\d+))?", text.strip())
    ports = range(int(given[1]), int(given[2] or given[1]) + 1) if given else [0] * 16
    if text and not (ports and ports[0] > 0 and ports[-1] < 65536):
        raise InvalidError(f"TIERKEEP_JOB_PORTS = {text!r}: must be ports, as in 9180-9189")
    family, why = socket.AF_INET6 if ":" in address else socket.AF_INET, ""
    for port in ports:
        tcp = socket.socket(family)
        try:
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            tcp.bind((address, port))
            with socket.socket(family, socket.SOCK_DGRAM) as udp:
                udp.bind(tcp.getsockname())
        except OSError as error:
            tcp.close()
            why = str(error)
        else:
            return tcp
    raise UnavailableError(
        f"{os.uname().nodename} has no free port for the job's agent at {address} ({why}): each "
        f"job on a node needs one of TIERKEEP_JOB_PORTS = {text!r}"
    )
