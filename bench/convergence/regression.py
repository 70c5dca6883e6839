# SPDX-License-Identifier: Apache-2.0
"""An MLP that learns a fixed random network. The labels have no noise, so the loss tends to 0."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from .settings import SOURCES
from .workload import Workload

INPUTS, WIDTH, TEACHER_WIDTH, OUTPUTS = 32, 128, 32, 8


class Regression(Workload):
    def __init__(self) -> None:
        hidden = [nn.Linear(INPUTS, WIDTH), nn.GELU(), nn.Linear(WIDTH, WIDTH), nn.GELU()]
        super().__init__(nn.Sequential(*hidden, nn.Linear(WIDTH, OUTPUTS)))
        fixed = torch.Generator().manual_seed(2**31)  # no run has this seed
        self.centers = torch.randn(SOURCES, INPUTS, generator=fixed)
        self.first = torch.randn(INPUTS, TEACHER_WIDTH, generator=fixed) / INPUTS**0.5
        self.second = torch.randn(TEACHER_WIDTH, OUTPUTS, generator=fixed) / TEACHER_WIDTH**0.5

    def sample(self, rows: int, generator: torch.Generator, held_out: bool = False) -> Tensor:
        """Every sample is new, so none needs to be held out."""
        noise = torch.randn(rows, INPUTS, generator=generator)
        inputs = self.centers.repeat(rows // SOURCES, 1) + noise
        return torch.cat([inputs, (inputs @ self.first).tanh() @ self.second], 1)

    def loss(self, batch: Tensor) -> Tensor:
        inputs, targets = batch.split([INPUTS, OUTPUTS], 1)
        return (self.module(inputs) - targets).square().sum(1).mean()
