# SPDX-License-Identifier: Apache-2.0
"""The addresses and the stores through which replicas find each other."""

import socket
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar
from urllib.parse import urlsplit

import torch.distributed as dist

from ..._frameworks import addresses, door, guarded_store, log, trust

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
        return addresses.towards(host, port)
    except OSError as error:
        raise ConnectionError(f"scape: no route to the Lighthouse at {host} ({error})") from error


def listen_on(address: str) -> socket.socket:
    """Listens on a free port. Raises ValueError if `address` is a wildcard or is not local."""
    try:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        if socket.getaddrinfo(address, 0, family)[0][4][0] in ("0.0.0.0", "::"):
            raise OSError("the others cannot connect to it")
        return addresses.listen_on(address)
    except (OSError, TypeError) as error:
        raise ValueError(
            f"scape: address is {address!r}, expected one of this machine's ({error})"
        ) from error


def open_store(host: str, port: int, secret: trust.Secret, timeout: timedelta) -> dist.TCPStore:
    """Connects to a store. Fails quickly if the server is gone, whereas torch alone would retry
    until the timeout."""
    try:
        admitted = door.knock((host, port), secret, PROBE_SECONDS)
    except (OSError, ValueError) as error:
        raise dist.DistNetworkError(f"the store at {host}:{port} fails: {error}") from error
    return guarded_store.client(admitted, secret, timeout)


def _reaches(store: Sequence[Any], secret: trust.Secret) -> bool:
    try:
        door.knock((store[0], store[1]), secret, PROBE_SECONDS).close()
    except PermissionError as error:
        log.warning("scape: no connection to the replica at %s: %s", store[0], str(error))
        return False
    except (OSError, ValueError):  # A malformed host name raises ValueError.
        return False
    return True


def at_once(call: Callable[[Any], T], peers: Sequence[Any]) -> list[T]:
    with ThreadPoolExecutor(len(peers) or 1) as pool:
        return [*pool.map(call, peers)]


def unreachable(stores: Mapping[str, Sequence[Any]], secret: trust.Secret) -> list[str]:
    reached = at_once(partial(_reaches, secret=secret), [*stores.values()])
    return [name for name, is_reached in zip(stores, reached) if not is_reached]
