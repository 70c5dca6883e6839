# SPDX-License-Identifier: Apache-2.0
"""The count sketch as 0.3 and 0.4 called it: for a whole model, and gradient by gradient."""

from __future__ import annotations

import functools
import random
from collections.abc import Sequence

import torch
import torch.distributed as dist

from .._comm.collectives import sum_over
from .._model.parameters import Parameter
from .._model.tensor_table import elements
from .._step import sketch as current
from .._step.sketch import BINS, BLOCK


class Sketch(current.Sketch):
    def add_gradient(self, parameter: Parameter, gradient: torch.Tensor) -> None:
        """For gradients that come one by one, in any order and any number of times. The name
        decides the offset, among those for which there are signs."""
        start = random.Random(parameter.name).randrange(BLOCK * BLOCK - gradient.numel())
        self._add(elements(gradient), start)


@functools.cache
def _signs(device: torch.device) -> torch.Tensor:
    bits = torch.randint(2, (BLOCK,), generator=torch.Generator().manual_seed(0), device="cpu")
    return (2 * bits - 1).to(device, torch.float32)


@torch.no_grad()  # type: ignore[untyped-decorator]
def mean_gradient_norm(
    parameters: Sequence[torch.Tensor], group: dist.ProcessGroup | None
) -> torch.Tensor:
    """Collective. Reads every gradient once. The result is the same on all ranks, and is not finite
    if a gradient is not."""
    signs, places = _signs(parameters[0].device), random.Random(0)
    folded = torch.zeros_like(signs)
    for p in parameters:
        blocks, rest = divmod(p.numel(), BLOCK)
        first_sign, offset = places.randrange(BLOCK - blocks), places.randrange(BLOCK - rest)
        rest_sign = places.choice((-1, 1))
        if p.grad is None:
            continue
        whole, tail = p.grad.to_dense().reshape(-1).split([blocks * BLOCK, rest])
        if blocks:
            folded += signs[first_sign : first_sign + blocks].to(whole) @ whole.view(blocks, BLOCK)
        folded[offset : offset + rest].add_(tail, alpha=rest_sign)
    sketch = folded.mul_(signs).view(-1, BINS).sum(0)
    sum_over(group, sketch)
    return sketch.norm() / dist.get_world_size(group)
