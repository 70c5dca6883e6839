# SPDX-License-Identifier: Apache-2.0
"""Prepares a group's TCP connections for long messages over a high-latency link.

The C++ core's link_trial decides how many connections a gloo group needs, and how to warm up BBR.
"""

import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from ..._core import LONG_ROUND_TRIP, MOST_TRIAL_BYTES, LinkPlan, LinkTrial
from ..._torch import c10d
from ..communicator import Communicator
from ..failures import explain_errors
from ..lifeline import job_rank
from ..notices import announce
from ..transport import carrier
from . import addresses, interfaces, sockets
from .further_connections import open_backends
from .mailbox import EAGER_BYTES, NEAR_EAGER_BYTES, Mailbox, mailbox_of

LEAST_BYTES = 1 << 17  # Exchanges up to this size need no preparation.
LEAST_STRIPED_BYTES = 1 << 20  # Shorter ones gain nothing from stripes, even with some packet loss.
NOISE_BYTES = 1 << 16
# Slots hold what the link carries in a round trip, up to this. More would only add copies.
MOST_EAGER_BYTES = 1 << 26

_primed_bytes: WeakKeyDictionary[dist.ProcessGroup, int] = WeakKeyDictionary()
# This process's last measurement, which spares a regroup or a second optimizer another.
_last_plan = LinkPlan(0, 0, 0, 0, 0, 0)


def noise_exchange(comm: Communicator, size: int) -> Callable[[Sequence[int]], object]:
    """Returns a function that exchanges `counts[r]` bytes with each rank r, `size` at most, in
    `comm`'s memory. The bytes are random, since a VPN may compress them. torch's random generators
    are not used."""
    total = -(-size // NOISE_BYTES) * NOISE_BYTES
    start = comm.allocate(2 * total)
    noise = torch.frombuffer(bytearray(os.urandom(NOISE_BYTES)), dtype=torch.uint8)
    # The half that receives is written too, or its page faults would be timed.
    comm.memory.view(-1, NOISE_BYTES).copy_(noise.to(comm.memory.device))
    return lambda counts: comm.exchange(start, counts, start + total, counts)(True)


def spread(comm: Communicator, size: int) -> list[int]:
    """Returns byte counts by rank that divide `size` evenly among the other ranks."""
    return [-(-size // (comm.size - 1)) * (rank != comm.rank) for rank in range(comm.size)]


def _is_remote(connection: sockets.Connection) -> bool:
    return connection.peer[0] != connection.own[0] and not addresses.is_loopback(connection.peer[0])


def _round_trip(comm: Communicator) -> tuple[float, bool, bool]:
    """Collective. Returns the longest round trip of any rank's connections in seconds, whether any
    long one uses BBR, and whether any leads to another host."""
    found = sockets.connections("nccl" if comm.nccl else "gloo").values()
    states = [each.state for each in found]
    longest = max((state.round_trip for state in states), default=0.0)
    is_paced = any(state.has_bbr and state.round_trip >= LONG_ROUND_TRIP for state in states)
    flags = is_paced + 2 * any(map(_is_remote, found))
    every = comm.gather_sizes(4 * round(1e6 * longest) + flags)
    return max(every) // 4 / 1e6, any(x & 1 for x in every), any(x & 2 for x in every)


def _timer(comm: Communicator, most: int) -> Callable[[int], float]:
    """Collective. Returns a collective function that exchanges up to `most` bytes per rank, and
    returns the slowest rank's seconds."""
    exchange = noise_exchange(comm, sum(spread(comm, most)))
    comm.gather_sizes(0)  # so that no rank times another's allocation

    def seconds(size: int) -> float:
        start = time.monotonic()
        with explain_errors():
            exchange(spread(comm, size))
        if comm.nccl:
            torch.cuda.current_stream(comm.carrier).synchronize()
        return max(comm.gather_sizes(round(1e6 * (time.monotonic() - start)))) / 1e6

    return seconds


def _use(comm: Communicator, mailbox: Mailbox, round_trip: float, plan: LinkPlan) -> int:
    """Collective. Stripes long messages over the plan's connections, if all ranks can open them.
    Returns the connections per peer that are then in use."""
    count = plan.connections
    backends = mailbox.further[:count] if count > 1 else []
    if count > max(len(backends), 1):
        address = None if mailbox.link is None else mailbox.link.address
        how = comm.rank, comm.size, mailbox.timeout(), address
        with interfaces.applied(comm.group):
            backends += open_backends(count - len(backends), *how, comm.gather_objects)
    eager = min(max(round(plan.rate * round_trip), EAGER_BYTES), MOST_EAGER_BYTES)
    mailbox.spread(backends, plan.stripe_bytes, eager if mailbox.is_far else NEAR_EAGER_BYTES)
    return mailbox.connections


def prime(
    group: dist.ProcessGroup | None, device: torch.device, parameters: int, warms_up: bool = True
) -> None:
    """Collective. Prepares a connected group for the dense and sparse messages of so many
    `parameters`, unless it is prepared. Without `warms_up`, it sends only what it must measure.
    """
    global _last_plan
    comm, most = Communicator(group, carrier(group, device)), min(2 * parameters, MOST_TRIAL_BYTES)
    key, peers = group or dist.group.WORLD, comm.size - 1
    is_prepared = most <= _primed_bytes.get(key, LEAST_BYTES)
    if peers == 0 or is_prepared or (comm.nccl and not warms_up):
        return
    is_first, _primed_bytes[key] = key not in _primed_bytes, most
    round_trip, is_paced, is_remote = _round_trip(comm)
    mailbox = None if comm.nccl else mailbox_of(group)
    is_long = round_trip >= LONG_ROUND_TRIP and mailbox is not None and mailbox.is_far
    timeout = c10d.group_timeout(comm.group, comm.carrier).total_seconds()
    trial, is_cold = LinkTrial(round_trip, timeout, peers, most), is_first
    if mailbox is not None and (is_long or is_remote) and most >= LEAST_STRIPED_BYTES:
        use = partial(_use, comm, mailbox, round_trip)
        plans = [LinkPlan(*fields) for fields in comm.gather_objects(_last_plan.fields())]
        if not (known := [*filter(trial.suits, plans)]):
            if is_long and job_rank(group) == 0:
                announce(f"measuring the link, whose round trip is {1e3 * round_trip:.0f} ms")
            _last_plan = trial.measure(mailbox.connections, _timer(comm, most), use)
            return
        plan = trial.adapted(_last_plan := known[0])
        if is_cold := is_first or plan.connections > mailbox.connections:
            use(plan)
    if is_cold and is_paced and warms_up:
        trial.warm_up(_timer(comm, most))
