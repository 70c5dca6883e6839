# SPDX-License-Identifier: Apache-2.0
"""Coalesces consecutive NCCL collectives into one group call, which launches one kernel.

With CUDA_DEVICE_MAX_CONNECTIONS=1 all streams share one hardware queue. A collective that waits
there for the one before it holds back the model's kernels, for as long as the link takes.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from .._torch import c10d
from .aborts import starting_in_time


def all_gather_each(
    wholes: list[torch.Tensor],
    owns: list[torch.Tensor],
    group: dist.ProcessGroup | None,
    async_op: bool,
) -> dist.Work:
    """Starts an all-gather into each of `wholes`, in one call. torch's coalescing ends in the same
    call, but first spends Python time on every tensor."""
    assert async_op
    group = group or dist.group.WORLD
    start = getattr(group, "all_gather_single_coalesced", None)  # the name in newer torch
    return (start or group.allgather_into_tensor_coalesced)(wholes, owns)


def broadcast_each(
    pieces: list[tuple[torch.Tensor, int]], group: dist.ProcessGroup | None, async_op: bool
) -> dist.Work:
    """Starts to broadcast each tensor from its rank of `group`, in one launch. torch has no single
    call for that, so this only bypasses dist.broadcast's Python."""
    assert async_op
    group = group or dist.group.WORLD
    with c10d.coalescing(group, pieces[0][0].device, async_ops=True) as manager:
        for tensor, rank in pieces:
            group.broadcast(tensor, rank)
    (work,) = manager.works
    return work


class _Launch:
    """A batch of collectives of the same kind that start together. It serves as the Work of each,
    and starts the batch at the latest when it is waited for or polled.
    """

    def __init__(self, group: dist.ProcessGroup | None, device: torch.device) -> None:
        self._group, self._device = group, device
        self.unstarted: list[partial[dist.Work]] = []
        self.works: list[dist.Work] = []

    def start(self) -> None:
        starts, self.unstarted = self.unstarted, []
        if len(starts) == 1:
            with starting_in_time(self._group, self._device):
                self.works = [starts[0]()]
        elif starts:
            # torch coalesces all-gathers with a dedicated call, for which the device must be None.
            device = None if starts[0].func is dist.all_gather_into_tensor else self._device
            coalescing = c10d.coalescing(self._group, device, async_ops=True)
            with starting_in_time(self._group, self._device), coalescing as manager:
                for start in starts:
                    start()
            self.works = manager.works

    def wait(self) -> None:
        self.start()
        while self.works:
            self.works.pop().wait()

    def is_completed(self) -> bool:
        self.start()
        return all(work.is_completed() for work in self.works)


class _OpenBatch(threading.local):
    """The batch that this thread is collecting. A delayed step's thread uses the same group, and
    its collectives must follow the work on its own stream."""

    launch: _Launch | None = None


class Grouping:
    """Coalesces the collectives of one process group. All ranks must batch their all-gathers in the
    same way, whereas they may batch all-to-alls differently.
    """

    def __init__(self, group: dist.ProcessGroup | None, device: torch.device) -> None:
        self._new_launch = partial(_Launch, group, device)
        self._starting = partial(starting_in_time, group, device)
        self._open = _OpenBatch()

    @contextmanager
    def together(self, unless: bool = False) -> Iterator[None]:
        """Batches the collectives requested in the block, and launches them when it ends, after the
        work on the current stream. If `unless` is true, each starts immediately instead.
        """
        self._open.launch = None if unless else self._new_launch()
        try:
            yield
            if self._open.launch is not None:
                self._open.launch.start()
        finally:
            self._open.launch = None

    def start(self, collective: partial[dist.Work]) -> Any:
        """Starts the collective, or adds it to the current batch. Returns a Work-like object."""
        if (launch := self._open.launch) is None:
            with self._starting():
                return collective()
        if not launch.unstarted or launch.unstarted[0].func is not collective.func:
            launch.start()
            launch = self._open.launch = self._new_launch()
        launch.unstarted.append(collective)
        return launch
