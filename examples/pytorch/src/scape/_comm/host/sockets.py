# SPDX-License-Identifier: Apache-2.0
"""Finds a process group's TCP connections among this process's file descriptors, and tunes them.
It refuses those that lead to another job, or across the open internet.

No backend exposes its sockets, so they are identified indirectly. For gloo, a greeting is sent to
every peer, to see which sockets carry it. NCCL's sockets have NCCL's socket options and lead to
another rank of the group; this also matches the script's other communicators between those ranks. A
store's sockets lead to the store's port.
"""

import hashlib
import os
import secrets
import socket
import stat
import struct
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from ... import _core
from ..._torch import c10d
from ..connections import disconnect, disconnect_sockets_with
from ..lifeline import link_of
from . import listeners, tcp, trust
from .descriptors import Handle, copy_of, is_kept_from_children, keep_from_children, opened
from .mesh import tensors_of
from .trust import Secret

GREETING_TAG = 0x5CA9E100  # the greeting on network interface i has this tag plus i
_TICKET_KEY = "scape/ticket"
_KEY = struct.Struct("8s")

Address = tuple[str, int]

_done: WeakKeyDictionary[dist.ProcessGroup, set[object]] = WeakKeyDictionary()
_adopted: WeakKeyDictionary[Any, list[Handle]] = WeakKeyDictionary()
_has_warned = False


class Connection(NamedTuple):
    """A TCP connection of this process. `style` is the library that opened it, as inferred from its
    socket options: "gloo", "nccl" or None.
    """

    handle: Handle
    own: Address
    peer: Address
    style: str | None
    state: tcp.SocketState


def _address(name: Any) -> Address:
    return name[0].removeprefix("::ffff:").partition("%")[0], name[1]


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
    handle = Handle(descriptor, os.fstat(copy.fileno()).st_ino)
    return Connection(handle, own, peer, style, tcp.state_of(copy))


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
                    with copy_of(descriptor) as copy:
                        each = _describe(descriptor, copy)
                    if style in (None, each.style):
                        found[each.own, each.peer] = each
    return found


def _opened(found: Iterable[Connection]) -> Iterator[socket.socket]:
    return opened(each.handle for each in found)


def _refusal(found: Collection[Connection]) -> str | None:
    """Says why no state may cross these connections, or returns None."""
    for each in found:
        # An open connection has more samples by now. Its first may include an ARP request.
        state = [each.state, *map(tcp.state_of, _opened([each]))][-1]
        if refusal := trust.link_refusal(each.peer[0], each.own[0], state.round_trip):
            return str(refusal)
    return None


def _stranger(rank: int) -> PermissionError:
    return PermissionError(
        f"scape: rank {rank} of the group belongs to another job, or its {trust.SECRET} or "
        f"{trust.JOB} differs from this rank's"
    )


def _tune(found: Collection[Connection], timeout: timedelta, nccl: bool = True) -> None:
    global _has_warned
    for each in found:
        keep_from_children(each.handle)
    seconds = timeout.total_seconds()
    refused = [
        tcp.state_of(s) for s in _opened(found) if not _core.tune_socket(s.fileno(), seconds)
    ]
    if refused and not _has_warned:
        _has_warned, worst = True, max(refused, key=lambda state: state.round_trip)
        warnings.warn(
            f"scape: a link with a round trip of {worst.round_trip * 1e3:.0f} ms uses TCP's "
            f"{worst.congestion}, because this host does not allow BBR. A little packet loss can "
            f"then make steps ten times as long. {'. '.join(tcp.remedies(nccl))}. "
            "SCAPE_BBR=0 accepts the host's choice",
            stacklevel=1,
        )


def is_first(group: dist.ProcessGroup | None, occasion: object) -> bool:
    done = _done.setdefault(group or dist.group.WORLD, set())
    if is_new := occasion not in done:
        done.add(occasion)
    return is_new


def keep_store_alive(store: dist.Store) -> None:
    """Enables TCP keepalive on this process's connections to a TCPStore."""
    if (client := c10d.tcp_store_behind(store)) is None:
        return
    with suppress(OSError):
        servers = {_address(entry[4]) for entry in socket.getaddrinfo(client.host, client.port)}
        for copy in _opened(each for each in connections().values() if each.peer in servers):
            tcp.outlast_outages(copy)


def new_ticket() -> str:
    return secrets.token_hex(16)


def ticket_in(store: dist.Store) -> str:
    """Returns a random text that is the same for all users of `store`."""
    return bytes(store.compare_set(_TICKET_KEY, "", new_ticket())).decode()


