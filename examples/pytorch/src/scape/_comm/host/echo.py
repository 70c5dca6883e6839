# SPDX-License-Identifier: Apache-2.0
"""Plain TCP probes, which unlike a collective can tell which peer does not answer."""

import secrets
import socket
import time
from typing import NamedTuple

from .addresses import listen_on
from .door import Door, enter
from .trust import Secret

LONG_BYTES = 1 << 14  # longer than a jumbo frame, so that the probe reveals MTU problems


class Endpoint(NamedTuple):
    """The address of a rank's echo server. Both ends prove that they know `token`, which also tells
    containers on two hosts apart that have the same address.
    """

    address: str
    port: int
    token: str


def _answer(connection: socket.socket) -> None:
    while data := connection.recv(LONG_BYTES):
        connection.sendall(data)


def serve(address: str, secret: Secret) -> tuple[Door, Endpoint]:
    """Starts a TCP echo server, which runs until it is closed."""
    token = secrets.token_hex(16)
    server = Door(listen_on(address), secret.only_for(token), _answer)
    return server, Endpoint(address, server.port, token)


def probe(target: Endpoint, secret: Secret, timeout: float, pings: int = 5) -> float | str:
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
            enter(link, secret.only_for(target.token))
            shortest = min(ping(1) for _ in range(pings))
            silence = "short packets arrive but long ones do not, so lower the interface's MTU"
            ping(LONG_BYTES)
            return shortest
    except socket.timeout:
        return silence
    except OSError as error:
        return error.strerror or str(error)
