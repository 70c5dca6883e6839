# SPDX-License-Identifier: Apache-2.0
"""Models that learn a fixed random function. The labels have no noise, so the loss tends to 0."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from .dataset import DatasetWorkload
from .settings import SOURCES
from .workload import Workload

INPUTS, WIDTH, TEACHER_WIDTH, OUTPUTS = 32, 128, 32, 8
LINEAR_INPUTS, LINEAR_OUTPUTS, STRONG_DIRECTIONS = 64, 32, 4
EXAMPLES, HELD_OUT = 16384, 1024


class Regression(Workload):
    """An MLP learns a smaller one."""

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


class LinearRegression(DatasetWorkload):
    """One layer learns a linear map, from inputs that share a few strong directions."""

    def __init__(self) -> None:
        shared = torch.randn(EXAMPLES, STRONG_DIRECTIONS)
        directions = torch.randn(STRONG_DIRECTIONS, LINEAR_INPUTS) / 2
        inputs = torch.randn(EXAMPLES, LINEAR_INPUTS) + shared @ directions
        targets = inputs @ torch.randn(LINEAR_INPUTS, LINEAR_OUTPUTS) / LINEAR_INPUTS**0.5
        layer = nn.Linear(LINEAR_INPUTS, LINEAR_OUTPUTS)
        super().__init__(layer, torch.cat([inputs, targets], 1), HELD_OUT)

    def loss(self, batch: Tensor) -> Tensor:
        inputs, targets = batch.split([LINEAR_INPUTS, LINEAR_OUTPUTS], 1)
        return nn.functional.mse_loss(self.module(inputs), targets)
