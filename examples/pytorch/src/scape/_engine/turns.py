# SPDX-License-Identifier: Apache-2.0
"""Keeps the progress of damped matrices that train in turns.

An element's gradients wait in the error-feedback residual for about 1 / density steps. So a matrix
still receives updates after its turn has ended, which AdamW would have applied during the turn.
Neither freezing the matrix nor resetting its moments may discard them.

Ranks that sync with each other have the same weights and receive the same updates. Everything here
is therefore equal on those ranks, and needs no communication.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeVar

import torch

from .._model.tensor_table import checksum

# Stochastic rounding keeps moving a 16-bit matrix that has no gradients. That noise would add up
# without bound, so such a matrix defers updates for only this many steps, times 1 / density.
NOISY_STEPS = 10
T = TypeVar("T")


class Turns:
    """The state of one ParameterSet's turns. Matrices are identified by their index in that set,
    and their tensors are vectors of the elements that this rank syncs.

    Attributes:
        deferred: for each frozen matrix, the sum of the damped updates that it has received. They
            must not return to the master weights, as an undamped tensor's do. There they would be
            sent and boosted again in every step, and so grow without bound.
        frozen_steps: for each of those matrices, the number of steps since it was frozen.
        has_idled: a device flag, set once a parameter has had no gradient on any rank.
        checksums: those of the matrices after the last weight update. They cost a pass over the
            weights, so they are None until the script resets a parameter while `has_idled` is set.
    """

    def __init__(self, device: torch.device) -> None:
        self.deferred: dict[int, torch.Tensor] = {}
        self.frozen_steps: dict[int, int] = {}
        self.has_idled = torch.zeros((), dtype=torch.bool, device=device)
        self.checksums: dict[int, torch.Tensor] | None = None

    def defer(self, i: int, update: torch.Tensor, factor: float, density: float) -> None:
        """Adds `factor` times `update` to what matrix `i` gets when it is unfrozen."""
        if i not in self.deferred:
            self.deferred[i], self.frozen_steps[i] = torch.zeros_like(update), 0
        self.frozen_steps[i] += 1
        if update.dtype == torch.float32 or self.frozen_steps[i] * density <= NOISY_STEPS:
            self.deferred[i].add_(update, alpha=factor)

    def record(self, weights: Mapping[int, torch.Tensor]) -> None:
        self.checksums = {i: checksum(matrix) for i, matrix in weights.items()}

    def survives_reset(self, i: int, weights: torch.Tensor) -> bool:
        """Returns whether the pending updates of parameter `i` outlast a reset of its state. They
        do unless the script has rewritten the weights, as ReLoRA does. Waits for the device."""
        if self.checksums is None:
            self.checksums = {} if self.has_idled else None
            return False
        return i in self.checksums and int(self.checksums[i]) == int(checksum(weights))

    def select(self, indices: Sequence[int | None]) -> Turns:
        """Returns the state for another set, whose parameter i is `indices[i]` here, or is new."""
        turns = Turns(self.has_idled.device)
        turns.has_idled.copy_(self.has_idled)
        turns.deferred = _selected(self.deferred, indices)
        turns.frozen_steps = _selected(self.frozen_steps, indices)
        turns.checksums = None if self.checksums is None else _selected(self.checksums, indices)
        return turns


def _selected(values: Mapping[int, T], indices: Sequence[int | None]) -> dict[int, T]:
    return {i: values[j] for i, j in enumerate(indices) if j is not None and j in values}
