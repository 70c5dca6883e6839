# SPDX-License-Identifier: Apache-2.0
"""A TCP port that serves only those who prove the job's secret.

The host sends a magic word and a nonce. The guest answers with a nonce of its own and an HMAC of
both. The host then sends its verdict, and its own HMAC if it has admitted the guest. All of these
have a fixed length. What follows is neither encrypted nor signed.
"""

import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from . import tcp, trust
from .descriptors import handle_of, hang_up, keep_from_children
from .trust import PROOF_BYTES, Secret

Serve = Callable[[socket.socket], None]

MAGIC, NONCE_BYTES = b"scape door 1", 16
ADMITTED, STRANGER, OPEN_LINK = b"+", b"-", b"!"
PROOF_SECONDS = 10.0  # A guest has this long for its proof.
# So many guests may owe their proof. A further one displaces the first, once that has had a second.
MOST_UNPROVEN, GRACE_SECONDS = 32, 1.0
POLL_SECONDS = 0.01


def read(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (more := connection.recv(size - len(data))):
            raise ConnectionError("it has closed the connection")
        data += more
    return data


def _link_refusal(connection: socket.socket) -> str:
    ends = connection.getpeername()[0], connection.getsockname()[0]
    return str(trust.link_refusal(*ends, tcp.state_of(connection).round_trip))


def prepare(connection: socket.socket, timeout: float | None) -> None:
    keep_from_children(handle_of(connection.fileno()))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.settimeout(timeout)


def enter(connection: socket.socket, secret: Secret) -> None:
    """Proves `secret` to the door at the other end, and checks its proof. Raises PermissionError if
    either end refuses the other or the link, and another OSError if the connection fails."""
    prepare(connection, connection.gettimeout())
    if read(connection, len(MAGIC)) != MAGIC:
        raise PermissionError("another program answers there")
    theirs, ours = read(connection, NONCE_BYTES), secrets.token_bytes(NONCE_BYTES)
    connection.sendall(ours + secret.sign("guest", theirs, ours))
    answer = read(connection, 1 + PROOF_BYTES)
    if refusal := _link_refusal(connection):
        raise PermissionError(refusal)
    if answer[:1] == OPEN_LINK:
        raise PermissionError(f"it refuses a long link to a public address without {trust.TRUSTED}")
    if not secret.has_signed(answer[1:], "host", theirs, ours):
        raise PermissionError(
            f"another job answers there, or {trust.SECRET} or {trust.JOB} differs"
        )


def knock(target: tuple[str, int], secret: Secret, timeout: float) -> socket.socket:
    """Returns a connection that the door at `target` has admitted. For errors, see enter()."""
    connection = socket.create_connection(target, timeout)
    try:
        enter(connection, secret)
    except BaseException:
        connection.close()
        raise
    return connection


class Server:
    """Calls `serve` on a thread for each connection to `listener`, which it takes over. An OSError
    ends only that connection.

    Attributes:
        guests: the open connections.
    """

    def __init__(self, listener: socket.socket, serve: Serve) -> None:
        self._listener, self._serve, self._closed = listener, serve, threading.Event()
        self.port: int = listener.getsockname()[1]
        self.guests: set[socket.socket] = set()
        keep_from_children(handle_of(listener.fileno()))
        listener.settimeout(None)
        self._thread = threading.Thread(target=self._accept, name="scape-door", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Closes the port and all connections. Any thread may call it, even repeatedly."""
        self._closed.set()
        for each in self._listener, *self.guests.copy():
            hang_up(each)
        if self._thread is not threading.current_thread():
            self._thread.join()

    def _arrive(self, connection: socket.socket) -> None:
        threading.Thread(
            target=self._attend, args=[connection], name="scape-door", daemon=True
        ).start()

    def _accept(self) -> None:
        with self._listener:
            while not self._closed.is_set():
                try:
                    connection = self._listener.accept()[0]
                    self.guests.add(connection)
                    self._arrive(connection)
                except (OSError, RuntimeError):  # Descriptors or threads may be free again later.
                    self._closed.wait(POLL_SECONDS)

    def _attend(self, connection: socket.socket) -> None:
        try:
            with suppress(OSError), connection:
                prepare(connection, None)
                if not self._closed.is_set():
                    self._serve(connection)
        finally:
            self.guests.discard(connection)


class Door(Server):
    """A Server that first lets each guest prove `secret`. Raises ValueError if the port is off
    loopback and the secret is empty.

    Attributes:
        stranger: the address of the last guest whose proof was wrong, if any.
    """

    def __init__(self, listener: socket.socket, secret: Secret, serve: Serve) -> None:
        try:
            secret.expect_for(listener.getsockname()[0])
            trust.is_network_trusted()
        except ValueError:
            listener.close()
            raise
        self._secret, self._serve_admitted = secret, serve
        self.stranger: str | None = None
        self._unproven: dict[socket.socket, float] = {}  # It holds each guest's time of arrival.
        super().__init__(listener, self._admit)

    def _arrive(self, connection: socket.socket) -> None:
        while len(waiting := self._unproven.copy()) >= MOST_UNPROVEN:
            first, since = next(iter(waiting.items()))
            if time.monotonic() - since > GRACE_SECONDS or self._closed.wait(POLL_SECONDS):
                hang_up(first)
                self._unproven.pop(first, None)
        self._unproven[connection] = time.monotonic()
        super()._arrive(connection)

    def _admit(self, connection: socket.socket) -> None:
        ours, secret = secrets.token_bytes(NONCE_BYTES), self._secret
        try:
            connection.settimeout(PROOF_SECONDS)
            connection.sendall(MAGIC + ours)
            theirs, proof = read(connection, NONCE_BYTES), read(connection, PROOF_BYTES)
        finally:
            self._unproven.pop(connection, None)
        if not secret.has_signed(proof, "guest", ours, theirs):
            self.stranger = connection.getpeername()[0].removeprefix("::ffff:")
            connection.sendall(STRANGER + bytes(PROOF_BYTES))
        elif _link_refusal(connection):
            connection.sendall(OPEN_LINK + bytes(PROOF_BYTES))
        else:
            connection.sendall(ADMITTED + secret.sign("host", ours, theirs))
            connection.settimeout(None)
            self._serve_admitted(connection)
