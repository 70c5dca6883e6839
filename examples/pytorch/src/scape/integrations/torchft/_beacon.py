# SPDX-License-Identifier: Apache-2.0
"""A beacon is a pair of TCP ports on which a replica listens while it holds a run's state.

The Lighthouse cannot tell a suspended process from one that has exited. A beacon can, because the
kernel accepts connections for the former and refuses them for the latter. There are two ports
because another program may later reuse one of them, but hardly both. The first port also answers
handover requests, each one line of JSON, from those who prove the secret. The second never sends or
reads a byte. A beacon's address is written "host,port,port".
"""

import json
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ..._frameworks import descriptors, door, trust
from .network import PROBE_SECONDS

LONGEST_LINE = 1 << 20
KEEPALIVE = {"TCP_KEEPIDLE": 5, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}
_BAD_LINE = (OSError, ValueError, RecursionError)


def _send(connection: socket.socket, value: object) -> None:
    connection.sendall(json.dumps(value).encode() + b"\n")


def _receive(connection: socket.socket) -> Any:
    with connection.makefile("rb") as file:
        return json.loads(file.readline(LONGEST_LINE))


def _connect(beacon: str, which: int) -> socket.socket:
    host, *ports = beacon.split(",")
    return socket.create_connection((host, int(ports[which])), PROBE_SECONDS)


class Beacon:
    """This replica's two listening ports. They are reserved at once, but refuse connections until
    open() is called."""

    def __init__(self, address: str, secret: trust.Secret, answer: Callable[[Any], object]) -> None:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self._sockets = [socket.socket(family), socket.socket(family)]
        for each in self._sockets:
            each.bind((address, 0))
            # A data loader's worker that outlives its replica would make it look alive.
            descriptors.keep_from_children(descriptors.handle_of(each.fileno()))
        self.ports: list[int] = [each.getsockname()[1] for each in self._sockets]
        self._secret, self._answer = secret, answer
        self._door: door.Door | None = None

    def open(self) -> None:
        if self._door is None:
            for each in self._sockets:
                each.listen(socket.SOMAXCONN)
            self._door = door.Door(self._sockets[0], self._secret, self._serve)

    def close(self) -> None:
        if self._door is not None:
            self._door.close()
        for each in self._sockets:
            each.close()

    def _serve(self, connection: socket.socket) -> None:
        with suppress(*_BAD_LINE):
            connection.settimeout(PROBE_SECONDS)
            _send(connection, self._answer(_receive(connection)))


def ask(beacon: str, secret: trust.Secret, question: object) -> Any:
    """Sends `question` to a peer's beacon. Returns the answer, or None if there is none."""
    with suppress(*_BAD_LINE), _connect(beacon, 0) as connection:
        door.enter(connection, secret)
        _send(connection, question)
        return _receive(connection)
    return None


class Watch:
    """Monitors whether a peer's process exists. It keeps one connection to the peer's beacon open,
    because repeated connections would fill the listen backlog of a suspended process."""

    def __init__(self, beacon: str) -> None:
        self.beacon, self.has_ended = beacon, False
        self._connection: socket.socket | None = None

    def is_alive(self) -> bool:
        """Returns whether the peer's process exists, even if suspended. After False, `has_ended` is
        True if the process has exited, and False if its machine is down or unreachable."""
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
