# SPDX-License-Identifier: Apache-2.0
"""Click prediction with two embedding tables and an MLP, on synthetic data.

Users and items follow a power law, so most rows of a table have no gradient in a step. A fixed
low-rank model gives the probability of a click. The labels are drawn from it, so they are noisy.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from .workload import Workload

USERS, ITEMS, FACTORS = 4096, 2048, 8
POPULARITY_EXPONENT = -0.8
TABLE_WIDTH, MLP_WIDTH = 32, 128


class ClickModel(nn.Module):  # type: ignore[misc,unused-ignore]
    def __init__(self) -> None:
        super().__init__()
        self.users = nn.Embedding(USERS, TABLE_WIDTH)
        self.items = nn.Embedding(ITEMS, TABLE_WIDTH)
        for table in (self.users, self.items):
            nn.init.normal_(table.weight, std=0.1)
        self.mlp = nn.Sequential(
            nn.Linear(3 * TABLE_WIDTH, MLP_WIDTH),
            nn.ReLU(),
            nn.Linear(MLP_WIDTH, MLP_WIDTH),
            nn.ReLU(),
            nn.Linear(MLP_WIDTH, 1),
        )

    def forward(self, users: Tensor, items: Tensor) -> Tensor:
        user, item = self.users(users), self.items(items)
        return self.mlp(torch.cat([user, item, user * item], 1)).squeeze(1)


class Population:
    """The true popularity, bias and latent factors of all users, or of all items."""

    def __init__(self, size: int, generator: torch.Generator) -> None:
        self.popularity = (1.0 + torch.randperm(size, generator=generator)) ** POPULARITY_EXPONENT
        self.bias = 0.5 * torch.randn(size, generator=generator)
        self.factors = 0.8 * torch.randn(size, FACTORS, generator=generator)

    def draw(self, count: int, generator: torch.Generator) -> Tensor:
        return torch.multinomial(self.popularity, count, replacement=True, generator=generator)


class Recommender(Workload):
    validation_batches, validation_rows = 64, 1024

    def __init__(self) -> None:
        super().__init__(ClickModel())
        fixed = torch.Generator().manual_seed(2**31)  # no run has this seed
        self.users, self.items = Population(USERS, fixed), Population(ITEMS, fixed)

    def true_logits(self, users: Tensor, items: Tensor) -> Tensor:
        affinity = (self.users.factors[users] * self.items.factors[items]).sum(1)
        return affinity + self.users.bias[users] + self.items.bias[items]

    def sample(self, rows: int, generator: torch.Generator, held_out: bool = False) -> Tensor:
        """Every sample is new, so none needs to be held out."""
        users, items = self.users.draw(rows, generator), self.items.draw(rows, generator)
        clicks = torch.bernoulli(self.true_logits(users, items).sigmoid(), generator=generator)
        return torch.stack([users, items, clicks.long()], 1)

    def loss(self, batch: Tensor) -> Tensor:
        users, items, clicks = batch.unbind(1)
        logits = self.module(users, items)
        return nn.functional.binary_cross_entropy_with_logits(logits, clicks.float())
