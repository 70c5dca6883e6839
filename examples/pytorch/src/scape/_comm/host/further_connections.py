# SPDX-License-Identifier: Apache-2.0
"""Opens further gloo connections between the ranks of a group.

Each comes from a backend of its own, which has one connection per peer and no worker thread. The
backends connect concurrently, and their addresses travel in one message instead of through a store.
"""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from ..._torch import c10d
from ..connections import disconnect
from . import descriptors, listeners
from .sockets import adopt_gloo, new_ticket
from .trust import Secret

BACKENDS_PER_THREAD = 16  # These share a gloo device: one thread and one listening socket.
FILES_PER_DEVICE = 4  # These are its listener, its event loop and the two ends of a pipe.
CONNECT_TIMEOUT = timedelta(seconds=60)
GLOO_CONNECT_TIMEOUTS = 5  # gloo waits this many of its timeouts for a connection.
POLL_SECONDS = 0.002


def _interfaces() -> list[str]:
    return os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")


def _threads(count: int, address: str | None) -> int:
    if "GLOO_ENABLE_RANK_AS_SEQUENCE_NUMBER" in os.environ:  # A device then has only one backend.
        return count
    return max(-(-count // BACKENDS_PER_THREAD), 1 if address else len(_interfaces()))


def _devices(count: int, address: str | None) -> list[Any]:
    """Returns a gloo device for each backend. They take turns among the network interfaces."""
    interfaces, threads = _interfaces(), _threads(count, address)
    made = [c10d.new_gloo_device(address, interfaces[i % len(interfaces)]) for i in range(threads)]
    return [made[i % threads] for i in range(count)]


class _Opening:
    """Makes one backend on a thread, since its constructor blocks until it has connected."""

    def __init__(self, rank: int, size: int, timeout: timedelta, device: Any) -> None:
        self._store, self._key = dist.HashStore(), c10d.gloo_address_key(rank)
        self._backend: Any = None

        def connect() -> None:
            with suppress(RuntimeError):
                self._backend = c10d.new_gloo_for_sends(self._store, rank, size, timeout, device)

        self._thread = threading.Thread(target=connect, name="scape-connect", daemon=True)
        self._thread.start()

    def address(self) -> bytes:
        """Waits until the backend listens. Returns nothing if it has failed."""
        while not self._store.check([self._key]):
            if not self._thread.is_alive():
                return b""
            self._thread.join(POLL_SECONDS)
        return bytes(self._store.get(self._key))

    def connect_to(self, addresses: list[bytes]) -> None:
        for rank, address in enumerate(addresses):
            self._store.set(c10d.gloo_address_key(rank), address)

    def backend(self) -> Any:
        """Waits for the backend, which is None if it could not connect."""
        self._thread.join()
        return self._backend


def open_backends(
    count: int,
    rank: int,
    size: int,
    timeout: timedelta,
    address: str | None,
    gather: Callable[[Any], list[Any]],
) -> list[Any]:
    """Collective. Returns `count` connected and tuned backends, or none on all ranks if any rank
    cannot open them, for example for lack of file descriptors.

    `address` is where to listen, or None for torch's default. `gather` all-gathers plain data.
    """
    openings: list[_Opening] = []
    if not descriptors.shortage(count * (size - 1) + FILES_PER_DEVICE * _threads(count, address)):
        with suppress(RuntimeError):
            limit = min(timeout / 2, CONNECT_TIMEOUT) / GLOO_CONNECT_TIMEOUTS
            openings = [_Opening(rank, size, limit, each) for each in _devices(count, address)]
    tickets, every = zip(*gather((new_ticket(), [each.address() for each in openings])))
    if not all(len(theirs) == count and all(theirs) for theirs in every):
        return []
    for opening, addresses in zip(openings, zip(*every)):
        opening.connect_to([*addresses])
    backends = [backend for each in openings if (backend := each.backend()) is not None]
    if all(gather(len(backends) == count)):
        try:
            listeners.close(adopt_gloo(backends, Secret(tickets[0], ""), timeout))
        except (PermissionError, RuntimeError):
            backends = []
    if all(gather(len(backends) == count)):
        return backends
    for backend in backends:
        disconnect(backend)
    return []
