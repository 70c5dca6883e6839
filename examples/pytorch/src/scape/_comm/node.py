# SPDX-License-Identifier: Apache-2.0
"""The dense collectives within a node and their memory, for the C++ hierarchy."""

import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
import torch.distributed as dist

from . import grouped
from .collectives import sum_over
from .communicator import Communicator
from .failures import explain_errors

MEAN_SLOT = 0  # The slot of lend() that holds the node's mean: framework_node::for_staging.


class NodeCommunicator(Communicator):
    """Runs the dense collectives within a node for the C++ core. Its methods implement node_calls
    of detail/embedding/framework_node.hpp.

    `seconds` has the host time spent in "reduce_scatter" and in "all_gather".
    """

    def __init__(self, group: dist.ProcessGroup, device: torch.device, sums: torch.dtype) -> None:
        super().__init__(group, device)
        self._sums = sums
        self._lent: dict[int, torch.Tensor] = {}
        self.seconds: dict[str, float] = defaultdict(float)

    def _mailbox(self, longest: int = 0) -> None:
        """Disables the mailbox: within a node, its copies cost more than the latency it saves."""

    def lend(self, slot: int, size: int) -> int:
        self._lent.pop(slot, None)
        if size == 0:
            return 0
        self._lent[slot] = memory = self.memory.new_empty(size)
        return int(memory.data_ptr())

    def at(self, address: int, size: int) -> torch.Tensor:
        for memory in self._lent.values():
            if 0 <= (offset := address - memory.data_ptr()) < memory.nbytes:
                return memory.narrow(0, offset, size)
        raise RuntimeError("scape: a node's collective is outside the memory that was lent")

    def gather_rows(self, rows: int, row_bytes: int) -> None:
        with self._dense("all_gather"):
            self.all_gather(rows + self.rank * row_bytes, rows, [row_bytes] * self.size)(True)

    def gather_in_place(
        self, tensors: Sequence[torch.Tensor], lengths: Sequence[Sequence[int]]
    ) -> None:
        """All-gathers 1-D tensors over NCCL, in at most two launches. `lengths` has each tensor's
        slices by rank. An abort may leave any bytes in the other ranks' slices."""
        wholes, owns, pieces, works = [], [], [], []
        for tensor, each in zip(tensors, lengths):
            length = each[self.rank]
            self.received += tensor.nbytes - length * tensor.itemsize
            if each.count(length) < self.size:
                begin = 0
                for rank, count in enumerate(each):
                    if count > 0:
                        is_whole = count == tensor.numel()
                        pieces.append(
                            (tensor if is_whole else tensor.narrow(0, begin, count), rank)
                        )
                        begin += count
            elif length > 0:
                wholes.append(tensor)
                owns.append(tensor.narrow(0, self.rank * length, length))
        with self._dense("all_gather"):
            if wholes:
                works.append(self._start(grouped.all_gather_each, wholes, owns))
            if pieces:
                works.append(self._start(grouped.broadcast_each, pieces))
            self._wait(works)

    def exchange_rows(self, rows: int, inbox: int, row_bytes: int) -> None:
        counts = [row_bytes] * self.size
        with self._dense("reduce_scatter"):
            self.exchange(rows, counts, inbox, counts)(True)

    def average_rows(self, rows: int, mean: int, row_bytes: int) -> None:
        result = self.at(mean, row_bytes).view(self._sums)
        partial_sums = self.at(rows, self.size * row_bytes).view(self._sums)
        self.received += (self.size - 1) * row_bytes
        with self._dense("reduce_scatter"):
            self.run(dist.reduce_scatter_tensor, result, partial_sums)
        result.div_(self.size)

    def end_step(self, values: torch.Tensor) -> None:
        """Sums `values` over the node, and confirms that no rank aborted during the step.

        Without blocking waits, a failure stops the GPU with an assertion, so one confirmation
        covers all of the step's dense collectives. It takes two rounds, and the sum serves as the
        first.
        """
        sum_over(self.group, values)
        if self.seals and not self.checks_waits:
            self.gather_sealed(self.memory)

    @contextmanager
    def _dense(self, kind: str) -> Iterator[None]:
        """Times a collective. With blocking waits, it also confirms that no rank has aborted before
        the C++ core uses the result.
        """
        start = time.perf_counter()
        with explain_errors():
            yield
            if self.checks_waits:
                self.confirm()
        self.seconds[kind] += time.perf_counter() - start
