# SPDX-License-Identifier: Apache-2.0
"""Sends files to another rank with the bandwidth that other traffic leaves.

The receiver acknowledges each chunk, and the sender limits the unacknowledged bytes to a window,
which the caller can narrow at any time. As in LEDBAT (RFC 6817), the window also shrinks when the
round trip grows, so other messages never find a long queue ahead of them.
"""

import math
import mmap
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import BinaryIO

import torch.distributed as dist

from .failures import explain_errors
from .side_channel import CHUNKS, RECEIPTS, SideChannel

SLOTS = 16  # The receiver keeps this many receives posted, so that a chunk takes one trip.
LONGEST_CHUNK = 1 << 21
LEAST_WINDOW = 1 << 14  # This much travels per round trip however busy the link is.
LARGEST_WINDOW = SLOTS * LONGEST_CHUNK
QUEUE_SECONDS = 0.1  # The window aims at a queue this long. A shorter one drowns in a busy host.
# A message begins with its chunk's length. 0 ends a file, and _END the stream.
_HEAD, _END = 8, (1 << 64) - 1


class Window:
    """How many bytes may be unacknowledged."""

    def __init__(self, limit: Callable[[], float]) -> None:
        self.bytes: float = LEAST_WINDOW
        self._limit, self._shortest = limit, math.inf
        self._recent: deque[float] = deque(maxlen=4)  # Their minimum hides a late thread.

    @property
    def chunk(self) -> int:
        return min(max(int(self.bytes) // 4, LEAST_WINDOW), LONGEST_CHUNK)

    def note_receipt(self, length: int, seconds: float) -> None:
        """Grows or shrinks by at most half per round trip."""
        self._shortest = min(self._shortest, seconds)
        self._recent.append(seconds)
        room = 1 - (min(self._recent) - self._shortest) / max(self._shortest, QUEUE_SECONDS)
        grown = self.bytes + length * max(room, -1) / 2
        self.bytes = max(min(grown, self._limit()), LEAST_WINDOW)


def _head(length: int) -> bytes:
    return length.to_bytes(_HEAD, "little")


def send_files(
    channel: SideChannel, peer: int, files: Iterable[BinaryIO], limit: Callable[[], float]
) -> None:
    """Sends what `peer` reads with one Receiver. A file that cannot be read arrives cut short.
    `limit` returns the largest window for the moment, at most LARGEST_WINDOW."""
    window, unacknowledged = Window(limit), 0
    pending: deque[tuple[dist.Work, dist.Work, int, float]] = deque()

    def await_receipt() -> int:
        sent, receipt, length, began = pending.popleft()
        receipt.wait()
        window.note_receipt(length, time.perf_counter() - began)
        sent.wait()
        return length

    for file in files:
        length = -1
        while length:
            while len(pending) == SLOTS or unacknowledged >= window.bytes:
                unacknowledged -= await_receipt()
            message = memoryview(bytearray(_HEAD + window.chunk))
            try:
                length = file.readinto(message[_HEAD:])  # type: ignore[attr-defined]
            except OSError:
                length = 0
            message[:_HEAD], began = _head(length), time.perf_counter()
            receipt = channel.receive(bytearray(1), peer, RECEIPTS)
            sent = channel.send(message[: _HEAD + length], peer, CHUNKS)
            pending.append((sent, receipt, length, began))
            unacknowledged += length
    while pending:
        await_receipt()
    # gloo cannot cancel a receive, so each one that is posted gets a message.
    for work in [channel.send(bytearray(_head(_END)), peer, CHUNKS) for _ in range(SLOTS)]:
        work.wait()


class Receiver:
    """Reads what `peer` sends with one call of send_files()."""

    def __init__(self, channel: SideChannel, peer: int) -> None:
        self._channel, self._peer = channel, peer
        self._posted: deque[tuple[memoryview, dist.Work]] = deque()
        for _ in range(SLOTS):  # Pages take memory only once a chunk has reached them.
            self._post(memoryview(mmap.mmap(-1, _HEAD + LONGEST_CHUNK, mmap.MAP_PRIVATE)))

    def next_file(self) -> Iterator[memoryview]:
        """Yields a file's chunks, each valid until the next. The caller must read all of them.
        Raises PeerError if the sender is lost."""
        length = -1
        while length:
            slot, work = self._posted.popleft()
            with explain_errors():
                work.wait()
                receipt = self._channel.send(bytearray(1), self._peer, RECEIPTS)
            length = int.from_bytes(slot[:_HEAD], "little")
            yield slot[_HEAD : _HEAD + length]
            with explain_errors():
                self._post(slot)
                receipt.wait()

    def finish(self) -> None:
        """Call it after the last file."""
        while self._posted:
            self._posted.popleft()[1].wait()

    def _post(self, slot: memoryview) -> None:
        self._posted.append((slot, self._channel.receive(slot, self._peer, CHUNKS)))
