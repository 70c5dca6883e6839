# SPDX-License-Identifier: Apache-2.0
"""Counts this process's file descriptors, and handles sockets that a library owns."""

import os
import resource
import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

# A gloo group takes some for its listener and event loop, and the script needs some too.
SPARE = 16

# The inode of each descriptor that a forked child gives up.
_private: dict[int, int] = {}


class Handle(NamedTuple):
    """A socket's descriptor. The inode tells whether its owner has since closed or reused it."""

    descriptor: int
    inode: int


def handle_of(descriptor: int) -> Handle:
    return Handle(descriptor, os.fstat(descriptor).st_ino)


def is_open(handle: Handle) -> bool:
    with suppress(OSError):
        return handle_of(handle.descriptor) == handle
    return False


def copy_of(descriptor: int) -> socket.socket:
    """Returns a socket object for a duplicate of `descriptor`. SOCK_NONBLOCK keeps Python from
    applying its default timeout, which would also change the original's blocking mode.
    """
    copy = os.dup(descriptor)
    try:
        return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=copy)
    except OSError:
        os.close(copy)
        raise


def opened(handles: Iterable[Handle]) -> Iterator[socket.socket]:
    """Yields a copy of each socket that is still open."""
    for each in handles:
        with suppress(OSError):
            # The first test spares a file, whose locks would end with its duplicate.
            if handle_of(each.descriptor) == each:
                with copy_of(each.descriptor) as copy:
                    if handle_of(copy.fileno()).inode == each.inode:
                        yield copy


def hang_up(connection: socket.socket) -> None:
    """Ends a connection even if other processes share it, and wakes the threads that use it."""
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def keep_from_children(handle: Handle) -> None:
    """Makes forked children give a socket up. A data loader's workers would otherwise keep it open
    after this process has died, and its peer would go on waiting."""
    _private[handle.descriptor] = handle.inode


def is_kept_from_children(handle: Handle) -> bool:
    return _private.get(handle.descriptor) == handle.inode


def _give_up_private() -> None:
    with suppress(OSError), open(os.devnull, "rb") as nothing:
        while _private:
            with suppress(OSError):
                if handle_of((each := Handle(*_private.popitem())).descriptor) == each:
                    # The number stays taken, since its owner may still close it.
                    os.dup2(nothing.fileno(), each.descriptor)


os.register_at_fork(after_in_child=_give_up_private)


def in_use() -> int:
    return len(os.listdir("/dev/fd"))


def raise_limit(wanted: int) -> int:
    """Raises the soft limit on open files towards `wanted`. Returns it, but at most `wanted`."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft, hard = (wanted if x == resource.RLIM_INFINITY else min(x, wanted) for x in limits)
    if soft < hard:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, limits[1]))
            return hard
    return soft


def shortage(connections: int) -> str | None:
    """Says why this process cannot open so many more connections, or returns None. Ask before gloo
    listens, since it aborts the process if it cannot accept one."""
    try:
        needed = in_use() + connections + SPARE
    except OSError:  # Not even the directory can be opened.
        needed = resource.getrlimit(resource.RLIMIT_NOFILE)[0] + connections + SPARE
    if (limit := raise_limit(2 * needed)) >= needed:
        return None
    return (
        f"the limit on open files is {limit}, expected at least {needed}; raise it with ulimit -n"
    )
