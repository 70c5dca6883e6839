# SPDX-License-Identifier: Apache-2.0
"""The exchange of DiLoCo and SparseLoCo between processes."""

from __future__ import annotations

import math
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor

from ..convergence.peers.diloco import Arrival, Message


class Exchange:
    """Sends as many bytes as an ideal encoder would. The values pass through shared memory.

    Receives are posted one exchange ahead, so that each collective takes a single one-way trip.
    """

    def __init__(self, transfers: list[float], exchanges: int, folder: Path) -> None:
        self.rank, self.ranks = dist.get_rank(), dist.get_world_size()
        self.others = [(self.rank + i) % self.ranks for i in range(1, self.ranks)]
        self.payloads = [torch.zeros(math.ceil(size), dtype=torch.uint8) for size in transfers]
        self.left = exchanges
        self.folder = folder
        self.shared: list[Tensor] = []
        self.thread = ThreadPoolExecutor(1)
        self.receives = self.post_receives()

    def post_receives(self) -> list[list[dist.Work]]:
        return [
            [dist.irecv(torch.empty_like(payload), other, tag=tag) for other in self.others]
            for tag, payload in enumerate(self.payloads if self.left else ())
        ]

    def transfer(self) -> None:
        receives, self.receives = self.receives, self.post_receives()
        for tag, payload in enumerate(self.payloads):
            sends = [dist.isend(payload, other, tag=tag) for other in self.others]
            for work in sends + receives[tag]:
                work.wait()

    def share(self, index: int, part: Tensor) -> Tensor:
        shape = (2, self.ranks, *part.shape)  # a rank can be one exchange ahead of another
        path = str(self.folder / f"part{index}")
        return torch.from_file(path, True, math.prod(shape), dtype=part.dtype).view(shape)

    def send(self, message: Message) -> Arrival:
        self.shared = self.shared or [self.share(*each) for each in enumerate(message)]
        self.left -= 1
        slots = [shared[self.left % 2] for shared in self.shared]
        for slot, part in zip(slots, message):
            slot[self.rank] = part
        transfer = self.thread.submit(self.transfer)

        def arrival() -> Message:
            transfer.result()
            return tuple(slot.flatten(0, 1) for slot in slots)

        return arrival
