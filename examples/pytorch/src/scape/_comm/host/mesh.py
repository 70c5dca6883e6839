# SPDX-License-Identifier: Apache-2.0
"""Sends single messages over one gloo connection per peer, in one one-way latency.

gloo sends a message only after the receiver has announced a matching receive. To avoid that wait,
each rank keeps receives posted in advance. Their buffers, called slots, accept a message of any
length up to their capacity, and use physical memory only while they hold one.

A message ends with a seal, which identifies it and shows that it has arrived. A short message is
copied, so that it takes one slot together with its seal. A long one leaves from the caller's
memory. Its head fills a slot, and any rest goes straight to its destination. The receiver announces
that rest while the head is on its way.

gloo's point-to-point Work cannot be polled, and must be waited for at most once. If it is dropped
before it has ended, its connection stalls.
"""

import mmap
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

SEAL_BYTES = 8
LONG_COPY_BYTES = 1 << 18  # Copies of this length release the GIL.


def tensors_of(memory: memoryview | bytearray | mmap.mmap) -> list[torch.Tensor]:
    return [torch.frombuffer(memory, dtype=torch.uint8)]


def copy_bytes(target: memoryview, source: memoryview) -> None:
    if len(target) < LONG_COPY_BYTES:
        target[:] = source
    else:
        np.copyto(np.asarray(target), np.asarray(source))


class _Slot:
    def __init__(self, size: int) -> None:
        self.map = mmap.mmap(-1, size + SEAL_BYTES, mmap.MAP_PRIVATE)
        with suppress(OSError):  # fails on a kernel without huge pages
            self.map.madvise(mmap.MADV_NOHUGEPAGE)
        self.view, self.tensors = memoryview(self.map), tensors_of(self.map)


class Messages:
    """The messages of one exchange, on any number of meshes.

    Attributes:
        receives, sends: gloo's Works, in the order in which to wait for them.
        seals: where each incoming message's seal arrives, as (memory, offset, expected bytes).
        is_direct: whether gloo reads or writes the caller's memory.
    """

    def __init__(self) -> None:
        self.receives: deque[dist.Work] = deque()
        self.sends: deque[dist.Work] = deque()
        self.seals: list[tuple[mmap.mmap | bytearray, int, bytes]] = []
        self.is_direct = False

    def have_arrived(self) -> bool:
        return all(memory[at : at + SEAL_BYTES] == seal for memory, at, seal in self.seals)


# A slot that receives a message, the destinations of its consecutive parts, and the slot's pool.
Delivery = tuple[_Slot, Sequence[memoryview], list[_Slot]]


def deliver(deliveries: Sequence[Delivery]) -> None:
    """Copies messages that have arrived to their destinations, and frees their slots."""
    for slot, targets, pool in deliveries:
        end = 0
        for target in targets:
            first, end = end, end + len(target)
            copy_bytes(target, slot.view[first:end])
        if end > mmap.PAGESIZE:
            with suppress(OSError):  # fails if the memory is locked
                slot.map.madvise(mmap.MADV_DONTNEED)
        pool.append(slot)


class Mesh:
    """One gloo backend's connections, with at least `slots` receives posted for each peer that has
    sent. It uses gloo's tags `tag` and `tag + 1`. The caller must serialize its calls.

    `capacity` is a slot's size in bytes. All ranks may lower it between the same two messages.
    """

    def __init__(self, backend: Any, tag: int, capacity: int, slots: int) -> None:
        self.backend, self._tag, self.capacity, self._slots = backend, tag, capacity, slots
        self._posted: dict[int, deque[tuple[_Slot, dist.Work]]] = defaultdict(deque)
        self._free: list[_Slot] = []

    def post(self, peer: int, count: int) -> None:
        """Posts receives until `count` are waiting for `peer`."""
        posted, free, recv = self._posted[peer], self._free, self.backend.recv
        for _ in range(count - len(posted)):
            slot = free.pop() if free else _Slot(self.capacity)
            posted.append((slot, recv(slot.tensors, peer, self._tag)))

    def _take(self, peer: int) -> tuple[_Slot, dist.Work]:
        if len(posted := self._posted[peer]) <= self._slots:
            # Each receive sends a notice, which wakes the peer, so several are posted at a time.
            # The first counts differ, so that the peers' turns fall into different exchanges.
            more = self._slots // 2
            self.post(peer, self._slots + (more if posted else 1 + peer % more))
        return posted.popleft()

    def receive_short(
        self, messages: Messages, peer: int, targets: Sequence[memoryview], size: int, seal: bytes
    ) -> Delivery:
        """Receives what send_short() sends. `targets` have `size` bytes, at most `capacity`."""
        slot, work = self._take(peer)
        messages.receives.append(work)
        messages.seals.append((slot.map, size, seal))
        return slot, targets, self._free

    def send_short(self, messages: Messages, peer: int, sealed: list[torch.Tensor]) -> None:
        """`sealed` is the caller's copy of a message, with its seal at the end."""
        messages.sends.append(self.backend.send(sealed, peer, self._tag))

    def receive_long(
        self, messages: Messages, peer: int, target: memoryview, seal: bytes
    ) -> list[Delivery]:
        """Receives what send_long() sends."""
        slot, work = self._take(peer)
        deliveries: list[Delivery] = [(slot, [target[: self.capacity]], self._free)]
        if len(target) <= self.capacity:
            deliveries.append(self.receive_short(messages, peer, (), 0, seal))
        else:
            mark, messages.is_direct = bytearray(SEAL_BYTES), True
            parts = target[self.capacity :], mark
            works = [self.backend.recv(tensors_of(part), peer, self._tag + 1) for part in parts]
            messages.receives.extend(reversed(works))
            messages.seals.append((mark, 0, seal))
        # The seal is waited for first, because gloo reports a closed connection only to the
        # receives that have not begun.
        messages.receives.append(work)
        return deliveries

    def send_long(self, messages: Messages, peer: int, message: memoryview, seal: bytes) -> None:
        """Sends a message of any length. It must stay as it is until the sends have ended."""
        send, head, rest = self.backend.send, message[: self.capacity], message[self.capacity :]
        messages.is_direct = True
        messages.sends.append(send(tensors_of(head), peer, self._tag))
        for part in filter(None, (rest, memoryview(bytearray(seal)))):
            messages.sends.append(send(tensors_of(part), peer, self._tag + bool(rest)))

    def close(self) -> None:
        """Releases the backend, and then the slots. They must stay valid while its destructor
        finishes the pending collectives."""
        self.backend = None
        self._posted.clear()
        self._free.clear()
