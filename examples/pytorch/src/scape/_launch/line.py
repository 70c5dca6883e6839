# SPDX-License-Identifier: Apache-2.0
"""A node's connection to the hub, which lasts for one attempt."""

import json
import socket
import threading
import time
from contextlib import suppress
from enum import Enum
from typing import Any, NamedTuple

from .._comm.host.descriptors import hang_up

BEAT_SECONDS = 0.5
CHUNK_BYTES = 4096
# A connection to the hub's door begins with an attempt's token, to reach its store, or with this.
LINE_TOKEN = bytes(16)


class Kind(str, Enum):
    """The kinds of messages. Those without a comment on their content have a text, or nothing."""

    ARRIVAL = "arrival"  # A node's first message has an Arrival.
    REFUSAL = "refusal"
    START = "start"  # All nodes have come. It has a Start.
    # The hub passes the first of each of these two on to all nodes.
    STOP = "stop"  # A worker has saved and exited after SIGTERM.
    FAILURE = "failure"
    END = "end"  # A node's workers have ended. From the hub, it says that all nodes' have.
    LOSS = "loss"  # No one sends it. It stands for the end of the connection.


class Arrival(NamedTuple):
    node: int
    host: str
    launcher: str  # A random id tells a launcher that returns from another with its number.
    workers: int
    role: str
    restarts: int  # A replacement has counted none.
    nodes: int
    max_restarts: int


class Start(NamedTuple):
    restarts: int
    token: str
    store_port: int
    network_stack: str  # This is node 0's.
    first_rank: int
    ranks: int
    first_role_rank: int
    role_ranks: int


class Line:
    """Carries one JSON message per line of text. Empty lines are heartbeats, since TCP takes a
    quarter of an hour to notice a dead host or a cut link.

    Attributes:
        heard_at: when the other end last sent anything, by time.monotonic().
    """

    def __init__(self, connection: socket.socket, silent_time: float) -> None:
        connection.settimeout(silent_time)
        self.connection, self.heard_at = connection, time.monotonic()
        self._unread, self._sending, self._closed = b"", threading.Lock(), threading.Event()
        threading.Thread(target=self._beat, name="scape-beat", daemon=True).start()

    def send(self, kind: Kind, content: object = None) -> None:
        """Ignores a broken connection, which receive() reports."""
        self._write(json.dumps([kind, content]))

    def receive(self) -> tuple[Kind, Any]:
        while True:
            self._unread = self._unread.lstrip()
            if b"\n" in self._unread:
                text, self._unread = self._unread.split(b"\n", 1)
                kind, content = json.loads(text)
                return Kind(kind), content
            try:
                more = self.connection.recv(CHUNK_BYTES)
            except OSError:
                more = b""
            if not more:
                silence = time.monotonic() - self.heard_at
                is_silent = silence > 4 * BEAT_SECONDS
                return Kind.LOSS, f"was silent for {silence:.0f} s" if is_silent else "has left"
            self._unread, self.heard_at = self._unread + more, time.monotonic()

    def close(self) -> None:
        """Any thread may call it. The socket's owner still closes the socket."""
        self._closed.set()
        hang_up(self.connection)

    def _write(self, text: str) -> None:
        with self._sending, suppress(OSError):
            self.connection.sendall(f"{text}\n".encode())

    def _beat(self) -> None:
        while not self._closed.wait(BEAT_SECONDS):
            self._write("")
