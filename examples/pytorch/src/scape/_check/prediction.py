# SPDX-License-Identifier: Apache-2.0
"""Puts measured times into the order of a step, and chooses among the results."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

DENSITIES = 1.0, 0.3, 0.1, 0.03, 0.01
DAMPING = 8  # the recipe of docs/damping.md
BUCKETS = 8
NCCL_SHARED_BYTES = 1 << 20  # up to which buckets share an all-to-all
BACKWARD_FRACTION = 2 / 3
DDP_BYTES = 2  # per parameter, with the bfloat16 hook
AS_GOOD = 1.1  # times within this factor count as equal
TIMEOUT_MARGIN, TIMEOUT_SLACK = 3, 60  # a factor, and seconds for a rank that starts late


class Format(NamedTuple):
    """The optimizer's options that decide a step's bytes."""

    density: float
    wire: str = "float4"
    block_length: int = 1
    damping: int = DAMPING


RECIPE, SLOW_LINKS = Format(0.1), Format(0.055, "ternary", 16, 16)


class Curve(NamedTuple):
    """The time of a collective by its bytes, which begin with 0."""

    sizes: list[int]
    seconds: list[float]

    def __call__(self, size: float) -> float:
        if size <= self.sizes[-1]:
            return float(np.interp(size, self.sizes, self.seconds))
        latency = min(self.seconds)
        return latency + (self.seconds[-1] - latency) * size / self.sizes[-1]


class Cost(NamedTuple):
    """A rank's bytes and seconds in a step. The changes are as long as the values.

    Attributes:
        pack, select: run beside the model, with an overlap.
        update: holds the model up.
        shard: the owner's update, which only a delay runs beside the model.
        intake: of each further micro-batch's gradient, with an overlap.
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
    """Seconds of a steady step with clipping and damping. The delayed one overlaps too."""

    plain: float
    overlap: float
    delay: float


def sparse_step(passes: Passes, cost: Cost, exchange: Curve, nccl: bool) -> Times:
    values, mask, pack, update, select, shard, intake = cost
    trip = exchange(0)
    flags = trip * nccl  # which gloo sends beside other messages
    mask_trip = exchange(mask) if mask else 0
    rest = trip + shard + update + exchange(values)  # the norm, and the changes
    checked = max(passes.seconds, mask_trip) + flags + trip  # damped values wait for the skip flag
    plain = checked + pack + exchange(values) + rest + select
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
    tail = exchange(values) + trip + shard + select + exchange(values + mask)
    return Times(plain, arrived + rest, max(passes.seconds, tail, pack + shard + select) + update)


def dense_step(passes: Passes, parameters: int, all_reduce: Curve, update: float) -> float:
    """DDP's, with the best size of buckets."""
    total = DDP_BYTES * parameters

    def reduced(rounds: int) -> float:
        each = all_reduce(total / rounds)
        return max(passes.until_left(1 - 1 / rounds) + rounds * each, passes.seconds + each)

    counts = [2**i for i in range(8)]
    return min(map(reduced, counts)) + update


def hides_network(passes: Passes, cost: Cost, times: Times) -> bool:
    own = cost.pack + cost.shard + cost.update + cost.select
    return times.delay <= AS_GOOD * (passes.with_intake(cost.intake).seconds + own)


def timeout_minutes(dense: Times, broadcast: float) -> int:
    """Covers a step that sends everything, as a flush does, and the broadcast of the weights."""
    return math.ceil((TIMEOUT_MARGIN * max(*dense, broadcast) + TIMEOUT_SLACK) / 60)


def choose(passes: Passes, costs: Mapping[Format, Cost], times: Mapping[Format, Times]) -> Format:
    """Only the network is a reason to leave the recipe, not the optimizer's own time."""
    is_as_good = times[RECIPE].delay <= AS_GOOD * times[SLOW_LINKS].delay
    fits = is_as_good or hides_network(passes, costs[RECIPE], times[RECIPE])
    return RECIPE if fits else SLOW_LINKS
