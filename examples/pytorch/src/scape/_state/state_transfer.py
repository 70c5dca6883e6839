# SPDX-License-Identifier: Apache-2.0
"""Moves pieces of a saved state between the ranks, many in one all-to-all."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist

from .._comm.communicator import Communicator, explain_errors

T = TypeVar("T")
Receiver = Callable[[np.ndarray], None]


def gather_objects(own: T, comm: Communicator) -> list[T]:
    """Collective."""
    every = [own] * comm.size
    with explain_errors():
        dist.all_gather_object(every, own, comm.group)
    return every


class Transfer:
    """A sender and its receiver call send() and expect() for their arrays in the same order."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm
        self._outgoing: list[list[np.ndarray]] = [[] for _ in range(comm.size)]
        self._incoming: list[list[tuple[int, Any, Receiver]]] = [[] for _ in range(comm.size)]

    def send(self, rank: int, values: np.ndarray) -> None:
        self._outgoing[rank].append(values.view(np.uint8))

    def expect(self, rank: int, count: int, dtype: Any, receiver: Receiver) -> None:
        self._incoming[rank].append((count * np.dtype(dtype).itemsize, dtype, receiver))

    def deliver(self) -> None:
        """Collective. Calls the receivers, in the order of the ranks."""
        memory = self._comm.memory
        send_sizes = [sum(map(len, arrays)) for arrays in self._outgoing]
        receive_sizes = [sum(size for size, _, _ in items) for items in self._incoming]
        arrays = [values for arrays in self._outgoing for values in arrays]
        sent = torch.from_numpy(np.concatenate([np.empty(0, np.uint8), *arrays])).to(memory.device)
        arrived = memory.new_empty(sum(receive_sizes))
        with explain_errors():
            dist.all_to_all_single(arrived, sent, receive_sizes, send_sizes, self._comm.group)
        data = arrived.cpu().numpy()
        for outgoing, incoming in zip(self._outgoing, self._incoming):
            for size, dtype, receiver in incoming:
                receiver(data[:size].view(dtype))
                data = data[size:]
            outgoing.clear()
            incoming.clear()
