# SPDX-License-Identifier: Apache-2.0
"""Exchanges over gloo that take one one-way trip.

gloo sends a message only once the receiver's notice of a matching receive has arrived. So each rank
keeps receives posted for every peer, into slots that take a message of any length up to their own.
A slot is address space, and has memory only while a message lies in it.

gloo's point-to-point Work cannot be polled, and must be waited for at most once. If it is dropped
before it has ended, its connection stalls.
"""

from __future__ import annotations

import atexit
import mmap
import os
import struct
import sys
import threading
import time
import weakref
import zlib
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from .._torch import c10d
from .lifeline import Link, link_of

SLOTS = 32  # per peer: the exchanges that can start within one trip without waiting
EAGER_BYTES = 8 << 20  # of one slot of each peer together
# Where a trip is this short, copying longer messages through slots would cost more than it saves.
NEAR_SECONDS, NEAR_EAGER_BYTES = 0.002, 1 << 19
MAX_RANKS = 64  # beyond which a message to every peer costs more than gloo's trees and rings
SLOT_TAG, DIRECT_TAG = 0x5CA9E000, 0x5CA9E001
EXIT_TIMEOUT = timedelta(seconds=30)
POLL_SECONDS = 0.05

# Ends each message in a slot: the exchange's number, and a hash of its kind and the length.
_SEAL = struct.Struct("<II")
NOTHING = memoryview(bytearray())


def bytes_of(tensor: torch.Tensor) -> memoryview:
    """The memory of a contiguous vector on the host."""
    return memoryview(tensor.detach().view(torch.uint8).numpy()) if tensor.numel() else NOTHING


def _tensors(memory: memoryview | bytearray | mmap.mmap) -> list[torch.Tensor]:
    return [torch.frombuffer(memory, dtype=torch.uint8)]


class _Slot:
    def __init__(self, size: int) -> None:
        self._map = mmap.mmap(-1, size + _SEAL.size, mmap.MAP_PRIVATE)
        with suppress(OSError):  # a kernel without huge pages
            self._map.madvise(mmap.MADV_NOHUGEPAGE)
        self.tensors = _tensors(self._map)

    def has(self, size: int, seal: bytes) -> bool:
        return self._map[size : size + _SEAL.size] == seal

    def move_to(self, target: memoryview) -> None:
        target[:] = memoryview(self._map)[: len(target)]
        if len(target) > mmap.PAGESIZE:
            with suppress(OSError):  # locked memory
                self._map.madvise(mmap.MADV_DONTNEED)


class _Works:
    """The sends and receives of one exchange. The mailbox keeps them until they have ended."""

    def __init__(self) -> None:
        self.receives: deque[dist.Work] = deque()
        self.sends: deque[dist.Work] = deque()
        self.error: str | None = None
        self.lock = threading.RLock()

    def wait(self, timeout: timedelta, link: Link | None, sends: bool = True) -> None:
        """Without `sends`, all has arrived. With a link, closing the group ends the wait."""

        def wait_for_each() -> None:
            for works in (self.receives, self.sends) if sends else (self.receives,):
                while works and self.error is None:
                    works.popleft().wait(timeout)

        with self.lock:
            try:
                if link is not None and sends and (self.receives or self.sends):
                    link.lifeline.run(wait_for_each)
                else:
                    wait_for_each()
            except RuntimeError as error:
                self.error = str(error)


class Transfer:
    """An exchange that has started. It may be dropped without a wait."""

    def __init__(self, mailbox: Mailbox, number: int) -> None:
        self._mailbox, self.number = mailbox, number
        self.works = _Works()
        self.expected: list[tuple[_Slot, memoryview, bytes]] = []  # with target and seal
        self.is_direct = False  # whether gloo uses the caller's memory
        self.marks: list[bytearray] = []  # each is 1 once a direct message has arrived
        self._has_arrived = False

    def is_completed(self) -> bool:
        """Whether all has arrived, so that wait() depends on no other rank's next call."""
        self._has_arrived = (
            (not self.is_direct or len(self.expected) == len(self._mailbox.peers))
            and all(slot.has(len(target), seal) for slot, target, seal in self.expected)
            and all(mark[0] for mark in self.marks)
        )
        return self._has_arrived

    def wait(self) -> None:
        mailbox, works = self._mailbox, self.works
        works.wait(mailbox.timeout(), mailbox.link, sends=self.is_direct or not self._has_arrived)
        expected, self.expected = self.expected, []
        if works.error is None and not all(s.has(len(to), seal) for s, to, seal in expected):
            works.error = "a message belongs to another call"
        if works.error is not None:
            mailbox.disconnect()
            raise dist.DistNetworkError(works.error)
        for slot, target, _ in expected:
            slot.move_to(target)
            mailbox.free.append(slot)
        if len(expected) == len(mailbox.peers) and not self._has_arrived:
            mailbox.forget_until(self.number)