def _greet(backends: Sequence[Any], secret: Secret, timeout: timedelta) -> list[Connection]:
    """Collective. Exchanges proofs with every peer, and returns the sockets that have carried them.

    gloo writes as soon as a receive or a send is posted. It picks the network interface by the tag,
    so one tag is used per interface.
    """
    rank = backends[0].rank()
    ways = [
        (i, peer, GREETING_TAG + interface)
        for i, backend in enumerate(backends)
        for peer in range(backend.size())
        for interface in range(c10d.gloo_interfaces(backend))
        if peer != rank
    ]
    theirs = [bytearray(trust.PROOF_BYTES) for _ in ways]
    ours = [bytearray(secret.sign(rank, *way)) for way in ways]
    scans, works = [connections("gloo")], []
    with c10d.unprofiled():
        for post, proofs in ("recv", theirs), ("send", ours):
            works += [
                getattr(backends[i], post)(tensors_of(proof), peer, tag)
                for (i, peer, tag), proof in zip(ways, proofs)
            ]
            scans.append(connections("gloo"))
    for work in works:
        work.wait(timeout)
    for (i, peer, tag), proof in zip(ways, theirs):
        if not secret.has_signed(bytes(proof), peer, i, rank, tag):
            raise _stranger(peer)
    before, between, after = ({k: each.state.written for k, each in s.items()} for s in scans)
    growth = {ends: written - before.get(ends, 0) for ends, written in between.items()}
    # A peer that has refused the link may have closed it before the last scan.
    greeted = [ends for ends in between if growth[ends] and after.get(ends) != between[ends]]
    # Others belong to a busy group. Either scape has adopted that one, or they have written more.
    greeted = [ends for ends in greeted if not is_kept_from_children(scans[1][ends].handle)]
    greeted.sort(key=growth.__getitem__)
    return [scans[1][ends] for ends in greeted[: len(ways)]]


def adopt_gloo(backends: Sequence[Any], secret: Secret, timeout: timedelta) -> list[Handle]:
    """Collective. Checks, finds and tunes the sockets of gloo backends with the same ranks, in one
    round trip. Returns their listeners. After a failure the backends are disconnected, so that no
    rank waits for this one.

    Raises:
        PermissionError: if a peer does not prove `secret`, or a link is open to others.
    """
    try:
        found = _greet(backends, secret, timeout)
        disconnect_sockets_with(backends[0], handles := [each.handle for each in found])
        if refusal := _refusal(found):
            raise PermissionError(f"scape: {refusal}")
    except (PermissionError, RuntimeError):
        for backend in backends:
            disconnect(backend)
        raise
    _tune(found, timeout, nccl=False)
    _adopted[backends[0]] = handles
    return listeners.behind(handles)


def adopted(backend: Any) -> list[Handle]:
    """Returns the sockets that adopt_gloo() has found for `backend`."""
    return _adopted.get(backend, [])


def tune_on_host(group: dist.ProcessGroup | None) -> None:
    """Collective. Tunes the store of a group that torch has made, and adopts its gloo backend."""
    group = group or dist.group.WORLD
    if not is_first(group, "host"):
        return
    keep_store_alive(store := c10d.store_of(group))
    if "cpu:gloo" in dist.get_backend_config(group):
        backend = c10d.unwrapped_backend(group, torch.device("cpu"))
        _done[group].add(backend)  # This Python object is the weak key of its sockets.
        secret = Secret().only_for(ticket_in(store))
        found = adopt_gloo([backend], secret, c10d.timeout_of(backend.options))
        listeners.close_for(group, backend, found)


def _key(source: Address, target: Address) -> bytes:
    return hashlib.blake2b(repr((source, target)).encode(), digest_size=_KEY.size).digest()


def tune_nccl(
    group: dist.ProcessGroup | None,
    device: torch.device,
    gather: Callable[[bytes], Collection[bytes]],
) -> None:
    """Collective. Tunes the NCCL sockets that lead to other ranks of `group`. `gather` must
    all-gather a byte string over that group. Raises PermissionError on all ranks if their secrets
    differ, or a link is open to others.
    """
    found, rank = connections("nccl"), dist.get_rank(group)
    wanted = {_key(peer, own): each for (own, peer), each in found.items()}
    ours = b"".join(_key(*ends) for ends in found)
    # The ranks of a standalone group have proved their secret to its store.
    secret = Secret() if link_of(group) is None else Secret("", "")
    linked = []
    for peer, message in enumerate(gather(secret.sign(rank, ours) + ours)):
        proof, theirs = message[: trust.PROOF_BYTES], message[trust.PROOF_BYTES :]
        if not secret.has_signed(proof, peer, theirs):
            raise _stranger(peer)
        if peer != rank:
            linked += [wanted[key] for (key,) in _KEY.iter_unpack(theirs) if key in wanted]
    if refusal := max(gather((_refusal(linked) or "").encode())):
        raise PermissionError(f"scape: {refusal.decode()}")
    _tune(linked, c10d.group_timeout(group, device))


@contextmanager
def tuning_new(timeout: timedelta) -> Iterator[None]:
    """Tunes the sockets that NCCL opens within the block. It connects when a group is created, and
    when it first runs each kind of collective.
    """
    before = connections()
    yield
    _tune([each for ends, each in connections("nccl").items() if ends not in before], timeout)
