# SPDX-License-Identifier: Apache-2.0
"""Counts what a rank sends to certain others over gloo, with the kernel's counters per socket."""

import os
import socket
import struct
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import torch.distributed as dist
from scape.optimizer import SparseOptimizer

# Of Linux's struct tcp_info: tcpi_notsent_bytes, tcpi_bytes_sent and tcpi_bytes_retrans.
COUNTERS = struct.Struct("144xI52xQQ")


def connections():
    """The payload written so far, by (own address, peer's address). A busy machine retransmits
    even over loopback."""
    found = {}
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # not an open TCP connection
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                with socket.socket(fileno=os.dup(int(name))) as own:
                    info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, COUNTERS.size)
                    queued, sent, resent = COUNTERS.unpack(info)
                    found[own.getsockname(), own.getpeername()] = queued + sent - resent
    return found


def await_masks(optimizer):
    """Their all-gather outlasts a step, and is to count exactly once."""
    if isinstance(optimizer, SparseOptimizer):
        optimizer._replica.settle()
        for parameter_set in optimizer._replica.parameter_sets:
            parameter_set.engine.core.wait_for_masks(0)


@contextmanager
def sent_to(ranks, optimizer):
    """Collective. Afterwards `.bytes` is what went to these global ranks, gloo's headers too."""
    await_masks(optimizer)
    sent, before = SimpleNamespace(), connections()
    yield sent
    await_masks(optimizer)
    after = connections()
    every = [None] * dist.get_world_size()
    dist.all_gather_object(every, list(after))
    theirs = {(peer, own) for r in ranks if r != dist.get_rank() for own, peer in every[r]}
    sent.bytes = sum(after[ends] - before.get(ends, 0) for ends in theirs & after.keys())