class Mailbox:
    """One per process group. All ranks start its exchanges in the same order, on any thread.

    Attributes:
        capacity: of a slot. A longer message goes straight to its target, and takes a trip more.
        is_far: unless connect() has found all ranks near.
        received: payload bytes of all mailboxes, which torch's dispatcher does not see.
    """

    received = 0
    _counting = threading.Lock()

    def __init__(self, backend: Any, rank: int, size: int, link: Link | None = None) -> None:
        self.link = link
        self._backend, self._options, self._process = backend, backend.options, os.getpid()
        self.peers = [(rank + i) % size for i in range(1, size)]
        self.capacity, self.is_far = EAGER_BYTES // len(self.peers), True
        self.free: list[_Slot] = []
        self._posted = {peer: deque[tuple[_Slot, dist.Work]]() for peer in sorted(self.peers)}
        self._started: dict[int, tuple[weakref.ref[Transfer], _Works]] = {}
        self._count, self._is_connected, self._has_lost_a_peer = 0, False, False
        self._lock = threading.RLock()

    def timeout(self) -> timedelta:
        """gloo does not wake a send that a peer's end has cut off."""
        timeout = c10d.timeout_of(self._options)
        return min(timeout, EXIT_TIMEOUT) if self._has_lost_a_peer else timeout

    def connect(self) -> None:
        """Collective. Posts the receives, and lowers the capacity if all ranks are near. A rank
        that comes late finds any exchange quick, so one has to be quick for all."""
        if self._is_connected:
            return
        self._is_connected, was_slow, size = True, True, len(self.peers) + 1
        for _ in range(4):
            flags = [memoryview(bytearray([was_slow])) for _ in range(size)]
            transfer = self.start("connect", [memoryview(bytes([was_slow]))] * size, flags)
            begin = time.perf_counter()
            transfer.wait()
            was_slow = time.perf_counter() - begin > NEAR_SECONDS
            if not any(flag[0] for flag in flags):
                self.capacity, self.is_far = NEAR_EAGER_BYTES // len(self.peers), False
                return

    def start(
        self, kind: str, sent: Sequence[memoryview], targets: Sequence[memoryview]
    ) -> Transfer:
        """Both are by rank, and this rank's are ignored. Only wait() raises for a lost peer, which
        may have left after its last step."""
        if self._process != os.getpid():
            raise RuntimeError("scape: a process group cannot be used in a forked process")
        with Mailbox._counting:
            Mailbox.received += sum(len(targets[peer]) for peer in self.peers)
        with self._lock, c10d.unprofiled():
            self._count += 1
            transfer = Transfer(self, self._count)
            self._started[self._count] = weakref.ref(transfer), transfer.works
            try:
                self._receive(transfer, kind, targets)  # first, or the notices queue behind data
                self._send(transfer, kind, sent)
            except RuntimeError as error:
                transfer.works.error, self._has_lost_a_peer = str(error), True
        return transfer

    def release_if_dropped(self, transfer: Transfer) -> None:
        """Ends a dropped all-gather. Else a long mask in flight would keep the memory of a deleted
        optimizer until the group's next exchange."""
        number, works, marks = transfer.number, transfer.works, transfer.marks

        def release() -> None:
            end = time.monotonic() + self.timeout().total_seconds()
            while number in self._started and time.monotonic() < end:
                if all(mark[0] for mark in marks):
                    return works.wait(self.timeout(), self.link)
                time.sleep(POLL_SECONDS)

        def start_thread() -> None:
            if works.receives and works.error is None and self._process == os.getpid():
                with suppress(RuntimeError):  # no thread starts while the interpreter ends
                    threading.Thread(target=release, name="scape-wait", daemon=True).start()

        if marks:
            weakref.finalize(transfer, start_thread).atexit = False

    def forget_until(self, number: int) -> None:
        """All peers have started this exchange, so the dropped ones before it are sure to end."""
        for earlier, (transfer, works) in self._started.copy().items():
            if earlier == number or (earlier < number and transfer() is None):
                works.wait(self.timeout(), self.link)
                if works.error is None:
                    self._started.pop(earlier, None)

    def disconnect(self) -> None:
        """Makes the group fail on all ranks, so that none waits for this one. gloo closes all of a
        group's connections when a wait times out."""
        with self._lock:
            for posted in self._posted.values():
                with suppress(RuntimeError):
                    while posted:
                        posted.pop()[1].wait(timedelta(milliseconds=1))
            self._started.clear()

    def drain(self) -> None:
        """Lets what is in flight arrive, such as the last mask, before this rank leaves."""
        if self._process != os.getpid() or (self.link and self.link.lifeline.reason):
            return
        for _, works in self._started.copy().values():
            if works.lock.acquire(blocking=False):  # else another thread waits for them
                works.wait(min(self.timeout(), EXIT_TIMEOUT), None)
                works.lock.release()

    def close(self) -> None:
        """Releases the connections, which every Work keeps open."""
        self.drain()
        self._backend = None  # its destructor ends its collectives, for which slots must stay
        self.link = None
        self._started.clear()
        self._posted.clear()
        self.free.clear()

    def _seal(self, kind: str, size: int) -> bytes:
        return _SEAL.pack(self._count % (1 << 32), zlib.crc32(f"{kind} {size}".encode()))

    def _receive(self, transfer: Transfer, kind: str, targets: Sequence[memoryview]) -> None:
        for peer, posted in self._posted.items():
            if not (target := targets[peer]):
                continue
            while len(posted) <= SLOTS:
                slot = self.free.pop() if self.free else _Slot(self.capacity)
                posted.append((slot, self._backend.recv(slot.tensors, peer, SLOT_TAG)))
            slot, work = posted.popleft()
            seal, receives = self._seal(kind, len(target)), transfer.works.receives
            receives.append(work)
            if len(target) > self.capacity:
                transfer.marks.append(bytearray(1))
                for part in target, transfer.marks[-1]:
                    receives.append(self._backend.recv(_tensors(part), peer, DIRECT_TAG))
                transfer.is_direct, target = True, NOTHING
            transfer.expected.append((slot, target, seal))

    def _send(self, transfer: Transfer, kind: str, sent: Sequence[memoryview]) -> None:
        sends, last, sealed = transfer.works.sends, None, []
        for peer in self.peers:
            if not (message := sent[peer]):
                continue
            fits = len(message) <= self.capacity
            if message is not last:  # an all-gather needs one copy
                parts = message if fits else NOTHING, self._seal(kind, len(message))
                last, sealed = message, _tensors(bytearray().join(parts))
            sends.append(self._backend.send(sealed, peer, SLOT_TAG))
            if not fits:
                for part in message, bytearray([1]):
                    sends.append(self._backend.send(_tensors(part), peer, DIRECT_TAG))
                transfer.is_direct = True


