# SPDX-License-Identifier: Apache-2.0
"""Divides a step's micro-batches among the replicas by their speeds.

Each replica's time per micro-batch travels in the StepAgreement. All ranks derive a step's division
from the times of the step LAG steps before it, so they agree without a further message. The
arithmetic is the C++ library's, in detail/optimizer/division.hpp.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

import torch

from .. import _core
from .._engine.posts import Posts
from .stopwatch import Stopwatch

LAG: int = _core.DIVISION_LAG
_SHORTEST, _LONGEST = 2.0**-20, 65504.0  # The times travel as float16 seconds.


def divide(total: int, speeds: Sequence[float], least: Sequence[int] = ()) -> list[int]:
    """Returns how many of `total` equal tasks each worker takes, so that the last one finishes as
    early as possible. Worker i takes at least `least[i]`. Ties go to the lower index."""
    return [*_core.BatchDivider().by_speeds(total, [*map(float, speeds)], [*least])]


class Shares(NamedTuple):
    """How one step's batch is divided among the replicas. The defaults are an equal division.

    Attributes:
        counts: the number of micro-batches of each replica's ranks.
        divisor: divides every rank's gradient, in addition to the optimizer's own factor.
        total: the argument of micro_batches(), or 0 if the script has not called that.
    """

    counts: tuple[int, ...] = ()
    divisor: float = 1.0
    total: int = 0

    def among(self, size: int) -> list[int]:
        """Returns the shares of a group whose `size` ranks stand for equally many consecutive
        replicas, such as the nodes. The list is empty for an equal division."""
        ends = [i * len(self.counts) // size for i in range(size + 1)]
        shares = [sum(self.counts[a : max(b, a + 1)]) for a, b in zip(ends, ends[1:])]
        return shares if min(shares) < max(shares) else []

    def first_with_work(self, size: int) -> int:
        """Returns the first rank of such a group that has a micro-batch."""
        return next((rank for rank, share in enumerate(self.among(size)) if share), 0)


class Pace:
    """Knows how fast the replicas are. All ranks must make the same calls.

    Attributes:
        stopwatch: measures this rank's micro-batches.
        posts: for each step, all replicas' times, in any common unit.
    """

    def __init__(self, device: torch.device) -> None:
        self.stopwatch = Stopwatch(device)
        self.restart()

    def restart(self) -> None:
        """Forgets the other replicas, after a change of ranks."""
        self._step = 0
        self.posts = Posts(LAG)
        self._seconds: list[float] = []
        self._divider = _core.BatchDivider()

    def counts(self, total: int, replicas: int, width: int) -> list[int]:
        """Divides `total` micro-batches among the units of `width` consecutive replicas, for the
        next step. A unit is as slow as its slowest replica, and an unmeasured one is typical."""
        self._seconds = self.posts.read(self._step - LAG) or self._seconds
        seconds = [max(self._seconds[i : i + width], default=0) for i in range(0, replicas, width)]
        return [*self._divider.by_times(total, seconds)]

    def begin_step(self, rank: int, size: int) -> tuple[int, bytearray]:
        """Returns the step's number for `posts`, and its StepAgreement.times. Those are zeros but
        for this replica's time, so that a bytewise maximum gathers them."""
        self._step += 1
        self._divider.count_step()
        times = bytearray(2 * size)
        if seconds := self.stopwatch.seconds():
            struct.pack_into("=e", times, 2 * rank, min(max(seconds, _SHORTEST), _LONGEST))
        return self._step - 1, times
