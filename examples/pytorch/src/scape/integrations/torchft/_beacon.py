# SPDX-License-Identifier: Apache-2.0
"""Two ports on which a replica listens for as long as it has a run's state.

The kernel accepts connections for a stopped process and refuses them for one that has ended, which
the Lighthouse cannot tell apart. Another program may get one of the ports later, but hardly both.
The first also answers a line of JSON. A beacon is written as "host,port,port".
"""

from __future__ import annotations

import json
import os
import socket
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from .network import PROBE_SECONDS

LONGEST_LINE = 1 << 20
KEEPALIVE = {"TCP_KEEPIDLE": 5, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}
_BAD_LINE = (OSError, ValueError, RecursionError)

_listeners: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def _close_inherited() -> None:
    """A data loader's worker may outlive its replica."""
    for listener in [*_listeners]:
        listener.close()


os.register_at_fork(after_in_child=_close_inherited)


def _send(connection: socket.socket, value: object) -> None:
    connection.sendall(json.dumps(value).encode() + b"\n")


def _receive(connection: socket.socket) -> Any:
    with connection.makefile("rb") as file:
        return json.loads(file.readline(LONGEST_LINE))


def _connect(beacon: str, which: int) -> socket.socket:
    host, *ports = beacon.split(",")
    return socket.create_connection((host, int(ports[which])), PROBE_SECONDS)


class Beacon:
    """It refuses connections until open()."""

    def __init__(self, address: str, answer: Callable[[Any], object]) -> None:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self._sockets = [socket.socket(family), socket.socket(family)]
        for each in self._sockets:
            each.bind((address, 0))
            _listeners.add(each)
        self.ports: list[int] = [each.getsockname()[1] for each in self._sockets]
        self._answer, self._closed = answer, threading.Event()
        self._thread = threading.Thread(target=self._serve, name="scape-beacon", daemon=True)

    def open(self) -> None:
        if self._thread.ident is None:
            for each in self._sockets:
                each.listen(socket.SOMAXCONN)
                each.settimeout(PROBE_SECONDS)
            self._thread.start()

    def close(self) -> None:
        self._closed.set()
        if self._thread.ident is not None:
            with suppress(OSError):
                self._sockets[0].shutdown(socket.SHUT_RDWR)  # wakes the thread
            self._thread.join()
        for each in self._sockets:
            each.close()

    def _serve(self) -> None:
        while not self._closed.wait(0.001):
            with suppress(*_BAD_LINE), self._sockets[0].accept()[0] as connection:
                connection.settimeout(PROBE_SECONDS)
                _send(connection, self._answer(_receive(connection)))


def ask(beacon: str, question: object) -> Any:
    """Returns None if there is no answer."""
    with suppress(*_BAD_LINE), _connect(beacon, 0) as connection:
        _send(connection, question)
        return _receive(connection)
    return None


class Watch:
    """Keeps one connection to a beacon, since many would fill a stopped process's backlog."""

    def __init__(self, beacon: str) -> None:
        self.beacon, self.has_ended = beacon, False
        self._connection: socket.socket | None = None

    def is_alive(self) -> bool:
        """If not, and unless it `has_ended`, its machine is gone or cut off."""
        if self._connection is not None:
            try:
                self._connection.recv(1)
            except OSError as error:
                if isinstance(error, BlockingIOError):
                    return True
            self.close()
        try:
            _connect(self.beacon, 0).close()
            self._connection = connection = _connect(self.beacon, 1)
        except (OSError, ValueError) as error:
            self.has_ended = isinstance(error, (ConnectionRefusedError, ValueError))
            return False
        connection.setblocking(False)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in KEEPALIVE.items():
            if hasattr(socket, name):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        return True

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
