# SPDX-License-Identifier: Apache-2.0
"""Copies evenly spaced elements of some weights, in one launch if they have one dtype."""

from collections.abc import Sequence
from typing import NamedTuple

import torch

from .._engine.parameter_set import ParameterSet
from .._model.parameters import Parameter


class Slot(NamedTuple):
    """A parameter, by its set and its index there."""

    parameter_set: ParameterSet
    i: int

    @property
    def parameter(self) -> Parameter:
        return self.parameter_set.parameters[self.i]

    @property
    def packed(self) -> torch.Tensor:
        return self.parameter_set.table.packed[self.i]

    @property
    def is_trained(self) -> bool:
        p = self.parameter
        return bool(p.listed and p.tensor.requires_grad)


class Sampler:
    """Samples the weights. A sample has one row per tensor, and is padded with zeros.

    Attributes:
        slots: all parameters of which this rank has elements.
    """

    def __init__(self, sets: Sequence[ParameterSet], tensors: int, elements: int) -> None:
        every = (Slot(each, i) for each in sets for i in range(len(each.parameters)))
        self.slots = [slot for slot in every if slot.packed.numel()]
        self._shape = max(min(tensors, len(self.slots)), 1), elements
        dtype, *others = {each.table.dtype for each in sets}
        dtype = torch.float32 if others else dtype
        self._padding = torch.zeros(self._shape, dtype=dtype, device=sets[0].table.device).view(-1)

    def new_samples(self, *counts: int) -> torch.Tensor:
        return self._padding.new_zeros(*counts, *self._shape)

    def take(self, slots: Sequence[Slot], out: torch.Tensor, shift: int = 0) -> bool:
        """Copies evenly spaced elements of the weights in `slots` into `out`, at an offset that
        `shift` selects. Returns False if a weight is offloaded."""
        pieces, width = [], self._shape[1]
        for parameter_set, i in slots:
            if (weight := parameter_set.table.weight(i)) is None:
                return False
            length = weight.numel()
            count = min(length, width)
            # An odd stride avoids hitting the same few columns of a matrix.
            stride = max(length // width - 1, 0) | 1
            first = weight.storage_offset() + shift % (length - (count - 1) * stride)
            pieces.append(weight.as_strided((count,), (stride,), first))
            if count < width:
                pieces.append(self._padding[count:width])
        torch.cat([*pieces, self._padding[len(slots) * width :]], out=out.view(-1))
        return True
