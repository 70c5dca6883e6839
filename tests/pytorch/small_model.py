# SPDX-License-Identifier: Apache-2.0
"""A model with everything that real ones have, and data that differ between ranks."""

from __future__ import annotations

import machine
import torch
import torch.distributed as dist
from torch import nn


class Model(nn.Module):
    """Tied weights, a norm, a buffer, a frozen and an unused parameter."""

    def __init__(self, width: int = 64) -> None:
        super().__init__()
        self.tokens = nn.Embedding(50, width)
        self.hidden = nn.Linear(width, 4 * width)
        self.frozen = nn.Linear(4 * width, width).requires_grad_(False)
        self.norm = nn.LayerNorm(width)
        self.unused = nn.Linear(3, 5)
        self.register_buffer("scale", 1 + torch.rand(()))
        nn.init.normal_(self.tokens.weight, std=0.05)
        self.to(machine.device())

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = self.tokens(tokens)
        x = x + self.frozen(nn.functional.gelu(self.hidden(x)))
        return self.scale * self.norm(x) @ self.tokens.weight.T

    def groups(self) -> list[dict]:
        return [
            {"params": [p for p in self.parameters() if p.dim() > 1], "weight_decay": 0.1},
            {"params": [p for p in self.parameters() if p.dim() < 2], "weight_decay": 0.0},
        ]


def loss(model: nn.Module, step: int) -> torch.Tensor:
    """Learns to count, with a mistake now and then."""
    random = torch.Generator().manual_seed(1000 * step + dist.get_rank())
    tokens = torch.randint(50, (8, 16), generator=random)
    wrong = torch.rand(tokens.shape, generator=random) < 0.1
    tokens, wrong = tokens.to(machine.device()), wrong.to(machine.device())
    return nn.functional.cross_entropy(
        model(tokens).flatten(0, 1), ((tokens + 1 + wrong) % 50).flatten()
    )
