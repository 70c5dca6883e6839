# SPDX-License-Identifier: Apache-2.0
"""Muon on the hidden matrices, with AdamW for the other tensors."""

from __future__ import annotations

import math
from itertools import compress

import torch
from torch import Tensor

from ..settings import Run
from ..shapes import hidden_matrices
from ..workload import Workload, tensors_of
from .dense import Dense, LocalOptimizer

NEWTON_SCHULZ = (3.4445, -4.7750, 2.0315)  # Muon's quintic, applied five times
ADAMW_RMS = 0.2  # of a typical update, which lets both optimizers share a rate


def orthogonalized(matrices: Tensor) -> Tensor:
    """Brings the singular values of each matrix near 1."""
    if matrices.shape[1] > matrices.shape[2]:
        return orthogonalized(matrices.mT).mT
    a, b, c = NEWTON_SCHULZ
    x = matrices / matrices.norm(dim=(1, 2), keepdim=True).clamp(min=1e-7)
    for _ in range(5):
        gram = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x


class LocalMuon(LocalOptimizer):
    """AdamW keeps the vectors, the embeddings and the output layer."""

    def __init__(self, run: Run, weights: Tensor, gradients: Tensor, workload: Workload) -> None:
        super().__init__(run, weights, gradients)
        self.shapes = workload.shapes
        self.is_hidden = hidden_matrices(workload.module, workload.parameters)

    def hidden(self, rows: Tensor) -> list[Tensor]:
        return list(compress(tensors_of(rows, self.shapes), self.is_hidden))

    def step(self, lr: float) -> None:
        decayed = self.weights * (1 - lr * self.run.weight_decay)
        super().step(lr)  # also clips, and its first moment is Muon's momentum
        nesterov = self.gradients.lerp(self.adamw.state[self.weights]["exp_avg"], self.run.beta1)
        for new, old, direction in zip(*map(self.hidden, (self.weights, decayed, nesterov))):
            size = lr * self.run.muon_scale * ADAMW_RMS * math.sqrt(max(new.shape[1:]))
            new.copy_(old - size * orthogonalized(direction))


class Muon(Dense):
    """Dense training with Muon."""

    def __init__(self, run: Run, workload: Workload) -> None:
        super().__init__(run, workload)
        self.optimizer = LocalMuon(run, self.weights, self.gradients, workload)
