# SPDX-License-Identifier: Apache-2.0
"""Connections between all ranks of a job, for traffic that is no part of a step.

They use gloo without a process group, so they stay usable after destroy_process_group(), and their
failure closes no group that the optimizer needs.
"""

import secrets
import threading
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future
from datetime import timedelta
from functools import partial
from typing import TypeVar

import torch
import torch.distributed as dist

from .._torch import c10d
from . import plain
from .collectives import first_object
from .error_text import without_prefix
from .failures import explain_errors
from .host import interfaces
from .host.mesh import tensors_of
from .host.rendezvous import connect_gloo
from .host.stuck_waits import StuckWait
from .lifeline import Lifeline, Link, link_of
from .transport import HOST, carrier

T = TypeVar("T")

END_SECONDS = 2
_FIRST_BYTES = 4096  # So much of a message travels with its length, and needs no second trip.
# Each thread that gathers has a tag of its own, and so has each direction of a stream.
FOREGROUND, BACKGROUND, CHUNKS, RECEIPTS, AHEAD = range(5)


def in_background(work: Callable[[], T]) -> Future[T]:
    """Runs `work` on a new thread. Unlike an executor's, it does not hold up the process's exit."""
    result: Future[T] = Future()

    def run() -> None:
        try:
            result.set_result(work())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, name="scape-checkpoints", daemon=True).start()
    return result


class SideChannel:
    """Connects the ranks of `group`. If that is a standalone group with only some ranks of each
    replica, it connects all ranks of those replicas. The constructor is collective over them.

    Attributes:
        name: a random word that all ranks share.
        timeout: how long a rank waits for a message. That is the group's, or `limit` if less.
    """

    def __init__(
        self, group: dist.ProcessGroup | None, device: torch.device, limit: timedelta | None = None
    ) -> None:
        group = group or dist.group.WORLD
        parent, self.name = link_of(group), first_object(group, secrets.token_hex(8))
        self.rank, self.size = group.rank(), group.size()
        self.timeout = min(
            c10d.group_timeout(group, carrier(group, device)), limit or timedelta.max
        )
        self._waits: list[Future[None]] = []
        self._lifeline = Lifeline() if parent is None else parent.lifeline.branch()
        store, address = (parent.store, parent.address) if parent else (c10d.store_of(group), None)
        if parent is not None and parent.job_size > self.size:
            self.name = first_object(None, self.name)
            self.rank, self.size = parent.job_ranks[self.rank], parent.job_size
            while isinstance(store, dist.PrefixStore):
                store = store.underlying_store
        if self.size > 1:
            store = dist.PrefixStore(f"scape {self.name}", store)
            how = store, self.rank, self.size, self.timeout, address
            if parent is None:
                interfaces.choose(group)
            with interfaces.applied(group):
                backend = self.run(partial(connect_gloo, *how))
            ranks = range(self.size), self.size
            self._link = Link(backend, store, HOST, address, *ranks, self._lifeline)

    def run(self, blocking: Callable[[], T]) -> T:
        """Calls a function that waits for messages. If that fails, it closes the channel, so that
        every rank's waits raise PeerError."""

        def watched() -> T:
            self._waits.append(ended := Future[None]())
            try:
                return blocking()
            finally:
                self._waits.remove(ended)
                ended.set_result(None)

        try:
            with explain_errors():
                return self._lifeline.run(watched)
        except BaseException as error:
            self.close(f"a transfer has failed ({without_prefix(error.__cause__ or error)})")
            raise

    def close(self, reason: str) -> None:
        self._lifeline.cut(reason)

    def let_threads_end(self) -> None:
        """Call it on a closed channel before the interpreter exits, which a thread that returns
        from gloo would then abort. One that stays in the middle of a message does no harm."""
        futures.wait([*self._waits], END_SECONDS)

    def send(self, message: bytearray | memoryview, peer: int, tag: int) -> dist.Work:
        return self._link.backend.send(tensors_of(message), peer, tag)

    def receive(self, room: bytearray | memoryview, peer: int, tag: int) -> dist.Work:
        """Posts a receive for a message that is no longer than `room`."""
        return self._link.backend.recv(tensors_of(room), peer, tag)

    def gather(self, own: T, tag: int = FOREGROUND) -> list[T]:
        """Collective. Returns every rank's `own`, which must be data that plain.py can encode."""
        message = plain.encode(own)
        first = len(message).to_bytes(8, "little") + message[:_FIRST_BYTES]

        def exchange() -> list[bytearray]:
            heads = self._to_all(bytearray(first), [8 + _FIRST_BYTES] * self.size, tag)
            lengths = plain.checked_lengths([int.from_bytes(x[:8], "little") for x in heads])
            rests = [max(n - _FIRST_BYTES, 0) for n in lengths]
            tails = self._to_all(message[_FIRST_BYTES:], rests, tag)
            return [head[8 : 8 + n] + tail for n, head, tail in zip(lengths, heads, tails)]

        return [*map(plain.decode, self.run(exchange))]

    def _to_all(self, message: bytearray, lengths: list[int], tag: int) -> list[bytearray]:
        rows = [message if r == self.rank else bytearray(n) for r, n in enumerate(lengths)]
        peers = [peer for peer in range(self.size) if peer != self.rank]
        works = [(peer, self.receive(rows[peer], peer, tag)) for peer in peers if rows[peer]]
        works += [(peer, self.send(message, peer, tag)) for peer in peers if message]
        if works:
            stuck = StuckWait(self._lifeline, self._link.backend)
            with stuck:
                for peer, work in works:
                    stuck.note_message(peer)
                    work.wait()
        return rows
