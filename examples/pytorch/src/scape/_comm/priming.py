# SPDX-License-Identifier: Apache-2.0
"""Warms up TCP BBR's bandwidth estimate on high-latency links before the first step.

BBR paces at a multiple of the highest rate that it has measured. With messages shorter than the
bandwidth-delay product, it measures only a fraction of the link's rate, and so sends slowly.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist

from .._torch import c10d
from . import sockets, tcp
from .communicator import Communicator
from .failures import explain_errors

FIRST_BYTES, MOST_BYTES = 1 << 16, 1 << 25  # the bytes per rank in the first and largest exchange
FULL_ROUND_TRIPS = 6  # An exchange that lasts this many round trips has saturated the link.
MOST_SECONDS = 4.0  # Priming starts no further exchange after this time.
NOISE_BYTES = 1 << 16


def noise_exchange(comm: Communicator, counts: Sequence[int]) -> Callable[[], object]:
    """Returns a function that exchanges `counts[r]` bytes with each rank r, in `comm`'s memory. The
    bytes are random, since a VPN may compress them. torch's random generators are not used.
    """
    total = -(-sum(counts) // NOISE_BYTES) * NOISE_BYTES
    start = comm.allocate(2 * total)
    noise = torch.frombuffer(bytearray(os.urandom(NOISE_BYTES)), dtype=torch.uint8)
    comm.memory[:total].view(-1, NOISE_BYTES).copy_(noise.to(comm.memory.device))
    return lambda: comm.exchange(start, counts, start + total, counts)(True)


def spread(comm: Communicator, size: int) -> list[int]:
    """Returns byte counts by rank that divide `size` evenly among the other ranks."""
    return [-(-size // (comm.size - 1)) * (rank != comm.rank) for rank in range(comm.size)]


def _paced_round_trip(comm: Communicator) -> float:
    """Collective. Returns the longest round trip of any rank's BBR connections, in seconds."""
    found = sockets.connections("nccl" if comm.nccl else "gloo").values()
    own = max((each.state.round_trip for each in found if each.state.has_bbr), default=0.0)
    return max(comm.gather_sizes(round(1e6 * own))) / 1e6


def prime(group: dist.ProcessGroup | None, device: torch.device, parameters: int) -> None:
    """Collective. Sends messages of doubling size so that BBR learns the links' bandwidth. It runs
    once per group, which must be connected. The size is limited to one byte for each of the
    `parameters` that a rank syncs, which is far more than a sparse step sends.
    """
    comm, most = Communicator(group, device), min(parameters, MOST_BYTES)
    if comm.size == 1 or most <= FIRST_BYTES or not sockets.is_first(group, "priming"):
        return
    if (round_trip := _paced_round_trip(comm)) < tcp.LONG_SECONDS:
        return
    timeout = c10d.group_timeout(group, device).total_seconds()
    end, size = time.monotonic() + min(MOST_SECONDS, timeout / 8), FIRST_BYTES
    while size <= most:
        exchange = noise_exchange(comm, spread(comm, size))
        limit = min(end, time.monotonic() + FULL_ROUND_TRIPS * round_trip)
        with explain_errors():
            exchange()
        if comm.nccl:
            torch.cuda.current_stream(device).synchronize()
        if any(comm.gather_sizes(time.monotonic() > limit)):
            return
        size *= 2
