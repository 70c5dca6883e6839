# SPDX-License-Identifier: Apache-2.0
"""Plain TCP probes, which unlike a collective can tell which peer does not answer."""

from __future__ import annotations

import os
import socket
import threading
import time
from contextlib import suppress
from typing import NamedTuple

from .addresses import listen_on

PINGS = 5
LONG_BYTES = 1 << 14  # longer than a jumbo frame, so that the probe reveals MTU problems


class Endpoint(NamedTuple):
    """The address of a rank's echo server. The server identifies itself by sending `token`, since
    containers on two hosts may have the same address.
    """

    address: str
    port: int
    token: str


def serve(address: str, timeout: float) -> Endpoint:
    """Starts a TCP echo server that runs until the process exits, and returns its endpoint."""
    listener, token = listen_on(address), os.urandom(8).hex()

    def answer(connection: socket.socket) -> None:
        with suppress(OSError), connection:
            connection.settimeout(timeout)
            connection.sendall(token.encode())
            while data := connection.recv(LONG_BYTES):
                connection.sendall(data)

    def accept() -> None:
        while True:
            with suppress(ConnectionError):
                threading.Thread(target=answer, args=[listener.accept()[0]], daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return Endpoint(address, listener.getsockname()[1], token)


def probe(target: Endpoint, timeout: float) -> float | str:
    """Pings an echo server. Returns the shortest round trip in seconds, or an error message."""
    silence = "no answer, as from a host that is down or behind a firewall or NAT"
    try:
        with socket.create_connection(target[:2], timeout) as link, link.makefile("rb") as answers:

            def ping(size: int) -> float:
                start = time.perf_counter()
                link.sendall(bytes(size))
                if len(answers.read(size)) < size:
                    raise ConnectionError("it has closed the connection")
                return time.perf_counter() - start

            silence = "the host answers, but the process does not"
            if answers.read(len(target.token)) != target.token.encode():
                return "another program answers there"
            shortest = min(ping(1) for _ in range(PINGS))
            silence = "short packets arrive but long ones do not, so lower the interface's MTU"
            ping(LONG_BYTES)
            return shortest
    except socket.timeout:
        return silence
    except OSError as error:
        return error.strerror or str(error)
