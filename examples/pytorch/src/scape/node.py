# SPDX-License-Identifier: Apache-2.0
"""The dense half of hierarchical sync: reduce-scatter and all-gather within a node."""

from __future__ import annotations

import time
from itertools import accumulate

import torch
import torch.distributed as dist

from .communicator import explain_errors
from .parameters import FlatParameters

# Slices start at multiples of so many elements. Saved states depend on it.
ALIGNMENT = 128


class Node:
    """Cuts the flat vectors into one equal slice for each rank of `group`.

    Attributes:
        weights: this rank's slice of the flat weights, a view.
        gradient: the same slice of the node's mean gradient. It is a separate buffer, so that a
            step leaves each parameter's `grad` as it was.
        lengths: how many elements of each parameter lie in the slice.
        skipped: how many lie before it.
    """

    def __init__(self, group: dist.ProcessGroup, flat: FlatParameters) -> None:
        """`flat` must be padded to a multiple of ALIGNMENT times the size of the group."""
        self._group, self._flat = group, flat
        self._size = dist.get_world_size(group)
        length = flat.weights.numel() // self._size
        begin = dist.get_rank(group) * length
        self.weights = flat.weights[begin : begin + length]
        self.gradient = torch.empty_like(self.weights)
        offsets = [0, *accumulate(p.length for p in flat.parameters)]
        inside = [min(max(offset - begin, 0), length) for offset in offsets]
        self.lengths = [inside[i + 1] - inside[i] for i in range(len(flat.parameters))]
        self.skipped = [max(begin - offset, 0) for offset in offsets[:-1]]
        self._fraction = sum(self.lengths) / max(offsets[-1], 1)
        self._density = self.weights.new_zeros(1, dtype=torch.float64)
        self._received = 0
        self._seconds = 0.0

    def reduce_scatter(self) -> None:
        """Fills `gradient`."""
        start = time.perf_counter()
        with explain_errors():
            dist.reduce_scatter_tensor(self.gradient, self._flat.gradient, group=self._group)
        self.gradient.div_(self._size)
        self._received = (self._size - 1) * self.gradient.nbytes
        self._seconds = time.perf_counter() - start

    def all_gather(self, density: float) -> None:
        """Distributes `weights`, and averages the slices' densities so that report() is local."""
        start = time.perf_counter()
        with explain_errors():
            dist.all_gather_into_tensor(self._flat.weights, self.weights, group=self._group)
            dist.all_reduce(self._density.fill_(density * self._fraction), group=self._group)
        self._received += (self._size - 1) * self.weights.nbytes
        self._seconds += time.perf_counter() - start

    def report(self) -> dict[str, float]:
        return {
            "density": round(self._density.item(), 14),  # the fractions add up to 1 only roughly
            "node_bytes": self._received,
            "node_ms": 1e3 * self._seconds,
        }
