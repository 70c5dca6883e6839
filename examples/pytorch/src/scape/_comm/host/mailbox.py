# SPDX-License-Identifier: Apache-2.0
"""All-to-all exchanges over gloo that take a single one-way latency, for any number of ranks.

Every rank sends to every peer directly, into receives that were posted in advance (mesh.py). Long
messages are striped over several connections, since stock Linux limits each to about 3 MB per round
trip. Short ones can share a message, since each costs CPU time for every peer.
"""

from __future__ import annotations

import atexit
import os
import struct
import threading
import time
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache, partial
from itertools import product
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from ..._torch import c10d
from ..connections import disconnect, disconnect_with
from ..lifeline import Lifeline, Link, link_of
from . import stuck_waits
from .courier import Courier
from .mesh import Delivery, Mesh, Messages, deliver, tensors_of

# The receives kept posted per peer. This many exchanges can start within a one-way latency without
# waiting for the receiver. A stripe takes up to two of its connection's STRIPE_SLOTS.
SLOTS, STRIPE_SLOTS = 32, 12
MANY_PEERS = 32  # Beyond this, half as many are posted, or a start would spend most time on them.
EAGER_BYTES = 8 << 20  # a slot's capacity is this divided by the number of peers
# With a one-way latency below NEAR_SECONDS, the slots are smaller, since copying long messages
# through them would take more time than it saves.
NEAR_SECONDS, NEAR_EAGER_BYTES = 0.002, 1 << 19
SLOT_TAG = 0x5CA9E000
STRIPE_TAG = 0x5CA9E400  # Each call of spread() takes the next two tags.
EXIT_TIMEOUT = timedelta(seconds=30)
POLL_SECONDS = 0.05

NOTHING = memoryview(bytearray())


def bytes_of(tensor: torch.Tensor) -> memoryview:
    """The memory of a contiguous vector on the host."""
    return memoryview(tensor.detach().view(torch.uint8).numpy()) if tensor.numel() else NOTHING


@lru_cache(maxsize=16)
def _seal(number: int, kind: str, size: int, offset: int = 0) -> bytes:
    """Returns the exchange's number, and a hash of its kind and of the message's extent."""
    return struct.pack("<II", number % (1 << 32), zlib.crc32(f"{kind} {size} {offset}".encode()))


class _Exchange(NamedTuple):
    kind: str
    sent: Sequence[memoryview]
    targets: Sequence[memoryview]


class _Works(Messages):
    """The sends and receives of one exchange. The mailbox keeps them until they have ended.

    Attributes:
        peers: the other end of each of the `receives`, and then of each of the `sends`.
        longest: the most bytes from or to one peer.
    """

    def __init__(self) -> None:
        super().__init__()
        self.error: str | None = None
        self.lock = threading.RLock()
        self.peers, self.longest = deque[int](), 0

    def note_peer(self, peer: int, size: int) -> None:
        """Call it after adding the receives, or later the sends, of `size` bytes for `peer`."""
        self.peers += [peer] * (len(self.receives) + len(self.sends) - len(self.peers))
        self.longest = max(self.longest, size)

    def wait(
        self, timeout: timedelta, link: Link | None, sends: bool = True, backend: Any = None
    ) -> None:
        """Waits for the receives and, if `sends`, for the sends. A failure is stored in `error`.
        Pass sends=False only if all messages have arrived. With a `link`, closing the group
        interrupts the wait. With their `backend`, so does a death in the middle of a message.
        """

        def wait_for_each(note: Callable[[int], object] = id) -> None:
            for works in (self.receives, self.sends) if sends else (self.receives,):
                while works and self.error is None:
                    note(self.peers.popleft())
                    works.popleft().wait(timeout)

        # The interruption takes a thread, and those cannot start while the interpreter ends.
        may_stick = self.longest >= stuck_waits.LEAST_BYTES and threading.main_thread().is_alive()
        with self.lock:
            try:
                if not (sends and (self.receives or self.sends)):
                    wait_for_each()
                elif may_stick and backend is not None:
                    lifeline = Lifeline() if link is None else link.lifeline
                    stuck = stuck_waits.StuckWait(lifeline, backend)
                    with stuck:
                        lifeline.run(partial(wait_for_each, stuck.note_message))
                elif link is not None:
                    link.lifeline.run(wait_for_each)
                else:
                    wait_for_each()
            except RuntimeError as error:
                self.error = str(error)


