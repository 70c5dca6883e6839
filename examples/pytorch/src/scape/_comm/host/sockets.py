# SPDX-License-Identifier: Apache-2.0
"""Finds a process group's TCP connections among this process's file descriptors, and tunes them.

No backend exposes its sockets, so they are identified indirectly. For gloo, a greeting is sent to
every peer, to see which sockets carry it. NCCL's sockets have NCCL's socket options and lead to
another rank of the group; this also matches the script's other communicators between those ranks. A
store's sockets lead to the store's port.
"""

from __future__ import annotations

import hashlib
import os
import socket
import stat
import struct
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from ..._torch import c10d
from ..connections import disconnect
from . import tcp

GREETING_TAG = 0x5CA9E100  # the greeting on network interface i has this tag plus i
# The TCP user timeout of store connections. Regrouping needs the store even after a long outage.
STORE_PATIENCE_MS = 24 * 3600 * 1000
_KEY = struct.Struct("8s")

Address = tuple[str, int]

_done: WeakKeyDictionary[dist.ProcessGroup, set[object]] = WeakKeyDictionary()
_has_warned = False


class Connection(NamedTuple):
    """A TCP connection of this process. `style` is the library that opened it, as inferred from its
    socket options: "gloo", "nccl" or None.
    """

    descriptor: int
    own: Address
    peer: Address
    style: str | None
    state: tcp.SocketState


def _address(name: Any) -> Address:
    return name[0].removeprefix("::ffff:").partition("%")[0], name[1]


def _copy_of(descriptor: int) -> socket.socket:
    """Returns a socket object for a duplicate of `descriptor`. SOCK_NONBLOCK keeps Python from
    applying its default timeout, which would also change the original's blocking mode.
    """
    copy = os.dup(descriptor)
    try:
        return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=copy)
    except OSError:
        os.close(copy)
        raise


def _describe(descriptor: int, copy: socket.socket) -> Connection:
    """Describes `descriptor` through its `copy`. Raises OSError unless it is a TCP connection."""
    style = None
    if copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY):
        if any(copy.getsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, 16)):
            style = "gloo"
        # sockets of Python, Rust and libuv are not inheritable
        elif os.get_inheritable(descriptor):
            style = "nccl"
    own, peer = _address(copy.getsockname()), _address(copy.getpeername())
    return Connection(descriptor, own, peer, style, tcp.state_of(copy))


def connections(style: str | None = None) -> dict[tuple[Address, Address], Connection]:
    """Returns this process's TCP connections, keyed by (own address, peer address), without
    modifying them. `style` restricts the result to those of "gloo" or "nccl".
    """
    found = {}
    with suppress(OSError):
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with suppress(OSError):
                # Duplicate only sockets: closing a duplicate of a file would release its locks.
                if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                    with _copy_of(descriptor) as copy:
                        each = _describe(descriptor, copy)
                    if style in (None, each.style):
                        found[each.own, each.peer] = each
    return found


def _opened(found: Iterable[Connection]) -> Iterator[socket.socket]:
    """Yields a socket for each connection, unless its descriptor has since been closed or
    reused.
    """
    for each in found:
        with suppress(OSError), _copy_of(each.descriptor) as copy:
            now = _describe(each.descriptor, copy)
            if (now.own, now.peer) == (each.own, each.peer):
                yield copy


def _tune(found: Iterable[Connection], timeout: timedelta, nccl: bool = True) -> None:
    global _has_warned
    refused = [tcp.state_of(s) for s in _opened(found) if not tcp.tune(s, timeout.total_seconds())]
    if refused and not _has_warned:
        _has_warned, worst = True, max(refused, key=lambda state: state.round_trip)
        warnings.warn(
            f"scape: a link with a round trip of {worst.round_trip * 1e3:.0f} ms uses TCP's "
            f"{worst.congestion}, because this host does not allow BBR. A little packet loss can "
            f"then make steps ten times as long. {'. '.join(tcp.remedies(nccl))}. "
            f"{tcp.SWITCH}=0 accepts the host's choice",
            stacklevel=1,
        )


