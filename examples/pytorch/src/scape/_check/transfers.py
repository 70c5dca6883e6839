# SPDX-License-Identifier: Apache-2.0
"""Times messages on the transport that a training uses."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import torch

from .._comm.all_reduces import sum_each_over
from .job import Job
from .prediction import Curve

# A message grows until it takes this long, and this many times as long as the shortest.
ENOUGH_SECONDS, ENOUGH_LATENCIES = 0.6, 6
SHORTEST_BYTES, FIRST_BYTES, MOST_BYTES = 64, 1 << 16, 1 << 27  # per rank
GROWTH = 4
# Even, since ranks take turns at being ahead. A lost packet can double a short message's time, so
# such messages are repeated for longer.
FEWEST_REPEATS, MOST_REPEATS, REPEATED_SECONDS = 2, 16, 3


def _seconds(job: Job, activity: str, call: Callable[[], object], repeats: int) -> float:
    """The mean, which includes retransmissions. A first call opens TCP's window."""
    ends = []
    for _ in range(1 + repeats):
        job.progress(activity)
        call()
        ends.append(job.clock())
    return (ends[-1] - ends[0]) / repeats


def _exchange(job: Job, counts: Sequence[int], repeats: int) -> float:
    """Seconds to send and receive so many bytes, by node."""
    comm, total = job.between, sum(counts)
    start = comm.allocate(2 * total)
    comm.memory[:total].random_()  # a VPN may compress
    begin = partial(comm.exchange, start, counts, start + total, counts)
    return _seconds(job, "timing the links", lambda: begin()(True), repeats)


def _next_size(size: int, seconds: float, latency: float, most: float = MOST_BYTES) -> int:
    """0 once `size` tells the rate."""
    enough, most = max(ENOUGH_SECONDS, ENOUGH_LATENCIES * latency), min(most, MOST_BYTES)
    if seconds >= enough or size >= int(most):
        return 0
    return int(min(size * min(GROWTH, 1.5 * enough / seconds), most))


def tournament(members: Sequence[int]) -> Iterator[list[tuple[int, int]]]:
    """All pairs, in rounds in which no member has two partners."""
    count = len(members)
    for turn in range(count):
        pairs = [(members[i], members[j]) for i in range(count) if i < (j := (turn - i) % count)]
        if pairs:
            yield pairs


def link_rates(job: Job, round_trips: dict[tuple[int, int], float]) -> list[float]:
    """Bytes per second between these disjoint pairs of nodes, each way while both are in use."""
    own, sizes, rates = job.between.rank, dict.fromkeys(round_trips, FIRST_BYTES), {}
    while sizes:
        counts = [sizes.get((min(own, i), max(own, i)), 0) for i in range(job.between.size)]
        mine = _exchange(job, counts, 2)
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


def all_to_all_curve(job: Job, most: float) -> Curve:
    """By the bytes that a rank receives from all other nodes, while every rank does.

    A rough pass finds the sizes. They are then timed from the longest down, as in a sparsity
    warm-up: on a link with loss, BBR is a third slower for messages that have just grown."""
    comm = job.between

    def measure(size: int, repeats: int = 1) -> float:
        each = -(-max(size, SHORTEST_BYTES) // (comm.size - 1))
        return _exchange(job, [each * (i != comm.rank) for i in range(comm.size)], repeats)

    rough, seconds = _curve(job, measure, most), []
    for size in reversed(rough.sizes):
        repeats = 2 * round(REPEATED_SECONDS / rough(size) / 2)
        seconds.append(measure(size, min(max(repeats, FEWEST_REPEATS), MOST_REPEATS)))
    return Curve(rough.sizes, job.largest(seconds[::-1]))


def all_reduce_curve(job: Job, most: float) -> Curve:
    """By the bytes of DDP's buckets in flight: gloo reduces two at a time, and NCCL one."""
    at_once = 1 if job.world.nccl else 2

    def measure(size: int) -> float:
        buckets = torch.rand(at_once, size // (4 * at_once), device=job.device).unbind()
        return _seconds(job, "timing an all-reduce", partial(sum_each_over, job.world, buckets), 2)

    return _curve(job, measure, most)
