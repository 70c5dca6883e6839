# SPDX-License-Identifier: Apache-2.0
"""Notices that a script has replaced the weights for which a delayed step was computed."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from .._model.tensor_table import TensorTable

TENSORS, ELEMENTS = 16, 512  # the sample has so many of each tensor


class WeightWatch:
    """Compares a sample of the weights at the end of a step with one at the start of the next.

    They are replaced if at least half of the sampled tensors have changed. A tensor that had also
    changed one step earlier does not count: a script that clamps it in every step still trains it.

    Only values decide. Version counters and hooks miss writes through `data`, and would let ranks
    with equal weights decide differently. It allocates nothing, and the host does not wait.

    Attributes:
        has_dropped: a device flag, set once a step in flight has met replaced weights.
    """

    def __init__(self, table: TensorTable) -> None:
        self._table, device = table, table.device
        rows = min(TENSORS, len(table.parameters))
        samples = torch.zeros(3, rows * ELEMENTS, dtype=table.dtype, device=device)
        self._then, self._now, self._padding = samples
        self._differs = torch.zeros(rows, ELEMENTS, dtype=torch.bool, device=device)
        self._changed, self._edited, self._fresh = self._differs.new_zeros(3, rows)
        self._count = torch.zeros(1, dtype=torch.uint8, device=device)
        self._replaced, self.has_dropped = self._differs.new_zeros(2, 1)
        self._chosen: list[int] = []
        self.forget()

    def forget(self) -> None:
        """For a loaded state, whose weights may be loaded after it."""
        self._has_sample = self._knows_edits = False

    def assume_no_edits(self) -> None:
        """Without a step to compare with, a change counts as an edit unless this is called."""
        if self._has_sample and not self._knows_edits:
            self._edited.zero_()
            self._knows_edits = True

    def record(self, weights: Sequence[torch.Tensor]) -> None:
        """Like compare(), it takes TensorTable.weights()."""
        every = enumerate(self._table.parameters)
        trained = [i for i, p in every if p.listed and p.length and p.tensor.requires_grad]
        count = min(len(trained), TENSORS)
        chosen = [trained[j * len(trained) // count] for j in range(count)]
        self._knows_edits &= chosen == self._chosen
        self._chosen, self._has_sample = chosen, bool(chosen)
        self._sample(weights, self._then)

    def compare(self, weights: Sequence[torch.Tensor], skip: torch.Tensor | None = None) -> None:
        """Uses up the recorded sample, and sets the flag `skip` if the weights are replaced."""
        if not self._has_sample:
            return
        self._judge(weights)
        if skip is not None and self._knows_edits:
            skip |= self._replaced
            self.has_dropped |= self._replaced
        self._changed, self._edited = self._edited, self._changed
        self._has_sample, self._knows_edits = False, True

    def finds_replaced(self) -> bool:
        """What compare() would decide now. Waits for the device."""
        if not (self._has_sample and self._knows_edits):
            return False
        try:
            weights = self._table.weights()
        except RuntimeError:  # they are offloaded
            return False
        self._judge(weights)
        return bool(self._replaced)

    def _judge(self, weights: Sequence[torch.Tensor]) -> None:
        self._sample(weights, self._now)
        torch.ne(self._now, self._then, out=self._differs.view(-1))
        torch.any(self._differs, 1, out=self._changed)
        torch.gt(self._changed, self._edited, out=self._fresh)
        torch.sum(self._fresh.view(torch.uint8), 0, True, dtype=torch.uint8, out=self._count)
        torch.ge(self._count, (len(self._chosen) + 1) // 2, out=self._replaced)

    def _sample(self, weights: Sequence[torch.Tensor], out: torch.Tensor) -> None:
        pieces = []
        for i in self._chosen:
            length = weights[i].numel()
            stride = max(length // ELEMENTS - 1, 0) | 1  # an odd one reaches all columns
            pieces.append(weights[i].detach().as_strided((min(length, ELEMENTS),), (stride,)))
            if length < ELEMENTS:
                pieces.append(self._padding[length:ELEMENTS])
        torch.cat([*pieces, self._padding[len(self._chosen) * ELEMENTS :]], out=out)
