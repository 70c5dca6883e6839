# SPDX-License-Identifier: Apache-2.0
"""`scape.state_layout` of 0.4, whose Layout finds each tensor in a record's arrays."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import astuple, dataclass
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

from .._engine.parameter_set import ParameterSet
from .._state import geometry

Runs = list[tuple[int, int, int]]  # Each has a tensor's index, and a start and a stop within it.


class Run(NamedTuple):
    """Elements `start` to `stop` of a tensor's memory, which are in an array from `at` on."""

    start: int
    stop: int
    at: int


@dataclass(frozen=True)
class Layout:
    """Has the fields of geometry.Layout."""

    names: list[str]
    starts: list[int]
    lengths: list[int]
    boundaries: list[int]
    ranks: int

    def covers_alike(self, other: Layout) -> bool:
        return current(self).covers_alike(current(other))

    def pieces(self, rank: int) -> list[slice]:
        begins, ends = self.boundaries[rank :: self.ranks], self.boundaries[rank + 1 :: self.ranks]
        return [*map(slice, begins, ends)]

    def owned_length(self, rank: int) -> int:
        return sum(piece.stop - piece.start for piece in self.pieces(rank))

    def mask_bytes(self) -> int:
        """The size of one rank's block of a mask."""
        return (max(map(self.owned_length, range(self.ranks))) + 63) // 64 * 8

    def covered(self, i: int) -> list[Run]:
        """Tensor i in an array of all covered elements, such as the residual."""
        start, length = self.starts[i], self.lengths[i]
        return [Run(start, start + length, self._offsets[i])] if length else []

    def owned(self, i: int) -> dict[int, list[Run]]:
        """By rank, tensor i in an array of that rank's pieces, such as a moment."""
        runs: dict[int, list[Run]] = {}
        first, end = self._offsets[i : i + 2]
        shift = self.starts[i] - first
        while first < end:
            piece = bisect_right(self.boundaries, first) - 1
            (bucket, rank), last = divmod(piece, self.ranks), min(end, self.boundaries[piece + 1])
            before = sum(each.stop - each.start for each in self.pieces(rank)[:bucket])
            at = before + first - self.boundaries[piece]
            runs.setdefault(rank, []).append(Run(first + shift, last + shift, at))
            first = last
        return runs

    @cached_property
    def _offsets(self) -> list[int]:
        return [0, *accumulate(self.lengths)]


def current(old: Layout) -> geometry.Layout:
    return geometry.Layout(old.names, old.starts, old.lengths, old.boundaries, old.ranks)


def layout_of(bucket: ParameterSet) -> Layout:
    return Layout(*astuple(geometry.layout_of(bucket)))


def holding(runs: Runs, offsets: Sequence[int]) -> list[tuple[int, int, int]]:
    """Returns each run's begin and end in a model whose tensors begin at `offsets`, and its offset
    in the array of all runs."""
    places = accumulate((stop - start for _, start, stop in runs), initial=0)
    return sorted((offsets[i] + a, offsets[i] + b, at) for (i, a, b), at in zip(runs, places))
