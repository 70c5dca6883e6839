# SPDX-License-Identifier: Apache-2.0
"""delay_line.py INTERFACE ROUND_TRIP_MS [LOSS_PERCENT]

Makes a TUN interface that returns every packet after half the round trip, for kernels with or
without netem. Exits once the interface exists; a child serves it until it is deleted.
A loss is random. It needs packets of the real size, which limits the rate to about 100 Mbit/s.
"""

from __future__ import annotations

import errno
import fcntl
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
MAX_PACKET = (1 << 16) + 64


def open_interface(name: str, offload: bool) -> int:
    """With segmentation offload a packet holds 64 KiB, so that Python keeps up."""
    tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", name.encode(), flags))
    fcntl.ioctl(tun, TUNSETOFFLOAD, TUN_F_CSUM | (TUN_F_TSO4 if offload else 0))
    return tun


def serve(tun: int, seconds: float, loss: float) -> None:
    in_flight: deque[tuple[float, memoryview, int]] = deque()  # due time, buffer, length
    unused: list[memoryview] = []
    while True:
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, buffer, length = in_flight.popleft()
            if random.random() >= loss:
                os.write(tun, buffer[:length])
            unused.append(buffer)
        timeout = max(in_flight[0][0] - time.monotonic(), 0) if in_flight else None
        if select.select([tun], [], [], timeout)[0]:
            buffer = unused.pop() if unused else memoryview(bytearray(MAX_PACKET))
            try:
                in_flight.append((time.monotonic() + seconds, buffer, os.readv(tun, [buffer])))
            except BlockingIOError:  # while the interface is down
                time.sleep(1e-3)


def main() -> None:
    name, round_trip_ms, *percent = sys.argv[1:]
    seconds = float(round_trip_ms) / 2e3
    loss = float(percent[0]) / 100 if percent else 0
    tun = open_interface(name, offload=not loss)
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
