# SPDX-License-Identifier: Apache-2.0
"""Owns the C++ optimizer, and replaces it when a saved state has other shards."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from ._core import Optimizer, ProcessGroup, Tensor, make_optimizer
from .communicator import Communicator

# The step of a state that has been validated, and the function that restores it.
Validated = tuple[int, Callable[[], None]]


class Engine:
    """The C++ optimizer `core`, and tensors over the scalars that it shares with Python."""

    def __init__(self, comm: Communicator, tensors: list[Tensor], options: dict[str, Any]) -> None:
        self._comm, self._tensors, self._options = comm, tensors, options
        self._start(boundaries=[])

    def stream(self) -> int:
        memory = self._comm.memory
        return torch.cuda.current_stream(memory.device).cuda_stream if memory.is_cuda else 0

    def read_own(self, state: torch.Tensor) -> Validated:
        """Validates this rank's state and changes nothing. Top-k is per shard, so an exact resume
        has to adopt the saved shards."""
        boundaries = self.core.other_boundaries(state)
        if not boundaries:
            loaded = self.core.read(state, self.stream())
            return loaded.calls, loaded.restore
        # Validate on the host, because a GPU may have no room for two optimizers.
        host = Communicator(self._comm.group, [], torch.device("cpu"))
        step = self._make(host, boundaries).read(state, 0).calls
        return step, partial(self._adopt, boundaries, state)

    def read_all(self, states: list[torch.Tensor]) -> Validated:
        """Like read_own, for the states of any number of ranks, which are resharded."""
        loaded = self.core.read_all(states, self.stream())
        return loaded.calls, loaded.restore

    def _make(self, comm: Communicator, boundaries: Sequence[int]) -> Optimizer:
        return make_optimizer(
            tensors=self._tensors,
            group=ProcessGroup(comm.rank, comm.size, comm.allocate, comm.all_gather, comm.exchange),
            cuda=comm.memory.is_cuda,
            threads=torch.get_num_threads(),
            boundaries=boundaries,
            **self._options,
        )

    def _start(self, boundaries: Sequence[int]) -> None:
        """Without `boundaries` the shards are balanced."""
        comm = self._comm
        self.core = self._make(comm, boundaries)
        nonfinite, squared_norm, arguments = self.core.memory()
        self.nonfinite = comm.at(nonfinite, 8).view(torch.float64)
        self.squared_norm = comm.at(squared_norm, 8).view(torch.float64)
        self.arguments = comm.at(arguments, 8 * len(self._tensors)).view(torch.float32).view(-1, 2)

    def _adopt(self, boundaries: Sequence[int], state: torch.Tensor) -> None:
        self.core.wait_for_masks(self.stream())  # they arrive in the memory that is freed next
        del self.core, self.nonfinite, self.squared_norm, self.arguments
        self._start(boundaries)
        self.core.read(state, self.stream()).restore()
