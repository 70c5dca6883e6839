# SPDX-License-Identifier: Apache-2.0
"""Times messages on the same transport that training uses."""

import math
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import torch

from .._comm.all_reduces import sum_each_over
from .._comm.communicator import Communicator
from .._comm.host.mailbox import mailbox_of
from .._comm.host.priming import noise_exchange, prime, spread
from .._core import MOST_CONNECTIONS
from .job import Job
from .prediction import Curve, Message

# The test message grows until it takes both ENOUGH_SECONDS and ENOUGH_LATENCIES times the latency.
ENOUGH_SECONDS, ENOUGH_LATENCIES = 0.6, 6
SHORTEST_BYTES, FIRST_BYTES, MOST_BYTES = 64, 1 << 16, 1 << 27  # message sizes per rank
GROWTH = 4
# A lost packet can double a message's time, so timing continues until the mean has this relative
# standard error, or for MOST_SECONDS. Each sample averages two exchanges, since the ranks alternate
# in being ahead.
STANDARD_ERROR, MOST_SECONDS = 0.03, 10
BATCH_SECONDS, FEWEST_SAMPLES, MOST_SAMPLES, MOST_BATCHES = 2, 2, 8, 5
# The model's own message is shortened to what the link carries in MESSAGE_SECONDS. It is also timed
# after a pause, in which TCP may narrow its windows.
MESSAGE_SECONDS, PAUSE_SECONDS, PAUSES = 2, 1.0, 2


