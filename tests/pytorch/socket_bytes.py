# SPDX-License-Identifier: Apache-2.0
"""Counts what a rank sends to certain others over gloo, with the kernel's counters per socket."""

import os
import socket
import struct
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import torch.distributed as dist

BYTES_SENT = struct.Struct("200xQ")  # tcpi_bytes_sent of Linux's struct tcp_info


def connections():
    """The payload sent so far, by (own address, peer's address)."""
    found = {}
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # not an open TCP connection
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                with socket.socket(fileno=os.dup(int(name))) as own:
                    info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_SENT.size)
                    found[own.getsockname(), own.getpeername()] = BYTES_SENT.unpack(info)[0]
    return found


@contextmanager
def sent_to(ranks):
    """Collective. Afterwards `.bytes` is what went to these global ranks, gloo's headers too."""
    sent, before = SimpleNamespace(), connections()
    yield sent
    after = connections()
    every = [None] * dist.get_world_size()
    dist.all_gather_object(every, list(after))
    theirs = {(peer, own) for r in ranks if r != dist.get_rank() for own, peer in every[r]}
    sent.bytes = sum(after[ends] - before.get(ends, 0) for ends in theirs & after.keys())
