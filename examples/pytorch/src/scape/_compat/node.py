# SPDX-License-Identifier: Apache-2.0
"""`scape.node` of 0.4: reduce-scatter and all-gather within a node."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Iterator
from itertools import accumulate

import torch
import torch.distributed as dist

from .._comm.collectives import all_gather, reduce_scatter, sum_over
from .._model.tensor_table import TensorTable, elements
from .flat_gradient import FlatGradient

# Slices start at multiples of so many elements.
ALIGNMENT = 128


class Slices(ABC):
    """Gives each rank of a node a part of the parameters to sync with the other nodes.

    Attributes:
        lengths: how many elements of each parameter are this rank's.
        skipped: how many lie before them.
    """

    def __init__(
        self, group: dist.ProcessGroup, table: TensorTable, skipped: list[int], lengths: list[int]
    ) -> None:
        self._group, self.skipped, self.lengths = group, skipped, lengths
        self._size, self._rank = dist.get_world_size(group), dist.get_rank(group)
        self._fraction = sum(lengths) / max(sum(p.length for p in table.parameters), 1)
        self._density = torch.zeros(1, dtype=torch.float64, device=table.device)
        self._received = 0
        self._seconds = 0.0

    def own_parts(self, weights: list[torch.Tensor]) -> list[torch.Tensor]:
        """Views of what is this rank's."""
        parts = zip(weights, self.skipped, self.lengths)
        return [elements(tensor)[first : first + length] for tensor, first, length in parts]

    @abstractmethod
    def all_gather(self, weights: list[torch.Tensor], density: float) -> None:
        """Distributes the ranks' parts of `weights`, and averages their densities so that report()
        is local."""

    @abstractmethod
    def scratch_bytes(self) -> int: ...

    def report(self) -> dict[str, float]:
        return {
            "density": round(self._density.item(), 14),  # the fractions add up to 1 only roughly
            "node_bytes": self._received,
            "node_ms": 1e3 * self._seconds,
        }

    def _average_density(self, density: float) -> None:
        sum_over(self._group, self._density.fill_(density * self._fraction))


class Node(Slices):
    """Cuts the parameters, laid end to end, into one equal slice for each rank of `group`.

    Attributes:
        flat: this rank's own gradients.
        means: each parameter's part of the slice of the node's mean gradient. They are a separate
            buffer, so that a step leaves each parameter's `grad` as it was.
    """

    def __init__(self, group: dist.ProcessGroup, table: TensorTable) -> None:
        size = dist.get_world_size(group)
        self.flat = FlatGradient(table, ALIGNMENT * size)
        self._length = length = self.flat.vector.numel() // size
        begin = dist.get_rank(group) * length
        self._mean = self.flat.vector.new_empty(length)
        self._offsets = offsets = [0, *accumulate(p.length for p in table.parameters)]
        inside = [min(max(offset - begin, 0), length) for offset in offsets]
        lengths = [inside[i + 1] - inside[i] for i in range(len(table.parameters))]
        super().__init__(group, table, [max(begin - x, 0) for x in offsets[:-1]], lengths)
        self.means = list(self._mean[: inside[-1]].split(lengths))

    def reduce_scatter(self) -> None:
        """Fills `means`."""
        start = time.perf_counter()
        reduce_scatter(self._group, self._mean, self.flat.vector)
        self._mean.div_(self._size)
        self._received = (self._size - 1) * self._mean.nbytes
        self._seconds = time.perf_counter() - start

    def all_gather(self, weights: list[torch.Tensor], density: float) -> None:
        """The weights travel in chunks through the memory of `means`."""
        start = time.perf_counter()
        tensors = [*map(elements, weights)]
        buffer = self._mean if self._length >= self._size else self._mean.new_empty(self._size)
        chunk = buffer.numel() // self._size
        for first in range(0, self._length, chunk):
            count = min(chunk, self._length - first)
            rows = buffer[: self._size * count].view(self._size, count)
            pairs = [
                [*self._pairs(tensors, rank * self._length + first, row)]
                for rank, row in enumerate(rows)
            ]
            for weight, message in pairs.pop(self._rank):
                message.copy_(weight)
            all_gather(self._group, rows.view(-1), rows[self._rank])
            for weight, message in (pair for others in pairs for pair in others):
                weight.copy_(message)
        self._average_density(density)
        self._received += (self._size - 1) * self._mean.nbytes
        self._seconds += time.perf_counter() - start

    def scratch_bytes(self) -> int:
        return int(self._mean.nbytes)

    def _pairs(
        self, tensors: list[torch.Tensor], begin: int, row: torch.Tensor
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """The runs of the tensors' elements from `begin` on, each with its place in `row`."""
        offsets, end = self._offsets, begin + row.numel()
        for i in range(bisect_right(offsets, begin) - 1, len(tensors)):
            if offsets[i] >= end:
                return
            first, last = max(offsets[i], begin), min(offsets[i + 1], end)
            yield (
                tensors[i][first - offsets[i] : last - offsets[i]],
                row[first - begin : last - begin],
            )
