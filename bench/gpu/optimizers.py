# SPDX-License-Identifier: Apache-2.0
"""The README's optimizer, SparseMuon and their dense peers, with the same hyperparameters."""

from __future__ import annotations

from typing import Any

import scape
import torch

from .llama import Llama

BETAS = 0.9, 0.95
MAX_GRAD_NORM = 1.0


class ClippedAdamW(torch.optim.AdamW):  # type: ignore[misc]
    """torch's fused AdamW after clip_grad_norm_. It does not communicate."""

    def __init__(self, model: Llama, lr: float) -> None:
        super().__init__(model.parameter_groups(), lr, BETAS, fused=True)
        self.weights = list(model.parameters())

    def step(self) -> None:
        torch.nn.utils.clip_grad_norm_(self.weights, MAX_GRAD_NORM)
        super().step()

    def deliver(self) -> None:
        """No update is delayed."""


class ClippedMuon:
    """torch's Muon for the layers' matrices and its fused AdamW for the rest, after
    clip_grad_norm_. It does not communicate."""

    def __init__(self, model: Llama, lr: float) -> None:
        self.weights = list(model.parameters())
        matrices, *others = model.parameter_groups()
        hidden = [p for p in matrices["params"] if p is not model.table.weight]
        self.optimizers = (
            torch.optim.Muon(hidden, lr, matrices["weight_decay"], adjust_lr_fn="match_rms_adamw"),
            torch.optim.AdamW(
                [{**matrices, "params": [model.table.weight]}, *others], lr, BETAS, fused=True
            ),
        )
        self.param_groups = [group for each in self.optimizers for group in each.param_groups]

    def step(self) -> None:
        torch.nn.utils.clip_grad_norm_(self.weights, MAX_GRAD_NORM)
        for optimizer in self.optimizers:
            optimizer.step()

    def zero_grad(self) -> None:
        for optimizer in self.optimizers:
            optimizer.zero_grad()

    def deliver(self) -> None:
        """No update is delayed."""


def sparse_optimizer(model: Llama, lr: float, muon: bool = False, **changes: Any) -> Any:
    options = {"recipe": "recommended", "max_grad_norm": MAX_GRAD_NORM, **changes}
    kind = scape.SparseMuon if muon else scape.SparseAdamW
    return kind(model.parameter_groups(), lr, BETAS, model=model, **options)
