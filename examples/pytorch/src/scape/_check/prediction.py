# SPDX-License-Identifier: Apache-2.0
"""Predicts step times from the measured times of the phases, and chooses the settings."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from .._core import recipes

RECIPES = recipes()
DENSITIES = 1.0, 0.3, 0.1, 0.03, 0.01
DAMPING = RECIPES["recommended"]["damping"]
BUCKETS = 8
NCCL_SHARED_BYTES = 1 << 20  # over NCCL, buckets share one all-to-all up to this size
BACKWARD_FRACTION = 2 / 3
DDP_BYTES = 2  # gradient bytes per parameter with DDP's bfloat16 compression hook
AS_GOOD = 1.1  # times within this factor count as equal
AS_FAST = 1.02  # NCCL stays the transport unless the host is faster by this factor
MATMUL_SHARE = 0.7  # of the compute, by assumption; a transfer is assumed to slow nothing else
# The advised timeout is the longest transfer times the margin, plus seconds of slack for late
# ranks.
TIMEOUT_MARGIN, TIMEOUT_SLACK = 3, 60


class Format(NamedTuple):
    """The optimizer's options that determine how many bytes a step sends."""

    density: float
    wire: str = "float4"
    block_length: int = 1
    damping: int = DAMPING


def _format_of(recipe: str) -> Format:
    return Format(**{name: RECIPES[recipe][name] for name in Format._fields})


RECIPE, SLOW_LINKS = _format_of("recommended"), _format_of("slow_links")
ADAPTIVE = _format_of("adaptive")  # It has the highest density, which sets the memory.
RECIPE_NAMES = {RECIPE: "recommended", SLOW_LINKS: "slow_links", ADAPTIVE: "adaptive"}


class Curve(NamedTuple):
    """A collective's time as a function of its bytes, from measurements at `sizes` starting at
    0.
    """

    sizes: list[int]
    seconds: list[float]

    def __call__(self, size: float) -> float:
        if size <= self.sizes[-1]:
            return float(np.interp(size, self.sizes, self.seconds))
        latency = min(self.seconds)
        return latency + (self.seconds[-1] - latency) * size / self.sizes[-1]


class Transport(NamedTuple):
    """A way between GPUs: over NCCL, or through the host. The host's `exchange` includes the copies
    over PCIe, and uses `connections` per peer. A matmul takes `slowdown` times as long beside a
    transfer.
    """

    on_host: bool
    exchange: Curve
    slowdown: float
    connections: int = 1

    @property
    def contention(self) -> float:
        """The share of a transfer's time that the compute beside it loses."""
        return 1 - 1 / (1 + MATMUL_SHARE * max(self.slowdown - 1, 0))


class Message(NamedTuple):
    """The times of an all-to-all that brings `size` bytes to each rank: back to back, and after
    `pause` seconds. `connections` are those per peer, or None over NCCL.
    """

    size: int
    seconds: float
    pause: float
    paused_seconds: float
    connections: int | None


class Cost(NamedTuple):
    """One rank's traffic in bytes and compute time in seconds, per step.

    `value_bytes` is the size of the gradient values, and also of the weight update. `update` always
    blocks the model. `pack` and `select` run concurrently with the model under overlap_backward.
    `shard`, the owner's update of its shard, does so only with a delay. `intake` is the time to
    accumulate each additional micro-batch's gradient under overlap_backward.
    """

    value_bytes: float
    mask_bytes: float
    pack: float
    update: float
    select: float
    shard: float = 0.0
    intake: float = 0.0


class Passes(NamedTuple):
    """The forward and backward passes of a step."""

    seconds: float
    micro_batches: int

    def until_left(self, fraction: float) -> float:
        """The time at which this fraction of the last backward pass remains."""
        return self.seconds * (1 - fraction * BACKWARD_FRACTION / self.micro_batches)

    def with_intake(self, seconds: float) -> Passes:
        return self._replace(seconds=self.seconds + (self.micro_batches - 1) * seconds)


class Times(NamedTuple):
    """The seconds per steady-state step with clipping and damping: without overlap, with
    overlap_backward, and with delay=1 alone, as in the recipes.
    """

    plain: float
    overlap: float
    delay: float


