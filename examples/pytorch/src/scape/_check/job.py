# SPDX-License-Identifier: Apache-2.0
"""The process groups for the measurements, arranged like those of an optimizer."""

import time
from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist

from .._comm import topology
from .._comm.collectives import maximum_over
from .._comm.communicator import Communicator
from .._comm.transport import HOST


class Job:
    """The device and process groups to measure on. All methods but clock() are collective.

    Attributes:
        within: the ranks of this node.
        between: the ranks with this one's position in each node.
        progress: tells the watchdog which activity is starting.
        dtype: the dtype of the weights.
    """

    def __init__(
        self,
        device: torch.device,
        ranks_per_node: int,
        progress: Callable[[str], None],
        dtype: torch.dtype = torch.float32,
    ) -> None:
        self.dtype = dtype
        self.device, self.ranks_per_node, self.progress = device, ranks_per_node, progress
        self.within, between = topology.new_subgroups(dist.group.WORLD, ranks_per_node, device)
        self.between, self.world = Communicator(between, device), Communicator(None, device)
        self.between.connect(pairwise=True, direct=True)
        self.world.connect(pairwise=False)

    def new_between(self, on_host: bool = False) -> Communicator:
        """Returns a copy of `between` with new connections, and so with fresh TCP state. With
        `on_host`, it sends a GPU's messages through the host.
        """
        size, stride = self.world.size, self.ranks_per_node
        parts = [tuple(range(first, size, stride)) for first in range(stride)]
        group = topology.new_part(
            dist.group.WORLD, parts, self.device, on=HOST if on_host else None
        )
        comm = Communicator(group, self.device)
        comm.connect(pairwise=True, direct=True)
        return comm

    def clock(self) -> float:
        if self.device.type == "cuda":
            torch.cuda.synchronize(self.device)
        return time.perf_counter()

    def largest(self, values: Sequence[float]) -> list[float]:
        """Returns each value's maximum over all ranks, so that all make the same decisions."""
        tensor = torch.tensor(values, dtype=torch.float64, device=self.device)
        if self.ranks_per_node > 1:
            maximum_over(self.within, tensor)
        self.between.any_rank(tensor)
        self.between.wait()
        return list(tensor.tolist())
