# SPDX-License-Identifier: Apache-2.0
"""Each rank's own Muon, as the PyTorch package's SparseMuon runs it before the sparse step."""

from __future__ import annotations

import math
from itertools import compress

import torch
from torch import Tensor

from .peers.muon import ADAMW_RMS, orthogonalized
from .settings import Run
from .shapes import hidden_matrices
from .workload import Workload, tensors_of

SPARSE_LOOK_AHEAD = 0.375  # The direction has at least this much of the newest gradient.


class RankMuon:
    def __init__(self, run: Run, workload: Workload) -> None:
        self.run, self.shapes = run, workload.shapes
        self.is_hidden = hidden_matrices(workload.module, workload.parameters)
        self.momenta = [torch.zeros(run.ranks, *s) for s in compress(self.shapes, self.is_hidden)]

    def replace_gradients(self, gradients: Tensor) -> None:
        """Overwrites the hidden matrices' parts of `gradients`, [ranks, n], with their updates."""
        hidden = [*compress(tensors_of(gradients, self.shapes), self.is_hidden)]
        norms = torch.stack([each.norm(dim=(1, 2)) for each in hidden]).norm(dim=0)
        clip = ((self.run.clip or math.inf) / norms).clamp(max=1)[:, None, None]
        look_ahead = max(1 - self.run.beta1, SPARSE_LOOK_AHEAD * (self.run.density < 1))
        for gradient, momentum in zip(hidden, self.momenta):
            momentum.lerp_(gradient.mul_(clip), 1 - self.run.beta1)
            update = orthogonalized(momentum.lerp(gradient, look_ahead))
            torch.mul(update, ADAMW_RMS * math.sqrt(max(update.shape[1:])), out=gradient)
