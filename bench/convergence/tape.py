# SPDX-License-Identifier: Apache-2.0
"""Per-rank weight gradients from one backward pass over the tokens of all ranks.

Autograd differentiates only the activations. Each weight's gradients then take one batched
product, which writes directly into the optimizer's gradient buffer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor


class Weight(NamedTuple):
    value: Tensor  # [ranks, ...], or [1, ...] if all ranks have the same
    gradient: Tensor  # [ranks, ...]


class Tape:
    """Activations are [copies, tokens, features], where `copies` is len(Weight.value)."""

    def __init__(self, ranks: int) -> None:
        self.ranks = ranks
        self.outputs: list[Tensor] = []
        self.writers: list[Callable[[Tensor], object]] = []

    def by_rank(self, activation: Tensor) -> Tensor:
        return activation.detach().reshape(self.ranks, -1, activation.shape[-1])

    def record(self, output: Tensor, write_gradient: Callable[[Tensor], object]) -> Tensor:
        self.outputs.append(output)
        self.writers.append(write_gradient)
        return output

    def embed(self, ids: Tensor, weight: Weight) -> Tensor:
        index = ids.reshape(len(weight.value), -1, 1).expand(-1, -1, weight.value.shape[-1])
        return self.record(
            weight.value.gather(1, index).requires_grad_(),
            lambda dy: weight.gradient.zero_().scatter_add_(1, self.by_rank(index), dy),
        )

    def linear(self, x: Tensor, weight: Weight) -> Tensor:
        rows = self.by_rank(x)
        output = torch.bmm(x, weight.value.mT)
        return self.record(output, lambda dy: torch.bmm(dy.mT, rows, out=weight.gradient))

    def scale(self, x: Tensor, weight: Weight) -> Tensor:
        rows = self.by_rank(x)
        output = x * weight.value.unsqueeze(1)
        return self.record(output, lambda dy: torch.sum(dy * rows, 1, out=weight.gradient))

    def backward(self, x: Tensor, head: Weight, targets: Tensor) -> float:
        """Differentiates each rank's mean cross-entropy of linear(x, head); returns their mean."""
        per_token = self.ranks / targets.numel()
        targets = targets.reshape(len(x), -1, 1)
        # The largest activation is updated in place: logits, probabilities, then their gradient.
        scores = torch.bmm(x.detach(), head.value.mT)
        torch.softmax(scores, -1, out=scores)
        likelihood = scores.gather(-1, targets)
        scores.scatter_(-1, targets, likelihood - 1)
        torch.bmm(self.by_rank(scores).mT, self.by_rank(x) * per_token, out=head.gradient)
        dx = torch.bmm(scores, head.value).mul_(per_token)
        for write, dy in zip(self.writers, torch.autograd.grad(x, self.outputs, dx)):
            write(self.by_rank(dy))
        self.writers.clear()  # they refer to this object, which would keep its tensors alive
        return -float(likelihood.log().mean())
