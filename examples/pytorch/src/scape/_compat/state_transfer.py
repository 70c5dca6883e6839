# SPDX-License-Identifier: Apache-2.0
"""`scape.state_transfer` of 0.4: many arrays between the ranks in one all-to-all."""

from __future__ import annotations

import pickle
import warnings
from collections.abc import Callable
from typing import Any, TypeVar

import numpy as np

from .._comm.collectives import all_to_all, objects_of
from .._comm.communicator import Communicator

T = TypeVar("T")
Receiver = Callable[[np.ndarray], None]


def gather_objects(own: T, comm: Communicator) -> list[T]:
    """Collective. It takes any object, as it always has, so scape itself never calls it."""
    warnings.warn(
        "scape: gather_objects unpickles what peers send, so they can run code here", stacklevel=2
    )
    return [*map(pickle.loads, objects_of(comm.group, pickle.dumps(own)))]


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
        send_sizes = [sum(map(len, arrays)) for arrays in self._outgoing]
        receive_sizes = [sum(size for size, _, _ in items) for items in self._incoming]
        arrays = [values for arrays in self._outgoing for values in arrays]
        sent = np.concatenate([np.empty(0, np.uint8), *arrays])
        data = all_to_all(self._comm, sent, send_sizes, receive_sizes)
        for outgoing, incoming in zip(self._outgoing, self._incoming):
            for size, dtype, receiver in incoming:
                receiver(data[:size].view(dtype))
                data = data[size:]
            outgoing.clear()
            incoming.clear()
