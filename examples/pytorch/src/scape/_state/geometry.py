# SPDX-License-Identifier: Apache-2.0
"""Where the elements of each tensor are in the records of a parameter set's engines."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

from .. import _core
from .._engine.parameter_set import ParameterSet

_FLAT_ALIGNMENT = 128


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
        same = self.names == other.names and self.lengths == other.lengths
        return same and all(a == b for a, b, n in zip(self.starts, other.starts, self.lengths) if n)

    def placed(self, offsets: Sequence[int]) -> _core.PlacedVector:
        """The vector within a model whose tensors begin at `offsets`."""
        begins = [offset + start for offset, start in zip(offsets, self.starts)]
        return _core.PlacedVector(begins, self.lengths, self.boundaries, self.ranks)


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
