# SPDX-License-Identifier: Apache-2.0
"""Lets embedding tables with `max_norm` differ between the ranks, as they do under DDP.

Each rank's forward pass shortens the rows that it looks up. But an engine's first step refuses
unequal weights, so all ranks take rank 0's tables before it.
"""

import weakref
from collections.abc import Sequence

import torch

from .._comm.communicator import Communicator
from .._engine.parameter_set import ParameterSet
from .._model.parameters import Parameter, local


class RenormedTables:
    """Tracks the embedding tables that may differ between ranks because of `max_norm`. The
    attributes are the same on all ranks.

    Attributes:
        known: the weights of the model's embeddings with `max_norm`.
        unequal: the trained parameters among them.
    """

    def __init__(
        self, replicas: Communicator, model: torch.nn.Module | None, parameters: Sequence[Parameter]
    ) -> None:
        self._replicas, self._parameters = replicas, parameters
        kinds = torch.nn.Embedding, torch.nn.EmbeddingBag
        modules = () if model is None else model.modules()
        self.known = {m.weight for m in modules if isinstance(m, kinds) and m.max_norm is not None}
        self.unequal = {p for p in parameters if p.tensor in self.known}
        # Weak references to each engine's `steps` tensor. A new tensor reveals that the engine has
        # replaced its C++ optimizer.
        self._started: list[weakref.ref[torch.Tensor]] = []

    def restart(self) -> None:
        """Treats the next step as a first step, because the engines compare the ranks' weights
        again after a load."""
        self._started = []

    def begin_step(self, sets: Sequence[ParameterSet]) -> bool:
        """Returns whether this step needs equalize()."""
        started, self._started = self._started, [weakref.ref(each.engine.steps) for each in sets]
        is_first = not started or any(a() is not b() for a, b in zip(started, self._started))
        return is_first and bool(self.unequal)

    def equalize(self) -> None:
        """Collective. Broadcasts the unequal tables from rank 0."""
        self._replicas.broadcast_all(local(p.tensor) for p in self._parameters if p in self.unequal)
