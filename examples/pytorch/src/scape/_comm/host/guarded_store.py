# SPDX-License-Identifier: Apache-2.0
"""A TCPStore that only the job's ranks can reach.

torch's store has no authentication, and takes no socket that is already connected. So its server
and its clients stay on loopback, and threads relay their bytes through a door.
"""

import selectors
import socket
import time
import weakref
from datetime import timedelta

import torch
import torch.distributed as dist

from . import door, tcp
from .addresses import LOOPBACK, listen_on
from .trust import Secret

CHUNK_BYTES = 1 << 16
KNOCK_SECONDS, RETRY_SECONDS = 5.0, 0.1
FILES_PER_CLIENT = 3  # The server's process has the door's connection, and both ends of a relay.


def relay(local: socket.socket, remote: socket.socket) -> None:
    """Copies bytes in both directions until either connection ends."""
    tcp.outlast_outages(remote)
    with selectors.PollSelector() as selector:
        for source, target in (local, remote), (remote, local):
            door.prepare(source, None)
            selector.register(source, selectors.EVENT_READ, (source, target))
        while True:
            for key, _ in selector.select():
                source, target = key.data
                if not (data := source.recv(CHUNK_BYTES)):
                    return
                target.sendall(data)


def local_store() -> dist.TCPStore:
    """Starts a store on a free port of loopback alone."""
    listener = listen_on(LOOPBACK)
    return dist.TCPStore(
        LOOPBACK,
        listener.getsockname()[1],
        is_master=True,
        wait_for_workers=False,
        master_listen_fd=listener.detach(),
        use_libuv=torch.__version__ >= "2.8",  # Before that, libuv cannot adopt an open socket.
    )


class StoreServer:
    """Serves a new store behind a door on `listener`, until this object is deleted.

    Attributes:
        store: the store, for this process's own use.
    """

    def __init__(self, listener: socket.socket, secret: Secret) -> None:
        self.store = local_store()
        inner = LOOPBACK, self.store.port

        def serve(remote: socket.socket) -> None:
            with socket.create_connection(inner) as local:
                relay(local, remote)

        self.door = door.Door(listener, secret, serve)
        weakref.finalize(self, self.door.close).atexit = False


def knock_until(target: tuple[str, int], secret: Secret, seconds: float) -> socket.socket:
    """Like door.knock(), but waits for the door to open."""
    end = time.monotonic() + seconds
    while True:
        try:
            return door.knock(target, secret, KNOCK_SECONDS)
        except OSError as error:
            if isinstance(error, PermissionError) or time.monotonic() > end:
                raise
        time.sleep(RETRY_SECONDS)


def forward(admitted: socket.socket, secret: Secret) -> door.Server:
    """Returns a port on loopback that leads to the store whose door has `admitted` this connection.
    The port closes when its last connection has ended."""
    unused, target = [admitted], admitted.getpeername()[:2]

    def serve(local: socket.socket) -> None:
        try:
            try:
                remote = unused.pop()
            except IndexError:
                remote = door.knock(target, secret, KNOCK_SECONDS)
            with remote:
                relay(local, remote)
        finally:
            server.guests.discard(local)
            if not server.guests:
                server.close()

    server = door.Server(listen_on(LOOPBACK), serve)
    return server


def client(admitted: socket.socket, secret: Secret, timeout: timedelta) -> dist.TCPStore:
    """Returns a client of the store whose door has `admitted` this connection."""
    server = forward(admitted, secret)
    try:
        return dist.TCPStore(LOOPBACK, server.port, timeout=timeout)
    except BaseException:
        server.close()
        raise