def is_first(group: dist.ProcessGroup | None, occasion: object) -> bool:
    done = _done.setdefault(group or dist.group.WORLD, set())
    if is_new := occasion not in done:
        done.add(occasion)
    return is_new


def keep_store_alive(store: dist.Store, timeout: timedelta) -> None:
    """Enables TCP keepalive on this process's connections to a TCPStore. Probes from the client
    alone are enough to keep a firewall from dropping an idle connection.
    """
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    if not isinstance(store, dist.TCPStore):
        return
    with suppress(OSError):
        servers = {_address(entry[4]) for entry in socket.getaddrinfo(store.host, store.port)}
        for copy in _opened(each for each in connections().values() if each.peer in servers):
            copy.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, STORE_PATIENCE_MS)
            tcp.keep_alive(copy, timeout.total_seconds())


def tune_gloo(backend: Any) -> None:
    """Collective. Finds and tunes a gloo backend's sockets, in one round trip.

    It exchanges a byte with every peer and watches which sockets are written to, since gloo writes
    as soon as a receive or a send is posted. gloo picks the network interface by the tag, so one
    tag is used per interface.
    """
    peers = [peer for peer in range(backend.size()) if peer != backend.rank()]
    tags = range(GREETING_TAG, GREETING_TAG + c10d.gloo_interfaces(backend))
    found, works, timeout = connections("gloo"), [], c10d.timeout_of(backend.options)
    growth = []
    with c10d.unprofiled():
        for post in backend.recv, backend.send:
            before = {ends: each.state.written for ends, each in found.items()}
            works += [
                post([torch.zeros(1, dtype=torch.uint8, device="cpu")], peer, tag)
                for peer in peers
                for tag in tags
            ]
            found = connections("gloo")
            growth.append({k: each.state.written - before.get(k, 0) for k, each in found.items()})
    for work in works:
        work.wait(timeout)
    greeted = [ends for ends in found if all(each.get(ends) for each in growth)]
    # Prefer the sockets that wrote least. Any that wrote more belong to another, busy group.
    greeted.sort(key=growth[0].__getitem__)
    _tune((found[ends] for ends in greeted[: len(peers) * len(tags)]), timeout, nccl=False)


def tune_on_host(group: dist.ProcessGroup | None, device: torch.device) -> None:
    """Collective. Tunes the store and the gloo backend of a group that torch has made."""
    group = group or dist.group.WORLD
    if not is_first(group, "host"):
        return
    keep_store_alive(c10d.store_of(group), c10d.group_timeout(group, device))
    if "cpu:gloo" in dist.get_backend_config(group):
        backend = c10d.unwrapped_backend(group, torch.device("cpu"))
        try:
            tune_gloo(backend)
        except RuntimeError:
            disconnect(backend)  # so that no rank waits for this one's greeting
            raise


def _key(source: Address, target: Address) -> bytes:
    return hashlib.blake2b(repr((source, target)).encode(), digest_size=_KEY.size).digest()


def tune_nccl(
    group: dist.ProcessGroup | None,
    device: torch.device,
    gather: Callable[[bytes], Collection[bytes]],
) -> None:
    """Collective. Tunes the NCCL sockets that lead to other ranks of `group`. `gather` must
    all-gather a byte string over that group.
    """
    found = connections("nccl")
    wanted = {_key(peer, own): each for (own, peer), each in found.items()}
    every = [*gather(b"".join(_key(*ends) for ends in found))]
    del every[dist.get_rank(group)]
    keys = (key for theirs in every for (key,) in _KEY.iter_unpack(theirs))
    _tune((wanted[key] for key in keys if key in wanted), c10d.group_timeout(group, device))


@contextmanager
def tuning_new(timeout: timedelta, style: str = "nccl") -> Iterator[None]:
    """Tunes the sockets that "nccl" or "gloo" opens within the block. NCCL connects when a group is
    created, and when it first runs each kind of collective.
    """
    before = connections()
    yield
    new = [each for ends, each in connections(style).items() if ends not in before]
    _tune(new, timeout, nccl=style == "nccl")
