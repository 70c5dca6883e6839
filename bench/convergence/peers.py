# SPDX-License-Identifier: Apache-2.0
"""Dense training and the other ways to communicate less, in PyTorch."""

from __future__ import annotations

import torch
from torch import Tensor

from .method import Method
from .settings import Run
from .workload import Workload, tensors_of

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
    """An all-reduce in every step, computed as one gradient of the whole batch."""

    def __init__(self, run: Run, workload: Workload) -> None:
        super().__init__(workload.initial.repeat(1, 1), ranks=1)
        self.run = run
        self.optimizer = LocalOptimizer(run, self.weights, self.gradients)

    def step(self, step: int) -> float:
        self.optimizer.step(self.run.lr_at(step))
        return 1.0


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


class PowerSgd(Dense):
    """PowerSGD (arXiv 1905.13727) with error feedback and warm start.

    Both all-reduces are linear in the gradients, so compressing the mean gradient gives the result
    of any number of ranks. Tensors that compression would not shrink are sent whole.
    """

    def __init__(self, run: Run, workload: Workload) -> None:
        super().__init__(run, workload)
        self.matrices = [
            (gradient, torch.zeros_like(gradient), torch.randn(gradient.shape[1], run.matrix_rank))
            for gradient in tensors_of(self.gradients[0], workload.shapes)
            if gradient.dim() == 2 and run.matrix_rank * sum(gradient.shape) < gradient.numel()
        ]

    def step(self, step: int) -> float:
        saved = 0
        if step >= self.run.dense_start * self.run.steps:
            for gradient, residual, right in self.matrices:
                residual += gradient
                left = torch.linalg.qr(residual @ right).Q
                torch.mm(residual.T, left, out=right)
                torch.mm(left, right.T, out=gradient)
                residual -= gradient
                saved += gradient.numel() - left.numel() - right.numel()
        return super().step(step) - saved / int(self.gradients.numel())


class DiLoCo(Method):
    """DiLoCo (arXiv 2311.08105): local steps, then Nesterov SGD on the mean change of weights."""

    def __init__(self, run: Run, workload: Workload) -> None:
        super().__init__(workload.initial.repeat(run.ranks, 1), run.ranks)
        self.run = run
        self.inner = LocalOptimizer(run, self.weights, self.gradients)
        self.shared = workload.initial.clone()
        momentum = run.outer_momentum
        self.outer = torch.optim.SGD([self.shared], run.outer_lr, momentum, nesterov=momentum > 0)

    def step(self, step: int) -> float:
        self.inner.step(self.run.lr_at(step))
        if not ends_interval(self.run, step):
            return 0.0
        self.shared.grad = self.shared - self.weights.mean(0)
        self.outer.step()
        self.weights.copy_(self.shared)
        return 1.0


PEERS: dict[str, type[Dense | DiLoCo]] = {
    "dense": Dense,
    "accumulate": Accumulate,
    "powersgd": PowerSgd,
    "diloco": DiLoCo,
}
