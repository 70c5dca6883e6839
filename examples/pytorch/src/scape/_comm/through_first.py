# SPDX-License-Identifier: Apache-2.0
"""A comparison between the ranks that is rarely needed, and so should cost little.

All ranks must take part in every step, since none knows whether another needs the result. They
therefore exchange messages only with rank 0, instead of with every peer.
"""

from collections.abc import Callable

import torch
import torch.distributed as dist

from .communicator import Communicator
from .host.mailbox import NOTHING, bytes_of
from .transport import HOST


class ThroughFirst(Communicator):
    """One maximum of bytes on the host, over a group that shares_messages."""

    def __init__(
        self, group: dist.ProcessGroup | None, flags: torch.Tensor, is_needed: bool
    ) -> None:
        """Collective. After wait(), `flags` has the maximum over all ranks if rank 0 `is_needed`,
        which then blocks here. Otherwise it has the maximum of this rank's and rank 0's."""
        super().__init__(group, HOST)
        self._flags, self._rows = flags, flags.repeat(self.size if self.rank == 0 else 2, 1)
        rows, size, nobody = bytes_of(self._rows.flatten()), flags.nbytes, [NOTHING] * self.size
        self._waits: list[Callable[[], object]] = []
        self.received = len(rows) - size
        if self.rank > 0:
            self._start_with([rows[size:], *nobody[1:]], nobody)
            self._start_with(nobody, [rows[:size], *nobody[1:]])
            return
        theirs = (rows[rank * size : (rank + 1) * size] for rank in range(1, self.size))
        self._start_with(nobody, [NOTHING, *theirs])
        if is_needed:
            self.wait()
        self._start_with([NOTHING, *[bytes_of(flags.clone())] * (self.size - 1)], nobody)

    def _start_with(self, sent: list[memoryview], targets: list[memoryview]) -> None:
        self._waits.append(self.start_on_host("maximum", sent, targets))

    def wait(self, *works: dist.Work) -> None:
        while self._waits:
            self._waits.pop(0)()
        self._flags.copy_(self._rows.amax(0))
