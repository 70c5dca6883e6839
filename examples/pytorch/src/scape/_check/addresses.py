# SPDX-License-Identifier: Apache-2.0
"""Predicts the address that gloo or NCCL will advertise to its peers; neither has an API for it."""

from __future__ import annotations

import fcntl
import ipaddress
import os
import socket
import struct
from contextlib import suppress
from pathlib import Path

SIOCGIFFLAGS, SIOCGIFADDR, IFF_RUNNING = 0x8913, 0x8915, 0x40  # Linux's values for interface ioctls
NCCL_PREFERENCE = "ib", "^docker,lo,virbr", "docker", "lo", "virbr"


def variable_of(backend: str) -> str:
    return f"{backend.upper()}_SOCKET_IFNAME"


def is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return address == "localhost"


def listen_on(address: str, port: int = 0) -> socket.socket:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.create_server((address, port), family=family, backlog=socket.SOMAXCONN)


def network_stack() -> str:
    """Returns an id that is equal for processes that share a loopback interface. The host name is
    only a fallback, since it need not be unique.
    """
    with suppress(OSError):
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()
        return boot + os.readlink("/proc/self/ns/net")
    return socket.gethostname()


def interfaces() -> dict[str, str]:
    """The first address of each running interface, IPv4 before IPv6."""
    found = {}
    with socket.socket() as any_socket:
        for _, name in socket.if_nameindex():
            request = struct.pack("40s", name.encode())
            with suppress(OSError):  # the interface has no IPv4 address
                flags = struct.unpack_from("H", fcntl.ioctl(any_socket, SIOCGIFFLAGS, request), 16)
                if flags[0] & IFF_RUNNING:
                    answer = fcntl.ioctl(any_socket, SIOCGIFADDR, request)
                    found[name] = socket.inet_ntoa(answer[20:24])
    with suppress(OSError):
        for line in Path("/proc/net/if_inet6").read_text().splitlines():
            digits, *_, name = line.split()
            if not (address := ipaddress.IPv6Address(int(digits, 16))).is_link_local:
                found.setdefault(name, str(address))
    return found


def _of_host_name() -> str:
    with suppress(OSError):
        for *_, target in socket.getaddrinfo(socket.gethostname(), 0, type=socket.SOCK_STREAM):
            with suppress(OSError), listen_on(str(target[0])):
                return str(target[0])
    return "127.0.0.1"


def _nccl_selects(pattern: str, name: str) -> bool:
    listed = pattern.removeprefix("^")
    entries = tuple(filter(None, listed.removeprefix("=").split(",")))
    matches = name in entries if listed.startswith("=") else name.startswith(entries)
    return matches != pattern.startswith("^")


def advertised(backend: str, known: dict[str, str]) -> str:
    """Returns the address on which the backend will listen. `known` maps interface names to
    addresses. Raises ValueError if the backend would find no usable interface.
    """
    chosen = os.environ.get(variable_of(backend), "")
    if backend == "nccl":
        patterns = (chosen,) if chosen else NCCL_PREFERENCE
        names = [name for pattern in patterns for name in known if _nccl_selects(pattern, name)]
    elif chosen:
        names = chosen.split(",")
    else:
        return _of_host_name()
    if not names or not known.keys() >= set(names):
        raise ValueError(
            f"{variable_of(backend)} is {chosen!r}, but the interfaces are {', '.join(known)}"
        )
    return known[names[0]]
