# SPDX-License-Identifier: Apache-2.0
"""Maps the elements of each tensor to their offsets in the engines' saved records."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

from .. import _core
from .._engine.parameter_set import ParameterSet


@dataclass(frozen=True)
class Layout:
    """The layout of the flat vector that engines share when they sync with each other. With
    hierarchical sync, each rank of a node has a different layout.

    `names` has each tensor's Parameter.saved_name. The vector is the concatenation of one range per
    tensor, given by `starts` and `lengths`. `boundaries` cuts the vector into pieces, and piece j
    belongs to rank j % `ranks`.
    """

    names: list[str]
    starts: list[int]
    lengths: list[int]
    boundaries: list[int]
    ranks: int

    def covers_alike(self, other: Self) -> bool:
        same = self.names == other.names and self.lengths == other.lengths
        return same and all(a == b for a, b, n in zip(self.starts, other.starts, self.lengths) if n)

    def placed(self, offsets: Sequence[int]) -> _core.PlacedVector:
        """Maps the vector's ranges into a flattened model whose tensors begin at `offsets`."""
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
