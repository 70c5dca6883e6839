# SPDX-License-Identifier: Apache-2.0
"""Shows BBR the rate of a group's long links before the first step.

BBR paces at a multiple of the highest rate that it has seen. A message that is shorter than the
bandwidth-delay product shows it only a fraction of the link's, and is then paced out slowly.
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

FIRST_BYTES, MOST_BYTES = 1 << 16, 1 << 25  # of a rank's messages in one exchange
FULL_ROUND_TRIPS = 6  # An exchange that takes so many has filled the link.
MOST_SECONDS = 4.0  # No exchange starts later.
NOISE_BYTES = 1 << 16


def noise_exchange(comm: Communicator, counts: Sequence[int]) -> Callable[[], object]:
    """Returns a collective that sends and receives so many bytes, by rank, in `comm`'s memory.
    They are random, since a VPN may compress, but leave torch's generators as they are."""
    total = -(-sum(counts) // NOISE_BYTES) * NOISE_BYTES
    start = comm.allocate(2 * total)
    noise = torch.frombuffer(bytearray(os.urandom(NOISE_BYTES)), dtype=torch.uint8)
    comm.memory[:total].view(-1, NOISE_BYTES).copy_(noise.to(comm.memory.device))
    return lambda: comm.exchange(start, counts, start + total, counts)(True)


def spread(comm: Communicator, size: int) -> list[int]:
    """Divides bytes among the other ranks."""
    return [-(-size // (comm.size - 1)) * (rank != comm.rank) for rank in range(comm.size)]


def _paced_round_trip(comm: Communicator) -> float:
    """Collective. Returns the longest of any rank's connections with BBR."""
    found = sockets.connections("nccl" if comm.nccl else "gloo").values()
    own = max((each.state.round_trip for each in found if each.state.has_bbr), default=0.0)
    return max(comm.gather_sizes(round(1e6 * own))) / 1e6


def prime(group: dist.ProcessGroup | None, device: torch.device, parameters: int) -> None:
    """Collective, and acts once per connected group. Its exchanges double in length, up to a byte
    per parameter that a rank syncs, which is far more than a sparse step sends."""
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