class Transfer:
    """One or more exchanges that travel together. It may be dropped without a wait.

    Attributes:
        number: its place among the mailbox's transfers, or 0 while it is held back.
        hears_all: whether every peer sends something, so that its arrival shows that all have
            started this transfer.
    """

    def __init__(self, mailbox: Mailbox) -> None:
        self._mailbox, self.number, self.hears_all = mailbox, 0, True
        self.works = _Works()
        self.deliveries: list[Delivery] = []
        self.first_seals: list[int] = []  # Where each peer's entries begin in `works.seals`.
        self._has_arrived = False

    def missing(self) -> list[int]:
        """Returns the peers whose messages have not all arrived. Any thread may call it."""
        seals = [memory[at : at + len(seal)] == seal for memory, at, seal in [*self.works.seals]]
        ranges = zip(self._mailbox.peers, self.first_seals, [*self.first_seals[1:], len(seals)])
        return [peer for peer, first, end in ranges if not all(seals[first:end])]

    def is_completed(self) -> bool:
        """Whether all messages have arrived, so that wait() will not block on another rank."""
        can_end = self.number > 0 and (self.hears_all or not self.works.is_direct)
        self._has_arrived = can_end and self.works.have_arrived()
        return self._has_arrived

    def wait(self) -> None:
        mailbox, works = self._mailbox, self.works
        if self.number == 0:
            mailbox.send_held()
        with works.lock:
            sends = works.is_direct or not self._has_arrived
            works.wait(mailbox.timeout(), mailbox.link, sends, mailbox.backend)
            deliveries, self.deliveries = self.deliveries, []
            if works.error is None and not works.have_arrived():
                works.error = "a message belongs to another call"
            if works.error is None:
                works.seals.clear()
                deliver(deliveries)
        if works.error is not None:
            mailbox.disconnect()
            raise dist.DistNetworkError(works.error)
        if self.hears_all and not self._has_arrived:
            mailbox.forget_until(self.number)
        elif sends:
            mailbox.forget(self.number)


