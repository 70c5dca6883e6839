# SPDX-License-Identifier: Apache-2.0
"""Dense training and gradient accumulation, and the optimizer that every peer uses."""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor

from ..method import Method
from ..settings import Run
from ..workload import Workload

EPSILON = 1e-8


class LocalOptimizer:
    """Clips each row of `gradients` and applies AdamW or AdamS to that row of `weights`."""

    def __init__(self, run: Run, weights: Tensor, gradients: Tensor) -> None:
        self.run = run
        self.weights = weights
        self.gradients = weights.grad = gradients
        betas = (run.beta1, run.beta2)
        self.adamw = torch.optim.AdamW([weights], 0.0, betas, EPSILON, run.weight_decay, fused=True)

    def step(self, lr: float) -> None:
        if self.run.clip:
            norms = self.gradients.norm(dim=1, keepdim=True)
            self.gradients.mul_((self.run.clip / (norms + 1e-6)).clamp(max=1))
        if self.run.rule == "adams" and (state := self.adamw.state.get(self.weights)):
            # AdamS is AdamW with the squared first moment in place of the previous second moment.
            torch.square(state["exp_avg"], out=state["exp_avg_sq"])
        self.adamw.param_groups[0]["lr"] = lr
        self.adamw.step()


def ends_interval(run: Run, step: int) -> bool:
    return (step + 1) % run.interval == 0 or step + 1 == run.steps


class Dense(Method):
    """An all-reduce in every step, so it takes only the mean gradient of the ranks."""

    def __init__(self, run: Run, workload: Workload) -> None:
        super().__init__(workload.initial.repeat(1, 1), ranks=1)
        self.run = run
        self.optimizer = LocalOptimizer(run, self.weights, self.gradients)

    def step(self, step: int) -> float:
        self.optimizer.step(self.run.lr_at(step))
        return 1.0

    def save(self, folder: Path) -> None:
        torch.save((self.weights, self.optimizer.adamw.state_dict()), folder / "dense.pt")

    def load(self, folder: Path) -> None:
        weights, state = torch.load(folder / "dense.pt", weights_only=True)
        self.weights.copy_(weights)
        self.optimizer.adamw.load_state_dict(state)


class Accumulate(Dense):
    """One update with the mean gradient of every `interval` batches."""

    def __init__(self, run: Run, workload: Workload) -> None:
        super().__init__(run, workload)
        self.total = torch.zeros_like(self.gradients)

    def step(self, step: int) -> float:
        self.total += self.gradients
        if not ends_interval(self.run, step):
            return 0.0
        torch.div(self.total, step % self.run.interval + 1, out=self.gradients)
        self.total.zero_()
        return super().step(step)
