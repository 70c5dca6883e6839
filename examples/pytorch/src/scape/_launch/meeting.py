# SPDX-License-Identifier: Apache-2.0
"""Brings a node to the hub, and its workers to the attempt's store."""

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple

from .._comm.host import addresses, door, guarded_store
from .._comm.host.addresses import LOOPBACK
from .._comm.host.guarded_store import KNOCK_SECONDS, RETRY_SECONDS
from .._comm.host.trust import Secret
from .hub import Hub
from .job import Job, say
from .line import LINE_TOKEN, Arrival, Kind, Line, Start

QUIET_SECONDS = 5.0  # A node says what it waits for after this time.

Inbox = SimpleQueue[tuple[Kind, Any]]


class Meeting(NamedTuple):
    start: Start
    line: Line
    inbox: Inbox  # It gets the hub's messages.
    address: str  # This is the node's address for the others.
    store_port: int  # It is on loopback.


class _Wait:
    """Says what this node waits for, once per cause, if that takes long."""

    def __init__(self, job: Job) -> None:
        self._job, self._start, self._said = job, time.monotonic(), set[str]()

    def note(self, cause: object) -> None:
        if (seconds := time.monotonic() - self._start) > self._job.wait_time:
            raise ValueError(f"cannot meet at {self._job.place} within {seconds:.0f} s ({cause})")
        if seconds > QUIET_SECONDS:
            self.say(cause)

    def say(self, cause: object) -> None:
        if str(cause) not in self._said:
            self._said.add(str(cause))
            say(f"waiting for the other nodes at {self._job.place} ({cause})")


def _knock(target: tuple[str, int], token: bytes) -> socket.socket:
    with ExitStack() as on_error:
        connection = on_error.enter_context(door.knock(target, Secret(), KNOCK_SECONDS))
        connection.sendall(token)
        on_error.pop_all()
    return connection


def _dial(job: Job, is_restart: bool, wait: _Wait) -> socket.socket:
    while True:
        try:
            Secret().expect_for(addresses.towards(*job.master))
            return _knock(job.master, LINE_TOKEN)
        except OSError as error:
            # A stranger who holds the port while node 0 is away must not end the job.
            if isinstance(error, PermissionError) and not is_restart:
                raise ValueError(f"cannot meet at {job.place}: {error}") from error
            wait.note(f"node 0: {error}")
        time.sleep(RETRY_SECONDS)


def _inbox_of(line: Line) -> Inbox:
    inbox: Inbox = SimpleQueue()

    def fill() -> None:
        while (message := line.receive())[0] != Kind.LOSS:
            inbox.put(message)
        inbox.put(message)

    threading.Thread(target=fill, name="scape-inbox", daemon=True).start()
    return inbox


def _await_start(inbox: Inbox, hub: Hub | None, wait: _Wait) -> Start | None:
    """Returns None if the connection ends first."""
    while True:
        kind = None
        with suppress(Empty):
            kind, content = inbox.get(timeout=RETRY_SECONDS)
        if hub and (stranger := hub.take_stranger()):
            wait.say(stranger)
        if kind == Kind.REFUSAL:
            raise ValueError(content)
        if kind == Kind.START:
            return Start(*content)
        wait.note(hub.missing() if hub else "node 0 has not started the job")
        if kind == Kind.LOSS:
            time.sleep(RETRY_SECONDS)
            return None


def _relay_to(target: tuple[str, int], start: Start) -> door.Server:
    """Opens a port on loopback that leads to the attempt's store. It has the store's own number if
    that is free, because DCP's background process dials rank 0's MASTER_PORT on every node."""

    def serve(local: socket.socket) -> None:
        with _knock(target, bytes.fromhex(start.token)) as remote:
            guarded_store.relay(local, remote)

    try:
        listener = addresses.listen_on(LOOPBACK, start.store_port)
    except OSError:
        listener = addresses.listen_on(LOOPBACK)
        if start.network_stack != addresses.network_stack():
            say(f"port {start.store_port} is taken, so dcp.async_save cannot use a process")
    return door.Server(listener, serve)


@contextmanager
def meet(job: Job, hub: Hub | None, arrival: Arrival) -> Iterator[Meeting]:
    """Waits until all nodes have come. Only node 0 has the `hub`. Raises ValueError if this node
    is refused, or the job's wait time has passed."""
    wait = _Wait(job)
    while True:
        with ExitStack() as stack:
            connection = hub.connect() if hub else _dial(job, arrival.restarts > 0, wait)
            stack.enter_context(connection)
            line = stack.enter_context(closing(Line(connection, job.silent_time)))
            try:
                own, target = connection.getsockname(), connection.getpeername()
            except OSError:  # The connection has been reset already.
                continue
            line.send(Kind.ARRIVAL, arrival)
            if (start := _await_start(inbox := _inbox_of(line), hub, wait)) is None:
                continue
            if hub:
                yield Meeting(start, line, inbox, hub.address, start.store_port)
            else:
                relay = stack.enter_context(closing(_relay_to(target[:2], start)))
                yield Meeting(start, line, inbox, own[0], relay.port)
            return