class Mailbox:
    """Exchanges messages through receives that are posted in advance. There is one per process
    group. All ranks must start its exchanges in the same order, but may do so on any thread.

    `is_far` is true unless connect() has measured a low latency between all ranks. `received`
    counts the payload bytes of all mailboxes, which torch's dispatcher does not see. `courier`
    starts the exchanges of a GPU's messages, which all later exchanges follow. `further` has the
    gloo backends that spread() has added, each with one connection per peer.
    """

    received = 0
    _counting = threading.Lock()

    def __init__(self, backend: Any, rank: int, size: int, link: Link | None = None) -> None:
        self.link, self.courier = link, Courier()
        self._options, self._process = backend.options, os.getpid()
        self.peers, self.is_far = [(rank + i) % size for i in range(1, size)], True
        slots = SLOTS if len(self.peers) <= MANY_PEERS else SLOTS // 2
        self._main = Mesh(backend, SLOT_TAG, EAGER_BYTES // len(self.peers), slots)
        self.further: list[Any] = []
        self._stripes: list[Mesh] = []  # The meshes for long messages, once spread() has set them.
        self._stripe_bytes, self._stripe_tag = 1, STRIPE_TAG
        self._held: tuple[Transfer, list[_Exchange]] | None = None
        self._started: dict[int, tuple[weakref.ref[Transfer], _Works]] = {}
        self._count, self._is_connected, self._has_lost_a_peer = 0, False, False
        self._lock = threading.RLock()

    @property
    def backend(self) -> Any:
        """The group's own gloo backend, or None after close()."""
        return self._main.backend

    @property
    def capacity(self) -> int:
        """The bytes of a slot on the group's own connections."""
        return self._main.capacity

    @property
    def connections(self) -> int:
        """How many connections per peer carry long messages."""
        return len(self._stripes) or 1

    def timeout(self) -> timedelta:
        """Returns the timeout for waits. It is shortened once a peer is lost, because gloo does not
        wake a send whose receiver has exited.
        """
        timeout = c10d.timeout_of(self._options)
        return min(timeout, EXIT_TIMEOUT) if self._has_lost_a_peer else timeout

    def connect(self) -> None:
        """Collective. Posts the receives, and lowers the slots' capacity if the latency is low. The
        same test exchange must be fast on all ranks, since a rank that arrives late finds its
        messages already waiting.
        """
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
                self._main.capacity, self.is_far = NEAR_EAGER_BYTES // len(self.peers), False
                return

    def spread(self, backends: Sequence[Any], stripe_bytes: int, eager_bytes: int) -> None:
        """Collective. From now on, long messages travel over the further `backends`, in stripes of
        at least `stripe_bytes`. Without backends, they use the group's own connections. Up to
        `eager_bytes` of an exchange arrive in slots.

        No rank may have a message in flight on a backend that this call leaves out.
        """
        self.courier.finish()
        with self._lock, c10d.unprofiled():
            share = eager_bytes // len(self.peers) // max(len(backends), 1)
            capacity = max(share, 2 * stripe_bytes if backends else self.capacity)
            self.further, self._stripe_bytes = [*backends], stripe_bytes
            self._stripe_tag += 2
            disconnect_with(self._main.backend, self.further)
            self._stripes = [
                Mesh(backend, self._stripe_tag, capacity, STRIPE_SLOTS)
                for backend in backends or [self._main.backend]
            ]
            with suppress(RuntimeError):  # The next exchange reports a lost peer.
                for mesh, peer in product(self._stripes, self.peers):
                    mesh.post(peer, STRIPE_SLOTS)

    def start(
        self,
        kind: str,
        sent: Sequence[memoryview],
        targets: Sequence[memoryview],
        holds: bool = False,
    ) -> Transfer:
        """Starts sending `sent[r]` to each peer r, and receiving its message into `targets[r]`.
        This rank's own entries are ignored. A lost peer is reported only by wait(), since the peer
        may simply have exited after its last step.

        With `holds`, the exchange is held back to travel with the next one. It leaves at the latest
        with its wait() or with send_held(). All ranks must hold and release the same exchanges.
        """
        if self._process != os.getpid():
            raise RuntimeError("scape: a process group cannot be used in a forked process")
        self.courier.finish()
        with Mailbox._counting:
            Mailbox.received += sum(map(len, map(targets.__getitem__, self.peers)))
        with self._lock:
            transfer, exchanges = self._held = self._held or (Transfer(self), [])
            exchanges.append(_Exchange(kind, sent, targets))
            if not holds:
                self._send_held()
        return transfer

    def send_held(self) -> None:
        self.courier.finish()
        with self._lock:
            self._send_held()

    def forget(self, number: int) -> None:
        """Releases exchange `number`, whose sends and receives have ended."""
        self._started.pop(number, None)

    def forget_until(self, number: int) -> None:
        """Completes and releases exchange `number` and all earlier ones whose Transfer was deleted.
        Call it once all peers have started that exchange, so that these waits are sure to end.
        """
        for earlier, (transfer, works) in self._started.copy().items():
            if earlier == number or (earlier < number and transfer() is None):
                works.wait(self.timeout(), self.link, backend=self.backend)
                if works.error is None:
                    self._started.pop(earlier, None)

    def disconnect(self) -> None:
        """Makes the group fail on all ranks, so that none waits for this one."""
        with self._lock:
            if self._main.backend is not None:
                disconnect(self._main.backend)
            self._started.clear()

    def drain(self) -> None:
        """Waits for messages in flight, such as the last mask, before this rank exits."""
        if self._process != os.getpid() or (self.link and self.link.lifeline.reason):
            return
        self.courier.finish(EXIT_TIMEOUT.total_seconds())
        for _, works in self._started.copy().values():
            if works.lock.acquire(blocking=False):  # otherwise another thread is already waiting
                works.wait(min(self.timeout(), EXIT_TIMEOUT), None)
                works.lock.release()

    def close(self) -> None:
        """Releases the connections, which every Work keeps open."""
        self.drain()
        self.further.clear()
        for mesh in *self._stripes, self._main:
            mesh.close()
        self.link = self._held = None
        self._started.clear()

    def _send_held(self) -> None:
        if self._held is None:
            return
        (transfer, exchanges), self._held = self._held, None
        kinds, sent, targets = zip(*exchanges)
        self._count += 1
        self._started[self._count] = weakref.ref(transfer), transfer.works
        try:
            # Post the receives first, or gloo's notices of them would queue behind the outgoing
            # data.
            with c10d.unprofiled():
                self._receive(transfer, " ".join(kinds), [*zip(*targets)])
                self._send(transfer.works, " ".join(kinds), [*zip(*sent)])
        except RuntimeError as error:
            transfer.works.error, self._has_lost_a_peer = str(error), True
        transfer.number = self._count
        if "all_gather" in kinds and transfer.works.is_direct:
            self._release_if_dropped(transfer)

    def _longest_short(self) -> int:
        """Returns the most bytes that travel as one short message."""
        return min(self.capacity, self._stripe_bytes - 1) if self.further else self.capacity

    def _stripes_of(self, kind: str, whole: memoryview) -> Iterator[tuple[Mesh, memoryview, bytes]]:
        """Cuts a long message as its other end does. Yields each stripe's mesh, bytes and seal.
        Messages that need fewer stripes than there are meshes use them in turn."""
        size, meshes = len(whole), self._stripes or [self._main]
        count = max(min(size // self._stripe_bytes, len(meshes)), 1)
        for i in range(count):
            first, end = size * i // count, size * (i + 1) // count
            mesh = meshes[(self._count * count + i) % len(meshes)]
            yield mesh, whole[first:end], _seal(self._count, kind, size, first)

    def _receive(self, transfer: Transfer, kind: str, of: Sequence[Sequence[memoryview]]) -> None:
        """`of[r]` has the destination of each exchange's message from rank r."""
        works, deliveries, longest = transfer.works, transfer.deliveries, self._longest_short()
        receive_short, number = self._main.receive_short, self._count
        for peer in self.peers:
            size = sum(map(len, parts := of[peer]))
            transfer.first_seals.append(len(works.seals))
            if size == 0:
                transfer.hears_all = False
            elif size <= longest:
                deliveries.append(
                    receive_short(works, peer, parts, size, _seal(number, kind, size))
                )
            else:
                for part in filter(None, parts):
                    if len(part) <= longest:
                        seal = _seal(number, kind, len(part))
                        deliveries.append(receive_short(works, peer, [part], len(part), seal))
                        continue
                    for mesh, stripe, seal in self._stripes_of(kind, part):
                        deliveries += mesh.receive_long(works, peer, stripe, seal)
            works.note_peer(peer, size)

    def _send(self, works: _Works, kind: str, of: Sequence[Sequence[memoryview]]) -> None:
        """`of[r]` has each exchange's message to rank r."""
        longest, copies = self._longest_short(), dict[tuple[int, ...], list[torch.Tensor]]()

        def send_short(peer: int, parts: Sequence[memoryview], size: int) -> None:
            if (key := (*map(id, parts),)) not in copies:  # An all-gather needs only one copy.
                copies[key] = tensors_of(bytearray().join([*parts, _seal(self._count, kind, size)]))
            self._main.send_short(works, peer, copies[key])

        for peer in self.peers:
            size = sum(map(len, parts := of[peer]))
            if 0 < size <= longest:
                send_short(peer, parts, size)
            else:
                for part in filter(None, parts):
                    if len(part) <= longest:
                        send_short(peer, [part], len(part))
                        continue
                    for mesh, stripe, seal in self._stripes_of(kind, part):
                        mesh.send_long(works, peer, stripe, seal)
            works.note_peer(peer, size)

    def _release_if_dropped(self, transfer: Transfer) -> None:
        """Arranges for an all-gather to be completed in the background if its Transfer is deleted
        without a wait. Otherwise a large mask in flight would keep a deleted optimizer's memory
        alive until the group's next exchange.
        """
        number, works = transfer.number, transfer.works

        def release() -> None:
            end = time.monotonic() + self.timeout().total_seconds()
            while number in self._started and time.monotonic() < end:
                if works.have_arrived():
                    return works.wait(self.timeout(), self.link)
                time.sleep(POLL_SECONDS)

        def start_thread() -> None:
            if works.receives and works.error is None and self._process == os.getpid():
                with suppress(RuntimeError):  # threads cannot start during interpreter shutdown
                    threading.Thread(target=release, name="scape-wait", daemon=True).start()

        weakref.finalize(transfer, start_thread).atexit = False


_mailboxes: weakref.WeakKeyDictionary[dist.ProcessGroup, Mailbox | None]
_mailboxes = weakref.WeakKeyDictionary()


def mailbox_of(group: dist.ProcessGroup | None) -> Mailbox | None:
    """Returns the group's mailbox, which is created on first use. Returns None unless the group has
    several ranks and gloo's TCP transport, which accepts messages shorter than a slot.
    """
    group = group or dist.group.WORLD
    if group not in _mailboxes:
        size = dist.get_world_size(group)  # raises if there is no default group
        _mailboxes[group] = None
        tcp = "TCP" in os.environ.get("GLOO_DEVICE_TRANSPORT", "TCP")
        if tcp and size > 1 and "cpu:gloo" in dist.get_backend_config(group):
            backend = c10d.get_backend(group, torch.device("cpu"))
            if isinstance(backend, dist.ProcessGroupGloo):  # excludes torch's debugging wrapper
                mailbox = Mailbox(backend, group.rank(), size, link_of(group))
                _mailboxes[group] = mailbox
                weakref.finalize(group, mailbox.close).atexit = False
    return _mailboxes[group]


@atexit.register
def _drain_all() -> None:
    """Waits at exit for messages in flight. The mailboxes stay usable for later exit handlers."""
    for mailbox in filter(None, list(_mailboxes.values())):
        mailbox.drain()