_mailboxes: weakref.WeakKeyDictionary[dist.ProcessGroup, Mailbox | None]
_mailboxes = weakref.WeakKeyDictionary()


def mailbox_of(group: dist.ProcessGroup | None) -> Mailbox | None:
    """None unless the group has gloo's TCP transport, which takes messages shorter than a slot."""
    group = group or dist.group.WORLD
    if group not in _mailboxes:
        size = dist.get_world_size(group)  # raises if there is no default group
        _mailboxes[group] = None
        tcp = sys.platform == "linux" and "TCP" in os.environ.get("GLOO_DEVICE_TRANSPORT", "TCP")
        if tcp and 1 < size <= MAX_RANKS and "cpu:gloo" in dist.get_backend_config(group):
            backend = c10d.get_backend(group, torch.device("cpu"))
            if isinstance(backend, dist.ProcessGroupGloo):  # and not torch's debugging wrapper
                mailbox = Mailbox(backend, group.rank(), size, link_of(group))
                _mailboxes[group] = mailbox
                weakref.finalize(group, mailbox.close).atexit = False
    return _mailboxes[group]


@atexit.register
def _drain_all() -> None:
    """The mailboxes stay usable, for a script's own exit handlers."""
    for mailbox in filter(None, list(_mailboxes.values())):
        mailbox.drain()
