# SPDX-License-Identifier: Apache-2.0
"""Prepares a group's TCP connections for long messages over a high-latency link.

One connection may not fill such a link: stock Linux limits it to about 3 MB per round trip, and
without BBR a little packet loss limits it much more. So a gloo group times exchanges on 1, 3, 9
and more connections per peer, for as long as the rate grows nearly as much. More than the link
needs would overrun it, and cost CPU time, since TCP hands a slow connection's data to the network
in small segments.

A short link between hosts gets the same trial, since clouds limit the rate of each connection.

The same messages warm up BBR, which paces at a multiple of the highest rate that it has measured.
With messages shorter than the bandwidth-delay product, it measures only a fraction of the link's.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from ..._torch import c10d
from ..communicator import Communicator
from ..failures import explain_errors
from ..lifeline import job_rank
from ..notices import announce
from ..transport import carrier
from . import addresses, interfaces, sockets, tcp
from .further_connections import open_backends
from .mailbox import EAGER_BYTES, NEAR_EAGER_BYTES, Mailbox, mailbox_of

FIRST_BYTES, MOST_BYTES = 1 << 16, 1 << 26  # the bytes per rank in the first and largest exchange
FULL_ROUND_TRIPS = 4  # An exchange that lasts this many round trips has saturated its connections.
WARM_UP_GROWTH = 4  # An exchange of the warm-up is at most this many times as long as the last.
QUICK_ROUND_TRIPS = 1.25  # Further connections would not shorten sending that takes fewer.
# A series of exchanges starts no further one after the longer of these times.
MOST_SECONDS, MOST_ROUND_TRIPS = 4.0, 40
NOISE_BYTES = 1 << 16
# A shorter round trip counts as this long, or the exchanges would be too short to time.
LEAST_ROUND_TRIP = 0.004

MOST_CONNECTIONS = 64  # the further connections of a rank, to all its peers together
GROWTH = 3  # Each trial has this many times as many connections as the one before.
TRIAL_ROUND_TRIPS = 2.5  # Its exchange takes this long if the rate grows as much.
LEAST_GAIN = 1.2  # The new connections are kept if they multiply the rate by this much.
GOOD_SHARE = 0.7  # A trial ends early if it reaches this share of the rate that it hoped for.
# It also ends if an exchange has the old connections' rate for so long, which no chance explains.
STEADY_SECONDS = 0.25
# A stripe has an eighth of what a connection carries per round trip, within these bounds.
STRIPE_BYTES = 1 << 15, 1 << 18
# Slots hold what the link carries in a round trip, up to this. More would only add copies.
MOST_EAGER_BYTES = 1 << 26


class _Plan(NamedTuple):
    """How to stripe exchanges of up to `size` bytes, as measured among `peers` + 1 ranks."""

    connections: int  # per peer
    stripe_bytes: int
    size: int
    peers: int
    microseconds: int  # of the longest round trip
    rate: float  # in bytes per second and rank

    def suits(self, size: int, peers: int, round_trip: float) -> bool:
        is_alike = 0.5 < self.microseconds / 1e6 / round_trip < 2
        return is_alike and size <= self.size and (self.connections > 1 or peers >= self.peers)


_primed_bytes: WeakKeyDictionary[dist.ProcessGroup, int] = WeakKeyDictionary()
# This process's last measurement, which spares a regroup or a second optimizer another.
_last_plan: _Plan | None = None


def _allocate_noise(comm: Communicator, size: int) -> Callable[[Sequence[int]], object]:
    """Returns a function that exchanges `counts[r]` bytes with each rank r, `size` at most."""
    total = -(-size // NOISE_BYTES) * NOISE_BYTES
    start = comm.allocate(2 * total)
    noise = torch.frombuffer(bytearray(os.urandom(NOISE_BYTES)), dtype=torch.uint8)
    # The half that receives is written too, or its page faults would be timed.
    comm.memory.view(-1, NOISE_BYTES).copy_(noise.to(comm.memory.device))
    return lambda counts: comm.exchange(start, counts, start + total, counts)(True)


def noise_exchange(comm: Communicator, counts: Sequence[int]) -> Callable[[], object]:
    """Returns a function that exchanges `counts[r]` bytes with each rank r, in `comm`'s memory. The
    bytes are random, since a VPN may compress them. torch's random generators are not used.
    """
    exchange = _allocate_noise(comm, sum(counts))
    return lambda: exchange(counts)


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
    is_paced = any(state.has_bbr and state.round_trip >= tcp.LONG_SECONDS for state in states)
    flags = is_paced + 2 * any(map(_is_remote, found))
    every = comm.gather_sizes(4 * round(1e6 * longest) + flags)
    return max(every) // 4 / 1e6, any(x & 1 for x in every), any(x & 2 for x in every)


class _Primer:
    """Times exchanges of up to `most` bytes per rank. Its methods are collective, and return the
    same on all ranks."""

    def __init__(self, comm: Communicator, most: int, round_trip: float) -> None:
        self._comm, self._most, self._round_trip = comm, most, round_trip
        self._exchange: Callable[[Sequence[int]], object] | None = None
        timeout = c10d.group_timeout(comm.group, comm.carrier).total_seconds()
        self._seconds = min(max(MOST_SECONDS, MOST_ROUND_TRIPS * round_trip), timeout / 8)

    def _time(self, size: int, end: float) -> tuple[float, bool]:
        """Returns the seconds of one exchange, and whether the time `end` has passed."""
        comm = self._comm
        if self._exchange is None:
            self._exchange = _allocate_noise(comm, sum(spread(comm, self._most)))
            comm.gather_sizes(0)  # so that no rank times another's allocation
        start = time.monotonic()
        with explain_errors():
            self._exchange(spread(comm, size))
        if comm.nccl:
            torch.cuda.current_stream(comm.carrier).synchronize()
        now = time.monotonic()
        every = comm.gather_sizes(2 * round(1e6 * (now - start)) + (now > end))
        return max(every) // 2 / 1e6, any(each % 2 for each in every)

    def _rate(self, size: int, seconds: float) -> float:
        """Returns an exchange's bytes per second, apart from its latency."""
        return size / max(seconds - self._round_trip / 2, self._round_trip / 2)

    def warm_up(self) -> float:
        """Raises the exchanges' size until the connections are saturated. Returns their rate."""
        size, end = FIRST_BYTES, time.monotonic() + self._seconds
        while True:
            seconds, is_late = self._time(size, end)
            rate = self._rate(size, seconds)
            if is_late or seconds > FULL_ROUND_TRIPS * self._round_trip or size >= self._most:
                return rate
            filling = round((FULL_ROUND_TRIPS + 1) * self._round_trip * rate)
            size = min(WARM_UP_GROWTH * size, filling, self._most)

    def use(self, mailbox: Mailbox, count: int, stripe_bytes: int, rate: float) -> None:
        """Stripes long messages over `count` connections per peer, if all ranks can open them.
        `rate` is the bytes per second that they are expected to carry."""
        comm, backends = self._comm, mailbox.further[:count] if count > 1 else []
        if count > max(len(backends), 1):
            address = None if mailbox.link is None else mailbox.link.address
            how = comm.rank, comm.size, mailbox.timeout(), address
            with interfaces.applied(comm.group):
                backends += open_backends(count - len(backends), *how, comm.gather_objects)
        eager = min(max(round(rate * self._round_trip), EAGER_BYTES), MOST_EAGER_BYTES)
        mailbox.spread(backends, stripe_bytes, eager if mailbox.is_far else NEAR_EAGER_BYTES)

    def _try(self, old: float, hoped: float) -> float:
        """Returns the rate of connections that are new. Their first exchange goes to TCP's slow
        start, and does not count, unless it uses up the series' time. One that has neither the
        `old` nor the `hoped` rate may have been disturbed."""
        best, end = 0.0, time.monotonic() + self._seconds
        seconds, is_late = self._time(size := min(round(self._round_trip * hoped), self._most), end)
        if is_late:
            return self._rate(size, seconds)
        size = min(round(TRIAL_ROUND_TRIPS * self._round_trip * hoped), self._most)
        for _ in range(2):
            seconds, is_late = self._time(size, end)
            best = max(best, rate := self._rate(size, seconds))
            is_full = seconds > STEADY_SECONDS and old / LEAST_GAIN < rate < old * LEAST_GAIN
            if best >= GOOD_SHARE * hoped or is_full or is_late:
                break
        return best

    def measure(self, mailbox: Mailbox) -> _Plan:
        """Finds and opens the connections that the link needs, and warms them up."""
        peers, count, rate = self._comm.size - 1, mailbox.connections, self.warm_up()
        per_round_trip = round(rate * self._round_trip / peers / count)
        stripe = min(max(per_round_trip // 8, STRIPE_BYTES[0]), STRIPE_BYTES[1])
        most = min(MOST_CONNECTIONS, self._most // stripe) // peers
        is_full, quick = False, QUICK_ROUND_TRIPS * self._round_trip
        while not is_full and count < most and rate * quick < self._most:
            self.use(mailbox, min(GROWTH * count, most), stripe, GROWTH * rate)
            if (growth := mailbox.connections / count) == 1:  # The ranks could not open more.
                break
            gain = self._try(rate, rate * growth) / rate
            if gain >= LEAST_GAIN:
                count, rate = mailbox.connections, gain * rate
            is_full = gain < max(math.sqrt(growth), LEAST_GAIN)
        valid_bytes = MOST_BYTES if is_full else self._most  # A full link suits any length.
        self.use(mailbox, count, stripe, rate)
        return _Plan(count, stripe, valid_bytes, peers, round(1e6 * self._round_trip), rate)


def prime(
    group: dist.ProcessGroup | None, device: torch.device, parameters: int, warms_up: bool = True
) -> None:
    """Collective. Prepares a connected group for the dense and sparse messages of so many
    `parameters`, unless it is prepared. Without `warms_up`, it sends only what it must measure.
    """
    global _last_plan
    comm, most = Communicator(group, carrier(group, device)), min(2 * parameters, MOST_BYTES)
    key, peers = group or dist.group.WORLD, comm.size - 1
    is_prepared = most <= _primed_bytes.get(key, 2 * FIRST_BYTES)
    if peers == 0 or is_prepared or (comm.nccl and not warms_up):
        return
    is_first, _primed_bytes[key] = key not in _primed_bytes, most
    round_trip, is_paced, is_remote = _round_trip(comm)
    mailbox = None if comm.nccl else mailbox_of(group)
    is_long = round_trip >= tcp.LONG_SECONDS and mailbox is not None and mailbox.is_far
    # Shorter exchanges gain nothing from stripes, even with a little packet loss.
    if mailbox is None or not (is_long or is_remote) or most < 4 * STRIPE_BYTES[1]:
        if is_paced and warms_up and is_first:
            _Primer(comm, most, round_trip).warm_up()
        return
    primer = _Primer(comm, most, round_trip := max(round_trip, LEAST_ROUND_TRIP))
    known = [p for p in comm.gather_objects(_last_plan) if p and p.suits(most, peers, round_trip)]
    if not known:
        if is_long and job_rank(group) == 0:
            announce(f"measuring the link, whose round trip is {1e3 * round_trip:.0f} ms")
        _last_plan = primer.measure(mailbox)
        return
    plan = _last_plan = known[0]
    count = min(-(-plan.connections * plan.peers // peers), MOST_CONNECTIONS // peers)
    if is_first or count > mailbox.connections:
        primer.use(mailbox, count, plan.stripe_bytes, plan.rate)
        if is_paced and warms_up:
            primer.warm_up()
