# SPDX-License-Identifier: Apache-2.0
"""Where the elements of each tensor are in the records of a parameter set's engines."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

from .._engine.parameter_set import ParameterSet

_FLAT_ALIGNMENT = 128

# What an array holds, in its order: a tensor's index, and a start and a stop in its memory.
Runs = list[tuple[int, int, int]]


@dataclass(frozen=True)
class Layout:
    """What the engines that sync with each other have in common. With hierarchical sync, each
    position within a node has its own.

    Attributes:
        names: Parameter.saved_name of each tensor.
        starts: the first element of each tensor that the engines cover.
        lengths: how many they cover. End to end, these elements are an engine's vector.
        boundaries: of the pieces in the vector; piece j belongs to rank j % ranks.
    """

    names: list[str]
    starts: list[int]
    lengths: list[int]
    boundaries: list[int]
    ranks: int

    def covers_alike(self, other: Layout) -> bool:
        return self.names == other.names and self.covered() == other.covered()

    def pieces(self, rank: int) -> list[tuple[int, int]]:
        return [*zip(self.boundaries[rank :: self.ranks], self.boundaries[rank + 1 :: self.ranks])]

    def owned_length(self, rank: int) -> int:
        return sum(end - begin for begin, end in self.pieces(rank))

    def covered(self) -> Runs:
        """Of the vector, as the residual has it."""
        ranges = enumerate(zip(self.starts, self.lengths))
        return [(i, start, start + length) for i, (start, length) in ranges if length]

    def owned(self) -> list[Runs]:
        """By rank, of its shard."""
        offsets, shards = [0, *accumulate(self.lengths)], []
        for rank in range(self.ranks):
            runs = []
            for begin, end in self.pieces(rank):
                for i in range(bisect_right(offsets, begin) - 1, bisect_left(offsets, end)):
                    first, last = max(begin, offsets[i]), min(end, offsets[i + 1])
                    shift = self.starts[i] - offsets[i]
                    runs += [(i, first + shift, last + shift)] if first < last else []
            shards.append(runs)
        return shards

    def mask_bytes(self, rank: int | None = None) -> int:
        """Of a rank's bits of a mask, in whole words; without `rank`, of the longest shard's."""
        ranks = range(self.ranks) if rank is None else [rank]
        return (max(map(self.owned_length, ranks)) + 63) // 64 * 8

    def mask_pieces(self, rank: int) -> Iterator[tuple[slice, slice]]:
        """The bytes of a rank's pieces: in a mask of the vector, and in that rank's block. Only the
        vector's last piece can end within a byte."""
        at = 0
        for begin, end in self.pieces(rank):
            size = (end - begin + 7) // 8
            yield slice(begin // 8, begin // 8 + size), slice(at, at + size)
            at += size


def holding(runs: Runs, offsets: Sequence[int]) -> list[tuple[int, int, int]]:
    """An array as the C++ plan takes it. `offsets` say where each tensor begins in the model."""
    places = accumulate((stop - start for _, start, stop in runs), initial=0)
    return sorted((offsets[i] + a, offsets[i] + b, at) for (i, a, b), at in zip(runs, places))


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
