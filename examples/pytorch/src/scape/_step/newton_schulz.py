# SPDX-License-Identifier: Apache-2.0
"""Muon's updates: the momentum, orthogonalized by a Newton-Schulz iteration."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch

from .._model.hidden import MuonSettings

# Matrices of one shape share their kernels up to so many elements, which bounds the scratch memory.
# A CPU gains only while a batch stays in its cache.
_BATCH_ELEMENTS = {"cuda": 1 << 26, "cpu": 1 << 16}
_LEAST_NORM = 1e-7


class Matrix(NamedTuple):
    """`momentum` is float32, and has the shape (matrices, rows, columns)."""

    gradient: torch.Tensor
    momentum: torch.Tensor
    settings: MuonSettings


def orthogonalized(x: torch.Tensor, settings: MuonSettings) -> torch.Tensor:
    """Brings the singular values of each matrix of the batch `x` near 1. Like torch.optim.Muon it
    computes in bfloat16, but only on GPUs, since most CPUs have no instructions for that."""
    if x.shape[1] > x.shape[2]:
        return orthogonalized(x.mT, settings).mT
    a, b, c = settings.ns_coefficients
    x = x / torch.linalg.matrix_norm(x, keepdim=True).clamp(min=_LEAST_NORM)
    x = x.bfloat16() if x.is_cuda else x
    for _ in range(settings.ns_steps):
        gram = torch.bmm(x, x.mT)
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x


def updates_of(
    matrices: Sequence[Matrix], factor: torch.Tensor, weight: float
) -> Iterator[tuple[int, torch.Tensor]]:
    """Yields each index with `weight` times that matrix's update, in its momentum's shape. The
    gradients count `factor` times. The momenta stay as they are; see advance()."""
    alike: dict[tuple[torch.Size, MuonSettings], list[int]] = {}
    for i, matrix in enumerate(matrices):
        alike.setdefault((matrix.momentum.shape, matrix.settings), []).append(i)
    for (shape, settings), indices in alike.items():
        count = max(_BATCH_ELEMENTS[factor.device.type] // shape.numel(), 1)
        # This is the weight of the old momentum in the direction.
        old = settings.momentum * (1 - settings.look_ahead())
        for batch in (indices[first : first + count] for first in range(0, len(indices), count)):
            x = torch.cat([matrices[i].gradient.reshape(shape) for i in batch]).float()
            x.mul_(factor).lerp_(torch.cat([matrices[i].momentum for i in batch]), old)
            with torch.autocast(x.device.type, enabled=False):
                x = orthogonalized(x, settings)
            yield from zip(batch, x.mul_(weight * settings.scale(*shape[1:])).split(shape[0]))


def advance(matrices: Sequence[Matrix], factor: torch.Tensor, skips: torch.Tensor) -> None:
    """Adds `factor` times the gradients to the momenta, unless the device's flag `skips` is set."""
    for gradient, momentum, settings in matrices:
        new = (gradient.reshape(momentum.shape).float() * factor).lerp_(momentum, settings.momentum)
        torch.where(skips, momentum, new, out=momentum)
