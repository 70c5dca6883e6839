# SPDX-License-Identifier: Apache-2.0
"""The addresses and the stores through which replicas find each other."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any, TypeVar
from urllib.parse import urlsplit

import torch.distributed as dist

T = TypeVar("T")

# Timeout for connecting to a peer. It allows for a lost SYN, which TCP resends after one second.
PROBE_SECONDS = 2.5


def endpoint_of(lighthouse: object) -> tuple[str, int]:
    """Returns the host and port of a URL "http://host:port". Raises ValueError for other values."""
    try:
        parts = urlsplit(lighthouse) if isinstance(lighthouse, str) else None
        if parts and parts.scheme == "http" and parts.hostname and parts.port:
            return parts.hostname, parts.port
    except ValueError:
        pass
    raise ValueError(f"scape: lighthouse is {lighthouse!r}, expected 'http://<host>:<port>'")


def address_towards(host: str, port: int) -> str:
    """Returns the local address through which this machine reaches `host`. Sends no packet."""
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
        family, kind, _, _, target = min(found, key=lambda entry: entry[0] != socket.AF_INET)
        with socket.socket(family, kind) as probe:
            probe.connect(target)
            return str(probe.getsockname()[0])
    except OSError as error:
        raise ConnectionError(f"scape: no route to the Lighthouse at {host} ({error})") from error


def listen_on(address: str) -> socket.socket:
    """Listens on a free port. Raises ValueError if `address` is a wildcard or is not local."""
    try:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        if socket.getaddrinfo(address, 0, family)[0][4][0] in ("0.0.0.0", "::"):
            raise OSError("the others cannot connect to it")
        return socket.create_server((address, 0), family=family)
    except (OSError, TypeError) as error:
        raise ValueError(
            f"scape: address is {address!r}, expected one of this machine's ({error})"
        ) from error


def new_store(address: str) -> dist.TCPStore:
    """Starts a TCPStore server that listens only on `address`. If TCPStore made its own socket, it
    would listen on all interfaces."""
    listener = listen_on(address)
    port = listener.getsockname()[1]
    how = {"is_master": True, "wait_for_workers": False, "master_listen_fd": listener.detach()}
    return dist.TCPStore(address, port, **how)


def open_store(host: str, port: int, timeout: timedelta) -> dist.TCPStore:
    """Connects to a TCPStore. Fails quickly if the server is gone, whereas torch alone would retry
    until the timeout."""
    if not _reaches((host, port)):
        raise dist.DistNetworkError(f"the store at {host}:{port} does not answer")
    return dist.TCPStore(host, port, timeout=timeout)


def _reaches(store: Sequence[Any]) -> bool:
    try:
        socket.create_connection((store[0], store[1]), PROBE_SECONDS).close()
    except (OSError, ValueError):  # A malformed host name raises ValueError.
        return False
    return True


def at_once(call: Callable[[Any], T], peers: Sequence[Any]) -> list[T]:
    with ThreadPoolExecutor(len(peers) or 1) as pool:
        return [*pool.map(call, peers)]


def unreachable(stores: Mapping[str, Sequence[Any]]) -> list[str]:
    return [name for name, ok in zip(stores, at_once(_reaches, [*stores.values()])) if not ok]
