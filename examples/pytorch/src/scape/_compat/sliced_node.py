# SPDX-License-Identifier: Apache-2.0
"""`scape.sliced_node` of 0.4: a node's collectives, a few tensors at a time."""

from __future__ import annotations

import time
from collections.abc import Iterator

import torch
import torch.distributed as dist

from .._comm.collectives import all_gather, reduce_scatter
from .._model.tensor_table import TensorTable, elements
from .node import Slices

# A tensor's slices start at multiples of so many elements.
ALIGNMENT = 64


class SlicedNode(Slices):
    """Rank l of the node takes slice l of every tensor, so all have work in every bucket.

    Consecutive tensors form a batch, which is one collective. Its message has a row for each rank.
    """

    def __init__(self, group: dist.ProcessGroup, table: TensorTable, batches: int) -> None:
        size, rank = dist.get_world_size(group), dist.get_rank(group)
        whole = [p.length for p in table.parameters]
        self._widths = [-(-n // (size * ALIGNMENT)) * ALIGNMENT for n in whole]
        skipped = [min(rank * width, n) for n, width in zip(whole, self._widths)]
        lengths = [min(w, n - first) for n, w, first in zip(whole, self._widths, skipped)]
        super().__init__(group, table, skipped, lengths)
        self._dtype, self._device = table.dtype, table.device
        self._batches: list[range] = []
        self._places: list[tuple[int, int]] = []  # of each tensor: its batch, and its column there
        self._row_lengths: list[int] = []
        limit, first, column = sum(self._widths) / batches, 0, 0
        for i, width in enumerate(self._widths):
            self._places.append((len(self._batches), column))
            column += width
            if column >= limit or i + 1 == len(whole):
                self._batches.append(range(first, i + 1))
                self._row_lengths.append(column)
                first, column = i + 1, 0
        self._sums: dict[int, torch.Tensor] = {}  # this rank's gradients, by batch
        self._spent = 0.0  # seconds of this step

    def add(self, i: int, gradient: torch.Tensor) -> None:
        for part, place in self._pairs(i, gradient, self._sum(self._places[i][0])):
            place.add_(part)

    def close(self, i: int) -> list[tuple[int, torch.Tensor]]:
        """Call it for the tensors from the last to the first. Collective if that completes a batch:
        returns its tensors, last first, each with this rank's slice of the mean gradient."""
        batch = self._places[i][0]
        if i != self._batches[batch].start:
            return []
        start, rows = time.perf_counter(), self._sum(batch)
        del self._sums[batch]
        mean = rows.new_empty(rows.shape[1])
        if mean.numel():
            reduce_scatter(self._group, mean, rows.view(-1))
        mean.div_(self._size)
        self._spent += time.perf_counter() - start
        tensors = reversed(self._batches[batch])
        return [(j, mean.narrow(0, self._places[j][1], self.lengths[j])) for j in tensors]

    def all_gather(self, weights: list[torch.Tensor], density: float) -> None:
        start = time.perf_counter()
        for batch, length in zip(self._batches, self._row_lengths):
            if length == 0:
                continue
            rows = torch.empty(self._size, length, dtype=self._dtype, device=self._device)
            for i in batch:
                own = elements(weights[i]).narrow(0, self.skipped[i], self.lengths[i])
                rows[self._rank].narrow(0, self._places[i][1], self.lengths[i]).copy_(own)
            all_gather(self._group, rows.view(-1), rows[self._rank])
            for i in batch:
                for part, place in self._pairs(i, weights[i], rows):
                    part.copy_(place)
        self._average_density(density)
        self._received = 2 * (self._size - 1) * sum(self._row_lengths) * self._dtype.itemsize
        self._seconds, self._spent = self._spent + time.perf_counter() - start, 0.0

    def scratch_bytes(self) -> int:
        return int((self._size + 1) * max(self._row_lengths) * self._dtype.itemsize)

    def _sum(self, batch: int) -> torch.Tensor:
        if batch not in self._sums:
            shape = self._size, self._row_lengths[batch]
            self._sums[batch] = torch.zeros(shape, dtype=self._dtype, device=self._device)
        return self._sums[batch]

    def _pairs(
        self, i: int, tensor: torch.Tensor, rows: torch.Tensor
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """The full slices of tensor i, and then the shorter one, each with its place in `rows`."""
        if tensor.numel() == 0:
            return
        flat, width = elements(tensor), self._widths[i]
        columns = rows.narrow(1, self._places[i][1], width)
        full, rest = divmod(flat.numel(), width)
        if full:
            yield flat[: full * width].view(full, width), columns[:full]
        if rest:
            yield flat[full * width :], columns[full, :rest]
