# SPDX-License-Identifier: Apache-2.0
"""delay_line.py INTERFACE ROUND_TRIP_MS [LOSS_PERCENT]

Makes a TUN interface that returns every packet after half the round trip, for kernels with or
without netem. Exits once the interface exists; a child serves it until it is deleted.

With segmentation offload, a frame holds up to 64 KiB of TCP packets, so that Python keeps up with
several Gbit/s. A loss is random, and cuts a single packet out of its frame.
"""

from __future__ import annotations

import errno
import fcntl
import math
import os
import random
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

# From linux/if_tun.h.
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TUN, IFF_NO_PI, IFF_VNET_HDR = 0x1, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x1, 0x2
# A frame begins with a virtio_net_hdr, whose first fields are the flags, the kind of segmentation,
# the length of all headers, and the payload of each packet. The IPv4 header follows at IP.
OFFLOAD, IP = struct.Struct("=BBHH"), 10
TCP_FIN = 0x1
MAX_FRAME = (1 << 16) + 64
BATCH = 32  # frames that are read before the due ones are written


def open_interface(name: str) -> int:
    tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", name.encode(), flags))
    fcntl.ioctl(tun, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    return tun


def offsets(frame: memoryview) -> tuple[int, int]:
    """Returns where a TCP frame's TCP header and its payload begin."""
    tcp = IP + 4 * (frame[IP] & 0xF)
    return tcp, tcp + 4 * (frame[tcp + 12] >> 4)


def part_of(frame: memoryview, first: int, last: int) -> memoryview:
    """Returns a frame with packets `first` to `last` of a segmented TCP frame, without `last`. The
    TCP checksum is offloaded, so nobody verifies it."""
    flags, kind, _, size = OFFLOAD.unpack_from(frame)
    tcp, payload = offsets(frame)
    part = bytearray(frame[:payload]) + frame[payload + first * size : payload + last * size]
    is_long = last - first > 1
    OFFLOAD.pack_into(part, 0, flags, kind * is_long, payload - IP, size * is_long)
    (sequence,) = struct.unpack_from("!I", part, tcp + 4)
    struct.pack_into("!I", part, tcp + 4, (sequence + first * size) % (1 << 32))
    if payload + last * size < len(frame):
        part[tcp + 13] &= ~TCP_FIN
    struct.pack_into("!H", part, IP + 2, len(part) - IP)
    struct.pack_into("!H", part, IP + 10, 0)
    struct.pack_into("!H", part, IP + 10, -int.from_bytes(part[IP:tcp], "big") % 0xFFFF)  # checksum
    return memoryview(part)


class Loss:
    """Loses each packet with the same probability, which is above 0 and below 1."""

    def __init__(self, probability: float) -> None:
        self._rate = -math.log1p(-probability)
        self._next = self._gap()  # the packets that pass before the next loss

    def _gap(self) -> int:
        return int(random.expovariate(self._rate))

    def survivors(self, frame: memoryview) -> list[memoryview]:
        size = OFFLOAD.unpack_from(frame)[3]
        count = math.ceil((len(frame) - offsets(frame)[1]) / size) if size else 1
        runs, first = [], 0
        while self._next < count:
            runs.append((first, self._next))
            first = self._next + 1
            self._next = first + self._gap()
        self._next -= count
        if not runs:
            return [frame]
        return [part_of(frame, a, b) for a, b in (*runs, (first, count)) if a < b]


def serve(tun: int, seconds: float, loss: Loss | None) -> None:
    in_flight: deque[tuple[float, memoryview, int]] = deque()  # due time, buffer, length
    unused: list[memoryview] = []
    while True:
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, buffer, length = in_flight.popleft()
            for frame in loss.survivors(buffer[:length]) if loss else (buffer[:length],):
                os.write(tun, frame)
            unused.append(buffer)
        timeout = max(in_flight[0][0] - time.monotonic(), 0) if in_flight else None
        if not select.select([tun], [], [], timeout)[0]:
            continue
        for count in range(BATCH):
            if not unused:
                unused.append(memoryview(bytearray(MAX_FRAME)))
            try:
                length = os.readv(tun, [unused[-1]])
            except BlockingIOError:
                if count == 0:  # the interface is down
                    time.sleep(1e-3)
                break
            in_flight.append((time.monotonic() + seconds, unused.pop(), length))


def main() -> None:
    name, round_trip_ms, *percent = sys.argv[1:]
    seconds = float(round_trip_ms) / 2e3
    probability = float(percent[0]) / 100 if percent else 0
    loss = Loss(probability) if probability else None
    tun = open_interface(name)
    if os.fork():
        return
    os.setsid()
    os.closerange(0, 3)  # or whoever reads the caller's output would wait for this process
    with suppress(PermissionError):  # busy ranks must not lengthen the delay
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    try:
        serve(tun, seconds, loss)
    except OSError as error:
        if error.errno != errno.EBADFD:  # the interface was deleted
            raise


if __name__ == "__main__":
    main()
