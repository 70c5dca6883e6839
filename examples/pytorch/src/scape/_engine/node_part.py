# SPDX-License-Identifier: Apache-2.0
"""Hierarchical sync of a parameter set: sets up the C++ hierarchy, and reports on it."""

from collections.abc import Sequence

import torch
import torch.distributed as dist

from .._comm.node import MEAN_SLOT, NodeCommunicator
from .._core import NodeGroup
from .._model.tensor_table import TensorTable, elements

# The size of the staging buffer for collectives within a node. On the host it fits in a CPU cache.
# On a GPU it grows with this rank's share of the parameters, to bound the number of collectives.
HOST_ROWS_BYTES, LEAST_GPU_ROWS_BYTES, GPU_ROWS_FRACTION = 1 << 22, 1 << 25, 1 / 4


class NodePart:
    """The slices of the parameters that this rank syncs with other nodes in hierarchical sync.

    Attributes:
        core: the C++ hierarchy, which is passed to the engine.
        slices: this rank's range of each parameter, in memory order.
        begins: the start offsets of the ranges that the node averages one at a time.
        in_rank_order: true if scape sums in rank order after an all-to-all, and false if NCCL's
            reduce-scatter sums.
        gathers_in_place: whether gather_in_place() replaces the C++ hierarchy's staged all-gather.
    """

    def __init__(
        self, group: dist.ProcessGroup, table: TensorTable, batches: int, has_copies: bool
    ) -> None:
        """`batches` is the number of the engine's buckets. `has_copies` says that other groups
        average the same gradients and need bitwise identical results, which NCCL's summation order
        does not guarantee."""
        # A trainer's own gradient buffer may have a higher precision than the weights.
        has_buffers = any(p.gradient_name != "grad" for p in table.parameters)
        narrow = batches == 0 or (table.dtype == torch.bfloat16 and not has_buffers)
        sums = table.dtype if narrow else torch.float32
        self._comm = comm = NodeCommunicator(group, table.device, sums)
        self.checks_waits = comm.checks_waits
        # On gloo, an all-to-all and a local sum are faster than a reduce-scatter.
        self.in_rank_order = has_copies or not comm.nccl
        lengths = [p.length for p in table.parameters]
        part_bytes = sum(lengths) * sums.itemsize // comm.size
        on_gpu = max(LEAST_GPU_ROWS_BYTES, int(part_bytes * GPU_ROWS_FRACTION))
        rows_bytes = on_gpu if comm.nccl else HOST_ROWS_BYTES
        self.core = NodeGroup(
            lengths,
            comm.rank,
            comm.size,
            batches,
            bfloat16_sums=sums == torch.bfloat16,
            most_rows_bytes=rows_bytes,
            lend=comm.lend,
            all_gather=comm.gather_rows,
            all_to_all=comm.exchange_rows,
            reduce_scatter=None if self.in_rank_order else comm.average_rows,
        )
        self.slices = [slice(*self.core.slice_of(i)) for i in range(len(lengths))]
        self.begins, rows = zip(*self.core.batches())
        self._lengths = [self.core.slice_lengths(i) for i in range(len(lengths))]
        # A tensor that does not split evenly takes a broadcast per slice. Many of those cost the
        # host more than staging costs the GPU.
        calls = sum(1 if min(each) == max(each) else sum(map(bool, each)) for each in self._lengths)
        # With blocking waits the script survives an abort, and its weights must stay sound.
        self.gathers_in_place = not comm.checks_waits and calls <= 2 * len(lengths) + comm.size

        mean = max(rows) * sums.itemsize
        partial_sums = comm.size * mean if batches else min(comm.size * mean, rows_bytes)
        self.scratch_bytes: int = mean + partial_sums * (2 if self.in_rank_order else 1)
        self._fraction = sum(own.stop - own.start for own in self.slices) / max(sum(lengths), 1)
        self._density = torch.zeros(1, dtype=torch.float64, device=table.device)
        self._received, self._seconds = 0, dict[str, float]()

    def gather_in_place(self, weights: Sequence[torch.Tensor]) -> None:
        """Collective. Fills in the other ranks' slices of the updated weights."""
        self._comm.lend(MEAN_SLOT, 0)
        self._comm.gather_in_place([*map(elements, weights)], self._lengths)

    def end_step(self, density: float) -> None:
        """Collective. Averages the density over the node now, so that report() need not
        communicate."""
        comm = self._comm
        comm.end_step(self._density.fill_(density * self._fraction))
        self._received, comm.received = comm.received, 0
        self._seconds = dict(comm.seconds)
        comm.seconds.clear()

    def report(self, engine: dict[str, float]) -> dict[str, float]:
        """Adds the node's density, bytes and time to `engine`, the engine's report."""
        return {
            **engine,
            # Round, because the ranks' fractions do not add up to exactly 1.
            "density": round(self._density.item(), 14),
            "node_bytes": self._received,
            "node_ms": 1e3 * sum(self._seconds.values()),
        }