def prime_for(job: Job, comm: Communicator, parameters: int | None = None) -> None:
    """Collective. Primes and spreads `comm`'s connections as an optimizer does for a model of so
    many parameters, by default a large one.
    """
    job.progress("priming the links")
    prime(comm.group, job.device, parameters // job.ranks_per_node if parameters else MOST_BYTES)


def connections_of(comm: Communicator) -> int:
    """Returns the gloo connections per peer that carry `comm`'s long messages."""
    mailbox = None if comm.nccl else mailbox_of(comm.group)
    return 1 if mailbox is None else mailbox.connections


def in_flight_per_connection(comm: Communicator, in_flight: float) -> float:
    """Divides a rank's bytes per round trip among all its gloo connections, which a step uses at
    once. Returns 0 if priming could have opened more of them, and found no need.
    """
    mailbox, peers, connections = mailbox_of(comm.group), comm.size - 1, connections_of(comm)
    has_spare = mailbox is not None and mailbox.is_far and connections < MOST_CONNECTIONS // peers
    return 0 if has_spare else in_flight / (peers * connections)


def _ends(job: Job, activity: str, call: Callable[[], object], repeats: int) -> list[float]:
    """Runs `call` once to open TCP's window and then `repeats` times. Returns all end times."""
    ends = []
    for _ in range(1 + repeats):
        job.progress(activity)
        call()
        ends.append(job.clock())
    return ends


def _seconds(job: Job, activity: str, call: Callable[[], object], repeats: int) -> float:
    """Returns the mean time of `call`. Unlike a minimum, the mean reflects retransmissions."""
    ends = _ends(job, activity, call, repeats)
    return (ends[-1] - ends[0]) / repeats


def is_settled(samples: Sequence[float]) -> bool:
    error = statistics.stdev(samples) / len(samples) ** 0.5
    return bool(error <= STANDARD_ERROR * statistics.mean(samples))


def _steady_seconds(job: Job, call: Callable[[], object], rough: float) -> float:
    """Returns the mean time of a collective that takes about `rough` seconds."""
    count = min(max(round(BATCH_SECONDS / rough / 2), FEWEST_SAMPLES), MOST_SAMPLES)
    samples: list[float] = []
    for _ in range(MOST_BATCHES):
        ends = _ends(job, "timing the links", call, 2 * count)[::2]
        samples += [(end - start) / 2 for start, end in zip(ends, ends[1:])]
        goes_on = not is_settled(samples) and 2 * sum(samples) < MOST_SECONDS
        mean, any_goes_on = job.largest([statistics.mean(samples), goes_on])
        if not any_goes_on:
            break
    return mean


def _paused_seconds(job: Job, call: Callable[[], object]) -> float:
    """Returns the mean time of a collective that follows a pause."""
    times = []
    for _ in range(PAUSES):
        job.progress("timing the links")
        time.sleep(PAUSE_SECONDS)
        start = job.clock()
        call()
        times.append(job.clock() - start)
    return job.largest([statistics.mean(times)])[0]


def _next_size(size: int, seconds: float, latency: float, most: float = MOST_BYTES) -> int:
    """Returns the next message size to time, or 0 if `size` was large enough or is the limit."""
    enough, most = max(ENOUGH_SECONDS, ENOUGH_LATENCIES * latency), min(most, MOST_BYTES)
    if seconds >= enough or size >= int(most):
        return 0
    return int(min(size * min(GROWTH, 1.5 * enough / seconds), most))


def tournament(members: Sequence[int]) -> Iterator[list[tuple[int, int]]]:
    """Yields the rounds of a round-robin: each pair meets once, and a round's pairs are
    disjoint.
    """
    count = len(members)
    for turn in range(count):
        pairs = [(members[i], members[j]) for i in range(count) if i < (j := (turn - i) % count)]
        if pairs:
            yield pairs


def link_rates(job: Job, round_trips: dict[tuple[int, int], float]) -> list[float]:
    """Measures the bandwidth between the disjoint pairs of nodes in `round_trips`. Returns bytes
    per second in each direction, with both directions in use.
    """
    own, sizes, rates = job.between.rank, dict.fromkeys(round_trips, FIRST_BYTES), {}
    while sizes:
        counts = [sizes.get((min(own, i), max(own, i)), 0) for i in range(job.between.size)]
        exchange = noise_exchange(job.between, sum(counts))
        mine = _seconds(job, "timing the links", partial(exchange, counts), 2)
        for pair, seconds in zip(sizes, job.largest([mine * (own in pair) for pair in sizes])):
            latency = round_trips[pair] / 2
            rates[pair] = job.ranks_per_node * sizes[pair] / max(seconds - latency, seconds / 2)
            sizes[pair] = _next_size(sizes[pair], seconds, latency)
        sizes = {pair: size for pair, size in sizes.items() if size}
    return [*rates.values()]


def _curve(job: Job, measure: Callable[[int], float], most: float) -> Curve:
    (latency,) = job.largest([measure(SHORTEST_BYTES)])
    curve, size = Curve([0], [latency]), FIRST_BYTES
    while size:
        curve.sizes.append(size)
        curve.seconds.extend(job.largest([measure(size)]))
        size = _next_size(size, curve.seconds[-1], latency, most)
    return curve


def all_to_all(comm: Communicator, size: int) -> Callable[[], object]:
    """Returns a function that runs an all-to-all in which each rank receives `size` bytes."""
    counts = spread(comm, max(size, SHORTEST_BYTES))
    if comm.via_host is not None:
        comm.via_host.reserve(2 * sum(counts))
    return partial(noise_exchange(comm, sum(counts)), counts)


def rough_curve(job: Job, comm: Communicator, most: float = math.inf) -> Curve:
    """Measures an all-to-all's time as a function of the bytes that each rank receives."""
    return _curve(job, lambda n: _seconds(job, "timing the links", all_to_all(comm, n), 2), most)


def message_size(rough: Curve, wanted: float) -> int:
    """Returns `wanted`, or as many bytes as are affordable to time."""
    affordable = max(rough.sizes[-1] * MESSAGE_SECONDS / rough.seconds[-1], rough.sizes[-1])
    return math.ceil(min(wanted, affordable, MOST_BYTES))


def all_to_all_curve(
    job: Job, parameters: int, most: float, wanted: float, on_host: bool = False
) -> tuple[Curve, Message]:
    """Like rough_curve(), but more accurate, and with the times of the model's own message of
    `wanted` bytes. `on_host` is as in Job.new_between().

    With packet loss, short messages lower BBR's estimate of the rate, which recovers slowly. So
    after a rough pass has found the sizes, they are timed from the longest down, on new
    connections that are primed like a training's and carry nothing else."""
    rough = rough_curve(job, job.between, most)
    job.progress("connecting a new group")
    comm = job.new_between(on_host)
    prime_for(job, comm, parameters)
    size, paused, seconds = message_size(rough, wanted), 0.0, {}
    sizes = sorted({size, *(n for n in rough.sizes if not size / 2 < n < size)})
    for n in reversed(sizes):
        exchange = all_to_all(comm, n)
        seconds[n] = _steady_seconds(job, exchange, rough(n))
        if n == size:
            paused = _paused_seconds(job, exchange)
    connections = None if comm.nccl else connections_of(comm)
    message = Message(size, seconds[size], PAUSE_SECONDS, paused, connections)
    return Curve(sizes, [seconds[n] for n in sizes]), message


def all_reduce_curve(job: Job, most: float) -> Curve:
    """Measures an all-reduce's time as a function of the bytes in flight. As under DDP, gloo
    reduces two buckets at a time, and NCCL one.
    """
    at_once = 1 if job.world.nccl else 2

    def measure(size: int) -> float:
        buckets = torch.rand(at_once, size // (4 * at_once), device=job.device).unbind()
        return _seconds(job, "timing an all-reduce", partial(sum_each_over, job.world, buckets), 2)

    return _curve(job, measure, most)
