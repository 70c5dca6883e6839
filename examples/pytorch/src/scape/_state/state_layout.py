# SPDX-License-Identifier: Apache-2.0
"""Where the elements of each tensor are in the states of a bucket's engines."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

from .._engine.parameter_set import ParameterSet

_FLAT_ALIGNMENT = 128


class Run(NamedTuple):
    """Elements `start` to `stop` of a tensor's memory, which are in an array from `at` on."""

    start: int
    stop: int
    at: int


@dataclass(frozen=True)
class Layout:
    """What the engines that sync with each other have in common. With hierarchical sync, each
    position within a node has its own.

    Attributes:
        names: Parameter.saved_name of each tensor.
        starts: the first element of each tensor that the engines cover.
        lengths: how many they cover.
        boundaries: of the pieces; piece j belongs to rank j % ranks.
    """

    names: list[str]
    starts: list[int]
    lengths: list[int]
    boundaries: list[int]
    ranks: int

    def covers_alike(self, other: Layout) -> bool:
        return self.names == other.names and self._ranges() == other._ranges()

    def pieces(self, rank: int) -> list[slice]:
        begins, ends = self.boundaries[rank : -1 : self.ranks], self.boundaries[rank + 1 :]
        return [*map(slice, begins, ends[:: self.ranks])]

    def owned_length(self, rank: int) -> int:
        return sum(piece.stop - piece.start for piece in self.pieces(rank))

    def mask_bytes(self) -> int:
        """Of one rank's block of a mask."""
        return (max(map(self.owned_length, range(self.ranks))) + 63) // 64 * 8

    def covered(self, i: int) -> list[Run]:
        """Tensor i in an array of all covered elements, such as the residual."""
        start, length = self.starts[i], self.lengths[i]
        return [Run(start, start + length, self._offsets[i])] if length else []

    def owned(self, i: int) -> dict[int, list[Run]]:
        """By rank, tensor i in an array of that rank's pieces, such as a moment."""
        begin, end = self._offsets[i : i + 2]
        shift = self.starts[i] - begin
        runs: dict[int, list[Run]] = {}
        for j in range(bisect_right(self.boundaries, begin) - 1, len(self.boundaries) - 1):
            first, last = max(begin, self.boundaries[j]), min(end, self.boundaries[j + 1])
            if first >= end:
                break
            if first < last:
                at = self._piece_offsets[j] + first - self.boundaries[j]
                runs.setdefault(j % self.ranks, []).append(Run(first + shift, last + shift, at))
        return runs

    def _ranges(self) -> list[range]:
        """Empty ranges are equal wherever they start."""
        return [range(start, start + length) for start, length in zip(self.starts, self.lengths)]

    @cached_property
    def _offsets(self) -> list[int]:
        return [0, *accumulate(self.lengths)]

    @cached_property
    def _piece_offsets(self) -> list[int]:
        offsets = [0] * self.ranks
        for j, (begin, end) in enumerate(zip(self.boundaries, self.boundaries[1:])):
            offsets.append(offsets[j] + end - begin)
        return offsets


def layout_of(parameter_set: ParameterSet) -> Layout:
    spans = parameter_set.engine.spans
    return Layout(
        [span.name for span in spans],
        [parameter_set.synced(i).start for i in range(len(spans))],
        [span.length for span in spans],
        list(parameter_set.engine.boundaries),
        parameter_set.comm.size,
    )


def flat_starts(lengths: Sequence[int], position: int, ranks_per_node: int) -> list[int]:
    """Layout.starts for a state that does not note them. Its release laid the whole tensors, of
    these `lengths`, end to end and gave each rank of a node an equal slice."""
    offsets = [0, *accumulate(lengths)]
    begin = position * _FLAT_ALIGNMENT * -(-offsets[-1] // (_FLAT_ALIGNMENT * ranks_per_node))
    return [max(begin - offset, 0) for offset in offsets[:-1]]