def sparse_step(
    passes: Passes, cost: Cost, exchange: Curve, nccl: bool, contention: float = 0.0
) -> Times:
    """Predicts scape's seconds per step. `contention` is as in Transport."""
    values, mask, pack, update, select, shard, intake = cost
    trip = exchange(0)
    flags = trip * nccl  # gloo sends the flags concurrently with other messages, at no extra cost
    mask_trip = exchange(mask) if mask else 0
    # After the gradients have arrived: gather the norm, update, and all-gather the weight update.
    rest = trip + shard + update + exchange(values)
    # With damping, the values are sent only after the ranks have agreed not to skip the step.
    checked = max(passes.seconds + contention * mask_trip, mask_trip) + flags + trip
    plain = checked + pack + exchange(values) + rest + select
    in_flight = exchange(values) + trip + exchange(values + mask)
    taken = min(intake, pack)  # A delayed step() takes the gradient in before it returns.
    beside = max(in_flight, pack - taken) + shard + select
    delay = max(passes.seconds + contention * in_flight, beside) + taken + update
    passes = passes.with_intake(intake)

    def send(buckets: int) -> float:
        size = values * buckets / BUCKETS
        in_turn = min(buckets, math.ceil(size / NCCL_SHARED_BYTES)) if nccl else 1
        return in_turn * exchange(size / in_turn)

    arrived = max(
        max(select + mask_trip + flags, passes.until_left((left - 1) / BUCKETS))
        + max(pack / BUCKETS + send(left), pack * left / BUCKETS + trip)
        for left in range(1, BUCKETS + 1)
    )
    slowed = passes.seconds + contention * (mask_trip + send(BUCKETS) - send(1))
    overlap = max(arrived, slowed + send(1)) + rest
    return Times(plain, overlap, delay)


def choose_transport(
    transports: Sequence[Transport], passes: Passes, cost: Cost
) -> tuple[Transport, list[float]]:
    """Returns the best of `transports`, whose first is NCCL, and each one's delayed step time."""
    times = [
        sparse_step(passes, cost, each.exchange, not each.on_host, each.contention).delay
        for each in transports
    ]
    return transports[-1 if AS_FAST * times[-1] < times[0] else 0], times


def busy_link(nccl: Transport) -> tuple[Passes, Cost]:
    """Stands in for an unknown model: a step whose compute is as long as its transfers on NCCL."""
    size = nccl.exchange.sizes[-1]
    return Passes(2 * nccl.exchange(size), 1), Cost(size, 0, 0, 0, 0)


def dense_step(
    passes: Passes, parameters: int, all_reduce: Curve, update: float, contention: float = 0.0
) -> float:
    """Predicts DDP's seconds per step, with the best bucket size."""
    total = DDP_BYTES * parameters

    def reduced(rounds: int) -> float:
        each = all_reduce(total / rounds)
        slowed = passes.seconds + contention * (rounds - 1) * each
        return max(passes.until_left(1 - 1 / rounds) + rounds * each, slowed + each)

    counts = [2**i for i in range(8)]
    return min(map(reduced, counts)) + update


def hides_network(passes: Passes, cost: Cost, times: Times) -> bool:
    own = cost.pack + cost.shard + cost.update + cost.select
    return times.delay <= AS_GOOD * (passes.seconds + own)


def timeout_minutes(dense: Times, broadcast: float) -> int:
    """Returns a timeout long enough for a dense step, such as a flush, and a weight broadcast."""
    return math.ceil((TIMEOUT_MARGIN * max(*dense, broadcast) + TIMEOUT_SLACK) / 60)


def choose(passes: Passes, costs: Mapping[Format, Cost], times: Mapping[Format, Times]) -> Format:
    """Returns the recommended settings, unless the network limits them and the settings for slow
    links are clearly faster. The optimizer's own compute time is no reason to switch.
    """
    is_as_good = times[RECIPE].delay <= AS_GOOD * times[SLOW_LINKS].delay
    fits = is_as_good or hides_network(passes, costs[RECIPE], times[RECIPE])
    return RECIPE if fits else SLOW_LINKS
